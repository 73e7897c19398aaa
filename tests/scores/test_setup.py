"""`foodctl setup` on a CIB file: what it plans, what it refuses, and that it commits all or nothing."""

import dataclasses
import os
import re
import subprocess
from contextlib import suppress
from xml.etree import ElementTree

import pytest
from lab import initial_files, layout
from support.file_cluster import FileCluster
from support.foodctl import Foodctl
from support.marks import only_long, only_release
from support.misconfigurations import CASES, facts_of, recorded

from food import PREVIOUS_RELEASE, __version__
from food.client.errors import Unavailable
from food.foodctl.doctor.checks import fenced_leases
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.facts import gather
from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED, UNAVAILABLE, USAGE
from food.foodctl.setup import command, draft, witness
from food.pacemaker import cli
from food.pacemaker.checks.finding import DANGER
from food.pacemaker.cib import Cib
from food.pacemaker.facts import fence_delays
from food.pacemaker.facts.model import FoodResource

DEVICE = initial_files.FENCE_DEVICE


def new_cib(nodes=2, device=None, **properties):
    root = ElementTree.fromstring(initial_files.cib_xml(layout.Settings("lab", 3, properties=properties)))
    del root.find("configuration/nodes")[nodes:]
    for name, value in (device or {}).items():
        ElementTree.SubElement(root.find(".//instance_attributes"), "nvpair", id=name, name=name, value=value)
    return root


@pytest.fixture
def simulated(tmp_path, monkeypatch):
    cluster = FileCluster(tmp_path, monkeypatch)
    cluster.load(new_cib())
    return cluster


@pytest.fixture
def cluster(simulated):
    simulated.skip_simulations()
    return simulated


def delays(cluster):
    return cluster.cib.option(fence_delays.PRIORITY_DELAY), cluster.resource(DEVICE).parameters.get("pcmk_delay_base")


def test_a_kill_at_any_point_leaves_all_or_nothing(cluster, monkeypatch):
    """Only Pacemaker's tools change the CIB, so a kill leaves one of the states between two of their calls."""
    states, run = [cluster.path.read_text()], subprocess.run

    def run_and_record(*arguments, **options):
        done = run(*arguments, **options)
        states.append(cluster.path.read_text())
        return done

    monkeypatch.setattr(subprocess, "run", run_and_record)
    result = cluster.setup("--yes", "etcd_port=2379", "data_dir=/srv/<a & 'b\">").json()
    assert len(states) > 8 and len({*states}) == 2
    assert [change["whole_cluster"] for change in result["changes"]] == [False, True, True, False, True, False]
    assert delays(cluster) == ("5s", "n1:1s") and cluster.cib.option("transition-delay") == "30ms"
    given = {"etcd_port": "2379", "data_dir": "/srv/<a & 'b\">"}
    assert cluster.resource().parameters == given | {"failover_s": str(result["failover_s"])}
    assert result["failover_s"] > 3 + 3.6 + 6 + 5 and cluster.resource().meta["priority"] == ("1", "food")
    assert cluster.setup("--yes", "etcd_port=2379", "port=9999").json()["changes"] == []


def test_the_files_of_a_killed_run_are_removed(cluster, tmp_path):
    dead, running = (tmp_path / f"scratch-{pid}" for pid in (2**22 + 1, os.getppid()))
    dead.mkdir()
    running.mkdir()
    with draft.scratch_directory() as own:
        assert os.stat(own).st_mode & 0o077 == 0
    assert [*tmp_path.glob("scratch-*")] == [running]


def test_nothing_is_changed_without_consent(cluster):
    assert cluster.setup("--dry-run", "--yes").json()["changes"]
    cluster.setup(code=REFUSED)  # standard input is no terminal


@pytest.mark.parametrize("moment", [pytest.param("question", marks=only_long), "patch"])
def test_a_concurrent_change_is_not_overwritten(cluster, monkeypatch, moment):
    pending, questions, run = ["crm_attribute --name priority-fencing-delay --update 40s"], [], cli.run

    def interfere(now):
        if now == moment and pending:
            cluster.sh(pending.pop())

    monkeypatch.setattr(command, "confirm", lambda *_: (questions.append(1), interfere("question")))
    monkeypatch.setattr(cli, "run", lambda *argv, **more: (interfere(argv[1].strip("-")), run(*argv, **more))[1])
    result = cluster.setup().json()
    assert delays(cluster) == ("40s", "n1:1s") and result["failover_s"] > 40 and len(questions) == 2


@pytest.mark.parametrize("lead", [-1, pytest.param(1, marks=only_long)])
def test_a_patch_reaches_a_node_that_has_counted_other_updates(cluster, monkeypatch, tmp_path, lead):
    # Each node has its own copy of the CIB, and cibadmin reports only what the local one did with a patch.
    root, peer, run = new_cib(), tmp_path / "peer.xml", cli.run
    root.set("num_updates", "5")
    cluster.load(root)
    root = cluster.cib.root
    root.set("num_updates", str(int(root.get("num_updates")) + lead))
    ElementTree.ElementTree(root).write(peer)

    def on_two_nodes(*argv, **more):
        if argv[1] == "--patch":
            with suppress(cli.CliFailed):
                run(*argv, CIB_file=str(peer))
        return run(*argv, CIB_file=str(peer)) if "--node=n2" in argv else run(*argv, **more)

    monkeypatch.setattr(cli, "run", on_two_nodes)
    change = draft.Draft(cluster.cib, str(tmp_path))
    change.run("crm_attribute --name priority-fencing-delay --update 40s")
    assert change.commit()
    for cib in (cluster.cib, Cib(ElementTree.parse(peer).getroot())):
        assert cib.option(fence_delays.PRIORITY_DELAY) == "40s"


def test_a_node_that_cibadmin_cannot_ask_is_reported(cluster, monkeypatch, tmp_path, capsys):
    run = cli.run

    def without_node_option(*argv, **more):
        return run(*(word.replace("--node=", "--removed=") for word in argv), **more)

    cluster.load(new_cib())
    monkeypatch.setattr(cli, "run", without_node_option)
    change = draft.Draft(cluster.cib, str(tmp_path))
    change.run("crm_attribute --name priority-fencing-delay --update 40s")
    assert change.commit()
    command = re.search(r"cannot verify that n2 has applied the plan .*`(.*)`", capsys.readouterr().err)[1]
    assert ElementTree.fromstring(run(*command.split())).get("epoch") == cluster.cib.root.get("epoch")


@only_long
def test_a_patch_is_repeated_after_a_change_of_the_status_but_not_after_a_timeout(cluster, monkeypatch):
    patches, run = [], cli.run

    def disturbed(*argv, **more):
        if argv[1] == "--patch":
            patches.append(argv)
            if len(patches) == 2:
                run(*argv, **more)
                raise Unavailable("cibadmin: the command did not finish")
            cluster.sh("""cibadmin --modify --xml-text '<node_state id="2" crm-debug-origin="test"/>'""")
        return run(*argv, **more)

    monkeypatch.setattr(cli, "run", disturbed)
    Foodctl()("setup", "--yes", "witness=", code=OUTCOME_UNKNOWN)
    assert len(patches) == 2 and cluster.resource().promotable


@pytest.mark.parametrize(
    "words",
    [
        "etcd_port",
        "etcdport=2379",
        "port=1 port=2",
        "args=\x01",
        "--id=9lives",
        f"--id={DEVICE}",
        "--endpoints=127.0.0.1:1",
    ],
)
def test_wrong_arguments_are_refused(cluster, words):
    cluster.setup("--yes", *words.split(" "), code=USAGE)


def no_device(root):
    root.find(".//resources").clear()


def standby(root):
    attributes = ElementTree.SubElement(root.find(".//node[@uname='n2']"), "instance_attributes", id="n2-attributes")
    ElementTree.SubElement(attributes, "nvpair", id="n2-standby", name="standby", value="on")


@pytest.mark.parametrize(
    "finding, options, edit",
    [
        ("fencing-off", {"stonith-enabled": "false"}, None),
        pytest.param("no-fence-device", {}, no_device, marks=only_long),
        pytest.param("method-cycle", {"device": {"method": "cycle"}}, None, marks=only_long),
        pytest.param(
            "watchdog-only", {"stonith-watchdog-timeout": "10", "have-watchdog": "true"}, no_device, marks=only_long
        ),
        pytest.param("maintenance", {"maintenance-mode": "true"}, None, marks=only_long),
        pytest.param("standby", {}, standby, marks=only_long),
    ],
)
def test_an_unsafe_cluster_is_refused(simulated, finding, options, edit):
    root = new_cib(**options)
    if edit:
        edit(root)
    else:
        simulated.skip_simulations()
    simulated.load(root)
    assert {one["name"] for one in simulated.setup("--yes", code=REFUSED).json()["findings"]} == {finding}


def test_the_first_start_needs_quorum_and_every_node(cluster):
    cluster.load(new_cib(3))
    cluster.sh("""cibadmin --modify --xml-text '<node_state id="3" in_ccm="false" crmd="offline"/>'""")
    assert "n3" in cluster.setup("--yes", code=REFUSED).json()["error"]
    cluster.path.write_text(cluster.path.read_text().replace('have-quorum="1"', 'have-quorum="0"'))
    cluster.setup("--yes", code=UNAVAILABLE)


@only_long
def test_a_restart_needs_its_own_permission(cluster):
    cluster.load(recorded("the recipe for three nodes"))
    assert not cluster.setup("--dry-run", "etcd_port=2379", "etcd_cert=auto").json()["changes"][0]["restarts"]
    cluster.setup("--yes", "port=10010", code=REFUSED)
    result = cluster.setup("--yes", "--allow-restart", "port=10010", "failover_s=7").json()
    assert [change["restarts"] for change in result["changes"]] == [["n1", "n2", "n3"], []]
    assert cluster.resource().parameters == {"port": "10010", "failover_s": "7"}


@only_long
def test_a_restart_is_refused_if_a_node_fails_during_the_question(cluster, monkeypatch):
    cluster.load(recorded("the recipe for three nodes"))
    offline = """cibadmin --modify --xml-text '<node_state id="3" in_ccm="false" crmd="offline"/>'"""
    monkeypatch.setattr(command, "confirm", lambda *_: cluster.sh(offline))
    assert "n3" in Foodctl()("setup", "port=10010", code=REFUSED).err
    assert not cluster.resource().parameters


@only_long
def test_a_failed_start_is_refused_with_the_command_that_corrects_its_parameter(cluster):
    cluster.load(recorded("the recipe for three nodes"))
    cluster.sh("crm_attribute --node n2 --name 'fail-count-food#start_0' --update INFINITY")
    error = cluster.setup("--yes", "--allow-restart", "port=10010", code=REFUSED).json()["error"]
    assert "pcs resource update food port=10010" in error
    assert "crm_resource --wait && crm_resource --cleanup --resource food --node n2" in error


def test_automatic_certificates_wait_for_the_end_of_an_upgrade(cluster, monkeypatch):
    """The previous release does not start with them."""
    cluster.load(recorded("the recipe for three nodes"))
    versions = {"n1": __version__, "n2": PREVIOUS_RELEASE, "n3": __version__}
    monkeypatch.setattr(gather, "ask_daemons", lambda one, _: FoodResource(one, versions, [*versions], primary="n1"))
    words = "--yes", "--allow-restart", "etcd_port=2379", "etcd_cert=auto"
    assert f"n2 runs food {PREVIOUS_RELEASE}" in cluster.setup(*words, code=REFUSED).json()["error"]
    assert not cluster.resource().parameters


def test_a_shadow_cib_is_refused(cluster, monkeypatch, tmp_path):
    """Pacemaker's tools prefer CIB_shadow to CIB_file, so even a dry run would change the operator's shadow copy."""
    shadow = tmp_path / "shadow.mine"
    shadow.write_text(cluster.path.read_text())
    monkeypatch.setenv("CIB_shadow_dir", str(tmp_path))
    monkeypatch.setenv("CIB_shadow", "mine")
    cluster.setup("--dry-run", code=USAGE)
    assert shadow.read_text() == cluster.path.read_text()


@only_long
def test_a_parameter_restarts_if_the_agent_that_started_food_could_not_reload_it(cluster):
    root = recorded("the recipe for three nodes")
    cluster.load(root)
    assert not cluster.setup("--dry-run", "history_mib=64").json()["changes"][0]["restarts"]
    history = '<lrm><lrm_resources><lrm_resource id="food"><lrm_rsc_op call-id="1" op-force-restart=" history_mib "/>'
    root.find("status/node_state").append(ElementTree.fromstring(f"{history}</lrm_resource></lrm_resources></lrm>"))
    cluster.path.write_bytes(ElementTree.tostring(root))
    assert cluster.setup("--dry-run", "history_mib=64").json()["changes"][0]["restarts"]


@pytest.mark.parametrize("words", [["log_level=debug"], pytest.param([], marks=only_long)], ids=["given", "failover_s"])
def test_a_reloadable_parameter_restarts_an_instance_that_a_probe_has_found(cluster, words):
    root = recorded("the recipe for three nodes")
    cluster.load(root)
    probe = {"operation": "monitor", "interval": "0", "call-id": "7", "rc-code": "0"}
    reloadable = {"op-restart-digest": "1"}
    histories = [probe, probe | reloadable | {"operation": "promote", "call-id": "9"}], [probe | reloadable, probe], []
    for state, history in zip(root.iterfind("status/node_state"), histories, strict=True):
        resources = ElementTree.SubElement(ElementTree.SubElement(state, "lrm"), "lrm_resources")
        ElementTree.SubElement(resources, "lrm_resource", id="food").extend(
            ElementTree.Element("lrm_rsc_op", operation) for operation in history
        )
    cluster.path.write_bytes(ElementTree.tostring(root))
    changes = cluster.setup("--dry-run", *words).json()["changes"]
    change = changes[0 if words else -1]
    assert change["restarts"] == ["n2"]
    assert change["avoid_restart"] in cluster.setup("--yes", *words, code=REFUSED).json()["error"]


@only_long
def test_a_change_that_another_setting_overrides_is_refused(cluster):
    cluster.setup("--yes", "args=--failover-s 2", code=REFUSED)


@only_long
def test_a_second_clone_needs_its_own_name_and_ports(simulated):
    first = simulated.setup("--yes", "metrics_port=10004").json()
    simulated.setup("--yes", "--id=kv", code=USAGE)
    simulated.setup("--yes", "--id=kv", "port=10002", code=USAGE)
    second = simulated.setup("--yes", "--id=kv", "port=10005").json()
    assert len(second["notes"]) == len(first["notes"]) + 1  # their priorities can tie
    assert delays(simulated) == ("8s", "n1:4s")
    simulated.setup("--yes", code=USAGE)
    assert simulated.setup("--yes", "--id=kv-clone").json()["changes"] == []


@only_long
@pytest.mark.parametrize("nodes, device", [(1, False), (2, True), (3, False)])
def test_only_a_pair_without_a_quorum_device_gets_a_fencing_delay(simulated, nodes, device):
    simulated.load(new_cib(nodes))
    simulated.quorum = {"device.model": "net"} if device else {}
    assert (simulated.setup("--yes").json()["failover_s"] is None) == (nodes == 1)
    assert delays(simulated) == ("", None)


@only_long
def test_sbd_takes_its_msgwait(cluster):
    root = new_cib()
    root.find(".//primitive").set("type", "fence_sbd")
    cluster.load(root)
    assert cluster.setup("--dry-run").json()["failover_s"] is None  # its disk cannot be read
    cluster.msgwait_s[DEVICE] = 10
    assert cluster.setup("--yes").json()["failover_s"] > 3 + 3.6 + 13 + 10
    assert delays(cluster) == ("12s", "n1:1s")


@only_long
def test_a_delay_like_crmshs_is_lowered_only_on_request(cluster):
    cluster.load(new_cib(device={"pcmk_delay_max": "30s"}, **{fence_delays.PRIORITY_DELAY: "60"}))
    kept = cluster.setup("--yes").json()
    assert delays(cluster) == ("60", None) and any("--shorten-delay" in note for note in kept["notes"])
    assert kept["failover_s"] > 89 > 30 > cluster.setup("--yes", "--shorten-delay").json()["failover_s"]
    assert delays(cluster) == ("5s", "n1:1s") and "pcmk_delay_max" not in cluster.resource(DEVICE).parameters


MENDED = {"no-fencing-delay", "no-monitor", "no-resource", "remote-nodes"}
ALSO_LONG = ("a remote and a guest node", "a ban", "no delay", "kdump, then power", "a plain clone")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=only_long if name in ALSO_LONG else only_release) for name in CASES]
)
def test_a_misconfiguration_is_mended_or_refused(simulated, name):
    case = CASES[name]
    dangers = {one.split()[1] for one in case.found.split(", ") if one.startswith(DANGER)}
    simulated.load(recorded(name))
    chosen = "kv" if name == "a ban in a group, with other names" else "food"
    result = simulated.setup("--yes", "--id", chosen, code=REFUSED if dangers - MENDED else 0).json()
    if dangers - MENDED:
        assert {one["name"] for one in result["findings"]} >= dangers - MENDED
    else:
        findings = run_checks(facts_of(simulated.cib.root, case.nodes, forecast=True))
        assert [one for one in findings if one.level == DANGER] == []


@pytest.mark.parametrize("agent", ["fence_zvmip", pytest.param("fence_scsi", marks=only_long)])
def test_fenced_leases_is_refused_if_fencing_may_leave_the_node_running(cluster, agent):
    """fence_zvmip is only a note for food's own writes, because nothing can be set to correct it."""
    root = new_cib()
    root.find(".//primitive").set("type", agent)
    cluster.load(root)
    assert "fenced-leases" in cluster.setup("--yes", "fenced_leases=/service/", code=REFUSED).json()["error"]


@only_long
def test_the_doctors_command_unsets_fenced_leases(cluster):
    cluster.has_pcs = False
    cluster.setup("--yes", "fenced_leases=/service/")
    cluster.sh(f"crm_resource --resource {DEVICE} --set-parameter method --parameter-value cycle")

    def findings():
        facts = dataclasses.replace(cluster.facts(), foods=[FoodResource(cluster.resource(), {})])
        return [finding for finding in run_checks(facts) if finding.name == "fenced-leases"]

    (finding,) = findings()
    assert finding.level == DANGER
    cluster.sh(finding.command)
    assert not findings()


@only_long
@pytest.mark.parametrize("nodes", [2, 3])
def test_setup_says_when_fenced_leases_has_no_effect(cluster, nodes):
    cluster.load(new_cib(nodes))
    notes = cluster.setup("--yes", "fenced_leases=/service/").json()["notes"]
    assert (f"{fenced_leases.NO_EFFECT.format(name='food')}." in notes) == (nodes == 3)


@only_long
def test_a_witness_is_tried_first_and_makes_unverified_fencing_acceptable(cluster, monkeypatch):
    def check(path, food):
        if path == "/down":
            raise Unavailable("nothing was changed")
        return "ab"

    monkeypatch.setattr(witness, "check", check)
    monkeypatch.setattr(witness, "check_location", lambda *_: None)
    cluster.load(new_cib(device={"method": "cycle"}))
    cluster.setup("--yes", code=REFUSED)
    cluster.setup("--yes", "witness=/down", code=UNAVAILABLE)
    assert cluster.setup("--yes", "witness=/up").json()["changed"]
    assert cluster.setup("--yes", "witness=", code=REFUSED).json()["findings"][0]["name"] == "method-cycle"
