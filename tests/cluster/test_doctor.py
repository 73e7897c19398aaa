"""Tests `foodctl doctor` on two nodes: it accepts the recipes, and its commands fix what it finds.

test_remedies.py has the commands that only change the CIB.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import doctor, recipes
from cluster.monitoring import wait_check, wait_condition
from cluster.operations import AGENT, CLONE, RESOURCE, Cluster, assert_clean, new_cluster
from cluster.pairs import victim_and_survivor, wait_served
from lab import Lab, initial_files, layout
from lab.witness import start_quorum_device
from support.certificates import SHARED_ADDRESS, issue
from support.marks import only_long

from food import PREVIOUS_RELEASE
from food.conditions.catalog import Code
from food.foodctl.health.evaluation import CRITICAL, WARNING

pytestmark = pytest.mark.cluster

AUTHKEY = "/etc/corosync/authkey"
VERSION_FILE = "/usr/local/lib/food/food/__init__.py"
PCS = "/usr/sbin/pcs"
PATIENT_S = 180.0


@contextlib.contextmanager
def hidden(cluster: Cluster, path: str, node: str = "n1") -> Iterator[None]:
    cluster.lab.run(node, ["mv", path, f"{path}.hidden"])
    try:
        yield
    finally:
        cluster.lab.run(node, ["mv", f"{path}.hidden", path])


def configuration(cluster: Cluster) -> str:
    return cluster.operator("cibadmin", "--query", "--scope", "configuration")


def assert_mended(cluster: Cluster) -> doctor.Report:
    cluster.settle()
    return doctor.assert_silent(cluster)


@only_long
def test_two_nodes_lack_only_what_their_recipe_sets(two_nodes: Cluster) -> None:
    two_nodes.settle()
    finding = doctor.wait_only_finding(two_nodes, "danger no-fencing-delay")
    *settings, tie = finding.command.split(" && ")
    assert settings == recipes.shell("two-nodes.pcs.sh")[:-1]
    assert tie == f"pcs stonith update {initial_files.FENCE_DEVICE} pcmk_delay_base=n1:1s"
    try:
        two_nodes.operator("sh", "-ec", finding.command)
        terms = doctor.assert_silent(two_nodes).pause_terms()
        assert (terms["primary"]["priority_fencing_delay"], terms["primary"]["consensus"]) == (5, 1.2)
        assert "priority_fencing_delay" not in terms["backup"]
    finally:
        two_nodes.set_property("priority-fencing-delay", None)
        two_nodes.operator("crm_resource", "--resource", RESOURCE, "--meta", "--delete-parameter=priority")
        two_nodes.operator(
            "crm_resource", "--resource", initial_files.FENCE_DEVICE, "--delete-parameter=pcmk_delay_base"
        )


@pytest.fixture(scope="module")
def lab_by_recipes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with new_cluster("doctor", 2, tmp_path_factory.mktemp("doctor"), token_ms=3000) as cluster:
        recipes.create_pair(cluster)
        yield cluster


@pytest.fixture
def pair(lab_by_recipes: Cluster) -> Iterator[Cluster]:
    """Provide two nodes that were set up by the recipes. Restore their configuration after the test."""
    cluster, saved = lab_by_recipes, configuration(lab_by_recipes)
    yield cluster
    if configuration(cluster) != saved:
        argv = ["cibadmin", "--replace", "--scope", "configuration", "--xml-pipe"]
        cluster.lab.run(cluster.on()[0], argv, input=saved)
    cluster.repair()


# --- Pacemaker's configuration ---


@only_long
def test_the_doctor_and_the_commands_that_only_show_something_change_nothing(pair: Cluster) -> None:
    before = configuration(pair), recipes.undisturbed(pair)
    doctor.assert_silent(pair)
    done = pair.lab.run("n2", ["foodctl", "doctor"])
    assert re.fullmatch(f"WARNING {doctor.UNSET}: .*\n", done.stdout + done.stderr)
    for command in (
        "crm_mon -A1f",
        "corosync-quorumtool -s",
        "stonith_admin --list-installed",
        f"crm_resource --resource {CLONE} --constraints",
        f"attrd_updater --query --all --name {RESOURCE}-state",
        "crm_simulate --live-check --run --show-scores --node-fail n2",
        f"crm_simulate --live-check --run --show-scores --op-inject {RESOURCE}_monitor_10000@{pair.primary()}=7",
    ):
        pair.operator(*command.split())
    pair.settle()
    assert (configuration(pair), recipes.undisturbed(pair)) == before


@only_long
@pytest.mark.parametrize(
    ("mistake", "name", "has_pcs"),
    [
        ("crm node standby n2 reboot", "standby", True),
        ("pcs resource delete food", "no-resource", False),
        ("pcs resource delete food; pcs resource create food ocf:food:food", "not-promotable", True),
    ],
    ids=["standby until the reboot", "no resource", "no clone"],
)
def test_printed_command_starts_food(pair: Cluster, mistake: str, name: str, has_pcs: bool) -> None:
    pair.operator("sh", "-ec", mistake)
    pair.wait(pair.idle, "Pacemaker to act")
    with contextlib.nullcontext() if has_pcs else hidden(pair, PCS):
        pair.operator("sh", "-ec", doctor.wait_finding(pair, name).command)
    pair.settle()
    recipes.assert_sane(pair)
    assert name not in {one.name for one in doctor.report(pair).findings}


@only_long
def test_check_and_the_doctor_print_the_command_that_lifts_a_ban_of_the_primitive(pair: Cluster) -> None:
    """Unlike a ban of the clone, it is not found in a CIB file without a status section."""
    pair.operator("crm_resource", "--ban", "--promoted", "--node", pair.backups()[0], "--resource", RESOURCE)
    command = doctor.wait_finding(pair, "left-by-move").command
    assert command
    wait_check(pair, "n1", WARNING, command)
    pair.operator("sh", "-ec", command)
    assert "cli-ban" not in configuration(pair)


@only_long
def test_a_change_of_an_unfencing_device_restarts_food_and_is_not_printed(pair: Cluster) -> None:
    device = ("crm_resource", "--resource", initial_files.FENCE_DEVICE)
    pair.operator(*device, "--meta", "--set-parameter=provides", "-v", "unfencing")
    pair.operator("crm_resource", "--wait")
    pair.settle()
    daemon = pair.daemon("n1")
    pair.operator(*device, "--set-parameter=pcmk_delay_max", "-v", "15")
    pair.wait_restarted("n1", daemon)
    pair.settle()
    assert doctor.wait_finding(pair, "competing-delays").command == ""


@only_long
def test_the_fencer_is_asked_about_a_device_without_a_host_list(pair: Cluster) -> None:
    """The map gives n2 a name that the device does not list."""
    update = ("pcs", "stonith", "update", initial_files.FENCE_DEVICE)
    pair.operator(*update, "pcmk_host_list=", "pcmk_host_check=dynamic-list")
    assert_mended(pair)
    pair.operator(*update, "pcmk_host_map=n2:unknown")
    assert "n2" in doctor.wait_only_finding(pair, "danger no-fence-device").text


@only_long
def test_the_command_for_failover_s_restarts_nothing_and_reaches_every_member(pair: Cluster) -> None:
    before, first = recipes.undisturbed(pair), doctor.report(pair)
    pair.operator("sh", "-ec", first.unset[0].command)
    wanted = {first.pause["timeouts"][0]["failover_s"]}
    pair.wait(lambda: {pair.status(node).get("failover_s") for node in pair.hosts} == wanted, "the reload")
    assert not assert_mended(pair).unset and recipes.undisturbed(pair) == before


@only_long
def test_the_advice_for_a_shorter_pause_leaves_corosync_alone(pair: Cluster) -> None:
    (advice,) = doctor.report(pair).pause["advice"]
    pair.operator("sh", "-ec", advice["command"])
    terms = assert_mended(pair).pause_terms()["primary"]
    assert (terms["consensus"], terms["transition_delay"], terms["priority_fencing_delay"]) == (3.6, 0.03, 5)


@only_long
def test_a_short_consensus_without_knet_settings_is_completed_or_removed(pair: Cluster) -> None:
    """The doctor offers both remedies."""
    run = recipes.shell_runner(pair.lab)
    try:
        for node in pair.hosts:
            run(node, rf"sed -i 's/^totem {{/&\n    consensus: 600/' {layout.COROSYNC_CONF}")
        run("n1", doctor.wait_only_finding(pair, "warning consensus-differs").remedy.split("`")[1])
        assert {one.name for one in doctor.report(pair).findings} == {"short-consensus", "pause-unnoticed"}
        recipes.change_consensus(run, pair.hosts, "set")
        assert_mended(pair)
    finally:
        recipes.change_consensus(run, pair.hosts, "unset")
    assert_mended(pair)


@only_long
def test_the_consensus_recipe_keeps_a_file_that_corosync_accepts(pair: Cluster) -> None:
    """Corosync does not start if `consensus` is below `join`."""
    lab, copy = pair.lab, "/run/corosync.conf"
    text = lab.run("n1", ["cat", layout.COROSYNC_CONF]).stdout.replace("totem {", "totem {\n  join: 1000")
    lab.run("n1", ["tee", copy], input=text)
    done = lab.run("n1", ["sh", "-c", recipes.consensus_command("set")], env={"COROSYNC_CONF": copy}, check=False)
    assert (done.returncode, lab.run("n1", ["cat", copy]).stdout) == (1, text)
    assert "join" in done.stderr


# --- Outages ---


def force_quorum_without_pcs(cluster: Cluster) -> None:
    """Run the last resort that the finding `no-quorum` names, and wait for the quorum."""
    with hidden(cluster, PCS):
        finding = doctor.wait_finding(cluster, "no-quorum")
        assert finding.level == "danger"
        (command,) = re.findall(r"(?:stonith_admin --confirm|corosync-quorumtool -e) .*", finding.text)
        cluster.operator("sh", "-ec", command)
    cluster.wait(lambda: cluster.runs("n1"), "Pacemaker to start food", PATIENT_S)


@only_long
def test_one_node_that_returns_after_a_power_failure_gets_quorum_and_still_waits(pair: Cluster) -> None:
    """test_unusual_setups.py unblocks the quorum with pcs."""
    pair.lab.kill(*pair.hosts)
    pair.lab.start("n1")
    pair.wait(pair.idle, "n1 to become the DC", PATIENT_S)
    wait_check(pair, "n1", CRITICAL, "n2", cause=Code.NO_QUORUM_OF_TWO)
    force_quorum_without_pcs(pair)
    wait_check(pair, "n1", CRITICAL, Code.PEER_NOT_SEEN(node="n2").text, cause=Code.NODE_OFFLINE)
    outage = doctor.report(pair, "--timeout=3").findings[0]
    assert outage[:2] == ("danger", "outage") and Code.NODE_OFFLINE(node="n2").text in outage.text
    pair.repair()
    assert_mended(pair)


@only_long
def test_one_of_three_nodes_gets_quorum_without_pcs(settled: Cluster) -> None:
    settled.lab.shut_down("n2", "n3", timeout_s=PATIENT_S)
    settled.wait(lambda: not settled.runs("n1"), "Pacemaker to stop food", PATIENT_S)
    force_quorum_without_pcs(settled)
    settled.lab.shut_down("n1")  # Corosync forgets the forced number of votes
    settled.lab.start(*settled.lab.nodes)


@only_long
def test_a_failover_is_no_outage(pair: Cluster) -> None:
    pair.wait_failover_ready()
    victim, survivor = victim_and_survivor(pair, "primary")
    pair.kill(victim)
    found = doctor.report(pair, "--timeout=90", node=survivor).findings
    # Until the victim has rejoined, a second failover would not work.
    assert {one.name for one in found if one.level == "danger"} <= {"no-failover"}


# --- What is installed ---


@only_long
def test_one_member_on_two_nodes(pair: Cluster) -> None:
    pair.operator("foodctl", "member", "remove", victim_and_survivor(pair, "backup")[0])
    pair.operator("sh", "-ec", doctor.wait_only_finding(pair, "danger one-member").command)
    assert_mended(pair)


@only_long
def test_cleanup_starts_food_once_it_is_installed(pair: Cluster) -> None:
    primary, backup = victim_and_survivor(pair, "primary")
    daemon = pair.daemon(primary)
    pair.standby(backup)
    pair.wait_alone(primary)
    pair.wait(pair.idle, "the stop")
    with hidden(pair, AGENT, backup):
        pair.operator("crm_resource", "--refresh", "--resource", RESOURCE, "--node", backup, node=primary)
        pair.wait(lambda: 'rc-code="5"' in pair.operator("cibadmin", "--query") and pair.idle(), "the failed probe")
    pair.standby(backup, on=False)
    pair.operator("sh", "-ec", doctor.wait_finding(pair, "failed").command)
    assert_mended(pair)
    assert (pair.primary(), pair.daemon(primary)) == (primary, daemon)


def wait_keys_differ(pair: Cluster, node: str):
    """Wait for the finding `keys-differ`, and return it. The primary also reports that its peer cannot take over."""
    consequences = ["danger no-failover"] if node == pair.primary() else []
    return doctor.wait_only_finding(pair, "danger keys-differ", node, consequences)


@only_long
def test_different_keys_end_with_a_restart_of_the_backup_without_pcs(pair: Cluster) -> None:
    right, wrong = victim_and_survivor(pair, "primary")
    daemon = pair.daemon(right)
    pair.operator("sh", "-ec", f"cp -p {AUTHKEY} /run/saved-key; echo >>{AUTHKEY}", node=wrong)
    pair.operator("rm", f"/etc/food/{RESOURCE}.secret-in-use", node=wrong)  # as on a node that is new
    try:
        pair.operator("crm_resource", "--restart", "--resource", CLONE, "--node", wrong)
        with hidden(pair, PCS, "n1"), hidden(pair, PCS, "n2"):
            [(remedy, restart)] = {wait_keys_differ(pair, node)[3:] for node in pair.hosts}
    finally:
        pair.operator("cp", "-p", "/run/saved-key", AUTHKEY, node=wrong)
    assert right in remedy and AUTHKEY in remedy and "pcs" not in restart
    pair.operator("sh", "-ec", restart)
    assert_mended(pair)
    assert (pair.primary(), pair.daemon(right)) == (right, daemon)


def change_secret_on_all_nodes(cluster: Cluster) -> None:
    for node in cluster.hosts:
        cluster.operator("sh", "-c", f"echo >>{AUTHKEY}", node=node)
    wait_condition(cluster, "n1", Code.SECRET_CHANGED)
    for node in cluster.hosts:  # each guardian checks the file on its own schedule, and the doctor reads the CIB
        cluster.wait_state(node, Code.SECRET_CHANGED, from_node="n2")


@only_long
def test_a_secret_that_was_changed_on_all_nodes_is_read_again(pair: Cluster) -> None:
    """The second time, key_file is already set, and pcs is missing."""
    change_secret_on_all_nodes(pair)
    command = doctor.wait_finding(pair, doctor.HEALTH_CONDITION, "n2").command
    pair.operator("sh", "-ec", command, node="n2")
    assert_mended(pair)

    before = recipes.undisturbed(pair)
    change_secret_on_all_nodes(pair)
    with hidden(pair, PCS):
        pair.operator("sh", "-ec", doctor.wait_finding(pair, doctor.HEALTH_CONDITION).command)
    assert_mended(pair)
    assert recipes.undisturbed(pair) == before


@only_long
def test_a_fail_count_that_only_attrd_has(pair: Cluster) -> None:
    cluster, name = pair, f"fail-count-{RESOURCE}#start_0"
    cluster.operator("attrd_updater", "--node", "n2", "--name", name, "--update", "1")
    in_the_cib = ("cibadmin", "--xpath", f"//nvpair[@name='{name}']")
    cluster.wait(lambda: name in cluster.operator("cibadmin", "--query"), "the count in the CIB")
    doctor.assert_silent(cluster)
    cluster.operator(*in_the_cib, "--delete")
    cluster.operator("sh", "-ec", doctor.wait_only_finding(cluster, "danger hidden-failure").command)
    assert_mended(cluster)


@only_long
def test_different_versions(pair: Cluster) -> None:
    edit = f's/^__version__ = .*/__version__ = "{PREVIOUS_RELEASE}"/'
    pair.operator("sed", "-i.installed", edit, VERSION_FILE, node="n2")
    try:
        pair.operator("pcs", "resource", "restart", CLONE, "n2")
        pair.settle()
        finding = doctor.wait_only_finding(pair, "warning versions-differ")
    finally:
        pair.operator("mv", f"{VERSION_FILE}.installed", VERSION_FILE, node="n2")
    pair.operator("sh", "-ec", f"{finding.command} --yes")
    assert_mended(pair)


@only_long
def test_a_certificate_near_its_end_and_an_open_etcd_port(pair: Cluster, tmp_path: Path) -> None:
    issue(tmp_path, SHARED_ADDRESS)  # for two days
    lasting = ["openssl", "req", "-x509", "-key", "node.key", "-subj", "/CN=node", "-days", "90", "-out", "new.pem"]
    lasting += ["-addext", f"subjectAltName=IP:{SHARED_ADDRESS}"]  # food warns of a certificate for no node
    subprocess.run(lasting, cwd=tmp_path, check=True)
    for node in pair.hosts:
        for name in ("node.pem", "node.key", "new.pem"):
            pair.lab.run(node, ["tee", f"/etc/{name}"], input=(tmp_path / name).read_text())
    files = ("etcd_cert=/etc/node.pem", "etcd_key=/etc/node.key", "etcd_ca=/etc/new.pem")
    pair.operator("pcs", "resource", "update", RESOURCE, "etcd_port=2379", "etcd_local=open", *files)
    pair.wait(pair.has_gateways, "the gateways")
    pair.settle()
    commands = {one.name: one.command for one in doctor.report(pair).findings if one.level == "warning"}
    for node in pair.hosts:
        pair.sh(node, commands["certificate"].replace("NEW_FILE", "/etc/new.pem"))
    pair.sh("n1", f"{commands['etcd-open']} && crm_resource --wait")
    assert_mended(pair)


# --- Corosync's configuration ---


@only_long
def test_the_quorum_options_of_two_nodes_are_read_from_corosync(pair: Cluster) -> None:
    def set_options(lines: str) -> None:
        edit = rf"/two_node\|wait_for_all/d; s/provider: corosync_votequorum/&\n{lines}/"
        for node in pair.hosts:
            pair.operator("sed", "-i", edit, layout.COROSYNC_CONF, node=node)
        pair.operator("corosync-cfgtool", "-R")

    try:
        for lines, expected in (("", "no-two-node"), (r"two_node: 1\nwait_for_all: 0", "no-wait-for-all")):
            set_options(lines)
            assert not doctor.wait_only_finding(pair, f"danger {expected}").command
    finally:
        set_options("two_node: 1")
    assert_mended(pair)


def change_corosync(cluster: Cluster, *command: str) -> None:
    """Run a command on both nodes, and reboot them. pcs would use pcsd for that, which the lab lacks."""
    for node in cluster.hosts:
        cluster.operator(*command, node=node)
    cluster.lab.shut_down(*cluster.hosts, timeout_s=PATIENT_S)
    cluster.lab.start(*cluster.hosts)
    cluster.lab.wait_online(PATIENT_S)
    cluster.settle()


def on_the_file(command: str) -> list[str]:
    return ["pcs", "--corosync_conf", layout.COROSYNC_CONF, *shlex.split(command)[1:]]


@contextlib.contextmanager
def quorum_server(lab: Lab) -> Iterator[None]:
    """Run qnetd on the client host. TLS is off, because pcs distributes its certificates through pcsd."""
    argv = ["sh", "-c", f"mkdir -p /run/corosync-qnetd; exec corosync-qnetd -f -s off -l {layout.CLIENT_ADDRESS}"]
    with lab.popen_client(argv, stderr=subprocess.DEVNULL) as server:
        try:
            yield
        finally:
            server.kill()


@pytest.fixture
def servers() -> Iterator[contextlib.ExitStack]:
    """Provide a stack for servers that must outlast the teardown of the fixtures listed after this one."""
    with contextlib.ExitStack() as stack:
        yield stack


@only_long
def test_two_nodes_with_a_quorum_device(servers: contextlib.ExitStack, pair: Cluster) -> None:
    """This test comes last, because the device stays."""
    cluster, lab = pair, pair.lab
    has_watchdog = ("crm_attribute", "--name=have-watchdog", "--update=true")  # as Pacemaker sets it if sbd runs
    cluster.operator(*has_watchdog)
    doctor.wait_only_finding(cluster, "danger watchdog-only")
    command = f"pcs quorum device add model net host={layout.CLIENT_ADDRESS} algorithm=ffsplit"
    for node in cluster.hosts:  # the lab sets it, pcs does not: with it, the start would wait for the device, too
        cluster.operator("sed", "-i", "/wait_for_all/d", layout.COROSYNC_CONF, node=node)
    change_corosync(cluster, *on_the_file(f"{command} tls=off --force"))
    assert "two_node" not in cluster.operator("cat", layout.COROSYNC_CONF)
    cluster.operator(*has_watchdog)
    assert doctor.wait_only_finding(cluster, "danger quorum-device-silent").command.endswith(" corosync-qdevice")

    def repair(node: str) -> None:
        lab.heal()
        lab.start(node)
        lab.wait_online(PATIENT_S)
        start_quorum_device(lab, node)
        cluster.settle()
        doctor.wait_silent(cluster, node)  # until the device votes

    with cluster.load(writers=2, readers=1) as load:
        with quorum_server(lab):
            for node in cluster.hosts:
                start_quorum_device(lab, node)
            for node in cluster.hosts:
                doctor.wait_silent(cluster, node)
            cluster.operator("pcs", "property", "set", "priority-fencing-delay=")  # as the recipe says
            assert all("quorum_device" in terms for terms in assert_mended(cluster).pause_terms().values())
            recipes.move_role(lab, RESOURCE, "n1")
            cluster.settle()
            cluster.wait_failover_ready()
            lab.kill("n1")
            lab.wait_fenced("n1", PATIENT_S)
            cluster.wait_alone("n2")
            wait_served(cluster, load)
            repair("n1")
            lab.cut("n2", peers=["n1"])  # both still reach the device, which votes for the lowest node id
            lab.wait_fenced("n2", PATIENT_S)
            cluster.wait_alone("n1")
            wait_served(cluster, load)
            repair("n2")
        doctor.wait_only_finding(cluster, "danger quorum-device-silent")
        wait_served(cluster, load)
        cluster.wait_state("n1", Code.QUORUM_NEEDS_PEER, detail="the quorum device gives n1 no vote")
        servers.enter_context(quorum_server(lab))
        cluster.settle()
    assert_clean(load)
    cluster.assert_converged()
