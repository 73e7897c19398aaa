"""Tests `foodctl doctor` on two nodes: it accepts the recipes, and its commands fix what it finds."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import doctor, recipes
from cluster.operations import CLONE, RESOURCE, Cluster, assert_clean
from cluster.pairs import victim_and_survivor, wait_served
from lab import Lab, initial_files, layout
from support.certificates import issue
from support.marks import only_long, only_release
from support.misconfigurations import CASES, filled_in

from food.foodctl.doctor.finding import Finding

pytestmark = [pytest.mark.cluster, pytest.mark.doctor]

AUTHKEY = "/etc/corosync/authkey"
VERSION_FILE = "/usr/local/lib/food/food/__init__.py"
PATIENT_S = 180.0


def the_finding(cluster: Cluster, expected: str, node: str = "n1") -> Finding:
    """Wait until `expected` is the doctor's only finding, and return it.

    Health conditions from food-state are ignored, because they may follow from the same fault.
    """
    found: list[Finding] = []

    def shown() -> bool:
        found[:] = [one for one in doctor.findings(cluster, node=node) if one.name != "trouble"]
        print(*(finding.line() for finding in found), sep="\n")
        return [f"{finding.level} {finding.name}" for finding in found] == [expected]

    cluster.wait(shown, expected, PATIENT_S)
    return found[0]


def assert_mended(cluster: Cluster) -> None:
    cluster.settle()
    doctor.assert_silent(cluster)


def test_two_nodes_lack_only_what_their_recipe_sets(two_nodes: Cluster) -> None:
    two_nodes.settle()
    finding = the_finding(two_nodes, "danger no-fencing-delay")
    *settings, tie = finding.command.split(" && ")
    assert settings == recipes.shell("two-nodes.pcs.sh")[:-1]
    assert tie == f"pcs stonith update {initial_files.FENCE_DEVICE} pcmk_delay_base=n1:1s"
    try:
        two_nodes.operator("sh", "-ec", finding.command)
        doctor.assert_silent(two_nodes)
        terms = doctor.pause_terms(two_nodes)
        assert (terms["primary"]["priority_fencing_delay"], terms["primary"]["consensus"]) == (5, 1.2)
        assert "priority_fencing_delay" not in terms["backup"]
    finally:
        two_nodes.operator("crm_attribute", "--name=priority-fencing-delay", "--delete")
        two_nodes.operator("crm_resource", "--resource", RESOURCE, "--meta", "--delete-parameter=priority")
        two_nodes.operator(
            "crm_resource", "--resource", initial_files.FENCE_DEVICE, "--delete-parameter=pcmk_delay_base"
        )


@pytest.fixture(scope="module")
def by_recipes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Lab("doctor-tests", 2, token_ms=3000, install=True) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path_factory.mktemp("doctor")
        for line in recipes.shell("food.pcs.sh") + recipes.shell("two-nodes.pcs.sh"):
            cluster.operator("sh", "-ec", line)
        assert_mended(cluster)
        yield cluster


# --- Pacemaker's configuration ---


@only_long
@pytest.mark.parametrize("name", [name for name, case in CASES.items() if case.live])
def test_printed_command_fixes_the_cluster(by_recipes: Cluster, name: str) -> None:
    cluster, saved = by_recipes, by_recipes.operator("cibadmin", "--query", "--scope", "configuration")
    try:
        cluster.operator("sh", "-ec", CASES[name].typed)
        command = the_finding(cluster, CASES[name].found).command
        cluster.operator("sh", "-ec", filled_in(command))
        assert_mended(cluster)
    finally:
        if cluster.operator("cibadmin", "--query", "--scope", "configuration") != saved:
            cluster.lab.run("n1", ["cibadmin", "--replace", "--scope", "configuration", "--xml-pipe"], input=saved)
        cluster.settle()


@only_long
def test_the_fencer_is_asked_about_a_device_without_a_host_list(by_recipes: Cluster) -> None:
    """The map gives n2 a name that the device does not list."""
    update = ("pcs", "stonith", "update", initial_files.FENCE_DEVICE)
    try:
        by_recipes.operator(*update, "pcmk_host_list=", "pcmk_host_check=dynamic-list")
        assert_mended(by_recipes)
        by_recipes.operator(*update, "pcmk_host_map=n2:unknown")
        assert "n2" in the_finding(by_recipes, "danger no-fence-device").text
    finally:
        by_recipes.operator(*update, "pcmk_host_list=n1 n2", "pcmk_host_check=static-list", "pcmk_host_map=")


@only_long
def test_the_advice_for_a_shorter_pause_leaves_corosync_alone(by_recipes: Cluster) -> None:
    cluster = by_recipes
    (advice,) = json.loads(cluster.operator("foodctl", "doctor", "--output", "json"))["pause"]["advice"]
    try:
        cluster.operator("sh", "-ec", advice["command"])
        assert_mended(cluster)
        terms = doctor.pause_terms(cluster)["primary"]
        assert (terms["consensus"], terms["transition_delay"], terms["priority_fencing_delay"]) == (3.6, 0.03, 5)
    finally:
        cluster.operator("crm_attribute", "--name=transition-delay", "--delete")


@only_long
@pytest.mark.parametrize("remedy", ["set", "unset"])
def test_a_short_consensus_without_knet_settings(by_recipes: Cluster, remedy: str) -> None:
    """Release 0.4.0 recommended this setting. The doctor offers two remedies."""
    cluster, run = by_recipes, recipes.shell_runner(by_recipes.lab)
    try:
        for node in cluster.hosts:
            run(node, rf"sed -i 's/^totem {{/&\n    consensus: 600/' {layout.COROSYNC_CONF}")
        run("n1", the_finding(cluster, "warning consensus-differs").remedy.split("`")[1])
        assert {one.name for one in doctor.findings(cluster)} == {"short-consensus", "pause-unnoticed"}
        recipes.change_consensus(run, cluster.hosts, remedy)
        assert_mended(cluster)
    finally:
        recipes.change_consensus(run, cluster.hosts, "unset")


@only_long
def test_the_consensus_recipe_keeps_a_file_that_corosync_accepts(by_recipes: Cluster) -> None:
    """Corosync does not start if `consensus` is below `join`."""
    lab, copy = by_recipes.lab, "/run/corosync.conf"
    text = lab.run("n1", ["cat", layout.COROSYNC_CONF]).stdout.replace("totem {", "totem {\n  join: 1000")
    lab.run("n1", ["tee", copy], input=text)
    done = lab.run("n1", ["sh", "-c", recipes.consensus_command("set")], env={"COROSYNC_CONF": copy}, check=False)
    assert (done.returncode, lab.run("n1", ["cat", copy]).stdout) == (1, text)
    assert "join" in done.stderr


# --- Outages ---


@only_long
def test_only_one_node_returns_after_a_power_failure(by_recipes: Cluster) -> None:
    cluster, lab = by_recipes, by_recipes.lab

    def check() -> str:
        return lab.run("n1", ["foodctl", "check"], check=False).stdout

    lab.kill(*cluster.hosts)
    lab.start("n1")
    cluster.wait(lambda: "no quorum until it has seen n2" in check(), "the missing quorum", PATIENT_S)
    assert doctor.findings(cluster)[0][:2] == ("danger", "no-quorum")
    cluster.operator("pcs", "quorum", "unblock", "--force")
    cluster.wait(lambda: "n2, which may have accepted writes alone" in check(), "food's own reason", PATIENT_S)
    outage = doctor.findings(cluster, "--timeout=3")[0]
    assert outage[:2] == ("danger", "outage") and "n2 is offline" in outage.text
    lab.start("n2")
    lab.wait_online(PATIENT_S)
    assert_mended(cluster)


@only_long
def test_a_failover_is_no_outage(by_recipes: Cluster) -> None:
    victim, survivor = victim_and_survivor(by_recipes, "primary")
    by_recipes.operator("kill", "-KILL", str(by_recipes.daemon(victim)), node=victim)
    assert [one for one in doctor.findings(by_recipes, "--timeout=90", node=survivor) if one.level == "danger"] == []
    by_recipes.settle()
    by_recipes.operator("pcs", "resource", "cleanup", RESOURCE)
    assert_mended(by_recipes)


# --- What is installed ---


@only_long
def test_one_member_on_two_nodes(by_recipes: Cluster) -> None:
    cluster = by_recipes
    cluster.operator("foodctl", "member", "remove", victim_and_survivor(cluster, "backup")[0])
    cluster.operator("sh", "-ec", the_finding(cluster, "danger one-member").command)
    assert_mended(cluster)


@only_long
def test_different_keys(by_recipes: Cluster) -> None:
    cluster, lab = by_recipes, by_recipes.lab
    right, wrong = cluster.primary(), cluster.backups()[0]
    lab.run(wrong, ["dd", "if=/dev/urandom", f"of={AUTHKEY}", "bs=256", "count=1"])
    cluster.operator("pcs", "resource", "restart", CLONE, wrong)
    [(remedy, restart)] = {the_finding(cluster, "danger keys-differ", node)[3:] for node in cluster.hosts}
    assert f"{right} has in {AUTHKEY}" in remedy
    lab.run(wrong, ["sh", "-c", f"base64 -d >{AUTHKEY}"], input=lab.run(right, ["base64", AUTHKEY]).stdout)  # no sshd
    cluster.operator("sh", "-ec", restart)
    assert_mended(cluster)


@only_long
def test_a_secret_that_was_changed_on_all_nodes(by_recipes: Cluster) -> None:
    """In the second round, key_file is already set. The command printed on each node is run once."""
    cluster = by_recipes
    for node in cluster.hosts:
        primary, backup, secret = cluster.primary(), cluster.backups()[0], os.urandom(64).hex()
        for host in cluster.hosts:
            cluster.lab.run(host, ["tee", AUTHKEY], input=secret)
        cluster.wait_state(primary, "has changed")
        cluster.wait(lambda node=node: doctor.findings(cluster, node=node), "the trouble")
        [command] = {one.command for one in doctor.findings(cluster, node=node)}
        cluster.operator("pcs", "resource", "restart", CLONE, backup)
        assert the_finding(cluster, "danger keys-differ", node).command == command
        cluster.operator("sh", "-ec", command, node=node)
        assert_mended(cluster)


@only_long
def test_a_fail_count_that_only_attrd_has(by_recipes: Cluster) -> None:
    cluster, name = by_recipes, f"fail-count-{RESOURCE}#start_0"
    cluster.operator("attrd_updater", "--node", "n2", "--name", name, "--update", "1")
    in_the_cib = ("cibadmin", "--xpath", f"//nvpair[@name='{name}']")
    cluster.wait(lambda: name in cluster.operator("cibadmin", "--query"), "the count in the CIB")
    doctor.assert_silent(cluster)
    cluster.operator(*in_the_cib, "--delete")
    cluster.operator("sh", "-ec", the_finding(cluster, "danger hidden-failure").command)
    assert_mended(cluster)


@only_long
def test_different_versions(by_recipes: Cluster) -> None:
    cluster = by_recipes
    cluster.operator("sed", "-i.installed", 's/^__version__ = .*/__version__ = "0.0.9"/', VERSION_FILE, node="n2")
    cluster.operator("pcs", "resource", "restart", CLONE, "n2")
    cluster.settle()
    cluster.wait(lambda: the_finding(cluster, "warning versions-differ").command, "the conditions to clear")
    finding = the_finding(cluster, "warning versions-differ")
    cluster.operator("mv", f"{VERSION_FILE}.installed", VERSION_FILE, node="n2")
    cluster.operator("sh", "-ec", finding.command)
    assert_mended(cluster)


@only_long
def test_a_certificate_near_its_end(by_recipes: Cluster, tmp_path: Path) -> None:
    cluster = by_recipes
    issue(tmp_path, "127.0.0.1")  # for two days
    lasting = ["openssl", "req", "-x509", "-key", "node.key", "-subj", "/CN=node", "-days", "90", "-out", "new.pem"]
    subprocess.run(lasting, cwd=tmp_path, check=True)
    for node in cluster.hosts:
        for name in ("node.pem", "node.key", "new.pem"):
            cluster.lab.run(node, ["tee", f"/etc/{name}"], input=(tmp_path / name).read_text())
    update = ("pcs", "resource", "update", RESOURCE)
    try:
        files = ("etcd_cert=/etc/node.pem", "etcd_key=/etc/node.key", "etcd_ca=/etc/new.pem")
        cluster.operator(*update, "etcd_port=2379", "etcd_local=group", *files, "--wait")
        command = the_finding(cluster, "warning certificate").command
        for node in cluster.hosts:
            cluster.operator("sh", "-ec", command.replace("NEW_FILE", "/etc/new.pem"), node=node)
        assert_mended(cluster)
        cluster.operator(*update, "etcd_local=", "--wait")
        cluster.operator("sh", "-ec", f"{the_finding(cluster, 'warning etcd-open').command} --wait")
        assert_mended(cluster)
    finally:
        cluster.operator(*update, "etcd_port=", "etcd_local=", "etcd_cert=", "etcd_key=", "etcd_ca=", "--wait")
        cluster.settle()


# --- Corosync's configuration ---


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


@only_long
@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        ("/two_node/d", "danger no-two-node"),
        pytest.param("s/two_node/auto_tie_breaker/", "danger no-two-node", marks=only_release),
        (r"/wait_for_all/d; s/two_node: 1/&\nwait_for_all: 0/", "danger no-wait-for-all"),
    ],
)
def test_the_quorum_of_two_nodes(by_recipes: Cluster, edit: str, expected: str) -> None:
    change_corosync(by_recipes, "sed", "-i", edit, layout.COROSYNC_CONF)
    assert not the_finding(by_recipes, expected).command
    as_it_says = r"/two_node\|auto_tie_breaker\|wait_for_all/d; s/provider: corosync_votequorum/&\ntwo_node: 1/"
    change_corosync(by_recipes, "sed", "-i", as_it_says, layout.COROSYNC_CONF)
    assert_mended(by_recipes)


@contextlib.contextmanager
def quorum_server(lab: Lab) -> Iterator[None]:
    """Run qnetd on the client host. TLS is off, because pcs distributes its certificates through pcsd."""
    argv = ["sh", "-c", f"mkdir -p /run/corosync-qnetd; exec corosync-qnetd -f -s off -l {layout.CLIENT_ADDRESS}"]
    with lab.popen_client(argv, stderr=subprocess.DEVNULL) as server:
        try:
            yield
        finally:
            server.kill()


def start_quorum_device(cluster: Cluster, node: str) -> None:
    """Start corosync-qdevice as its systemd unit does."""
    cluster.operator("sh", "-c", "mkdir -p /run/corosync-qdevice; corosync-qdevice", node=node)


@only_long
def test_two_nodes_with_a_quorum_device(by_recipes: Cluster) -> None:
    """This test comes last, because the device stays."""
    cluster, lab = by_recipes, by_recipes.lab
    has_watchdog = ("crm_attribute", "--name=have-watchdog", "--update=true")  # as Pacemaker sets it if sbd runs
    cluster.operator(*has_watchdog)
    the_finding(cluster, "danger watchdog-only")
    command = f"pcs quorum device add model net host={layout.CLIENT_ADDRESS} algorithm=ffsplit"
    for node in cluster.hosts:  # the lab sets it, pcs does not: with it, the start would wait for the device, too
        cluster.operator("sed", "-i", "/wait_for_all/d", layout.COROSYNC_CONF, node=node)
    change_corosync(cluster, *on_the_file(f"{command} tls=off --force"))
    assert "two_node" not in cluster.operator("cat", layout.COROSYNC_CONF)
    cluster.operator(*has_watchdog)
    assert the_finding(cluster, "danger quorum-device-silent").command.endswith(" corosync-qdevice")

    def repair(node: str) -> None:
        lab.heal()
        lab.start(node)
        lab.wait_online(PATIENT_S)
        start_quorum_device(cluster, node)
        cluster.settle()
        cluster.wait(lambda: not doctor.findings(cluster, node=node), "the device's vote", PATIENT_S)

    with cluster.load() as load:
        with quorum_server(lab):
            for node in cluster.hosts:
                start_quorum_device(cluster, node)
            cluster.wait(lambda: not any(doctor.findings(cluster, node=node) for node in cluster.hosts), "its vote")
            assert_mended(cluster)
            cluster.operator("pcs", "property", "set", "priority-fencing-delay=")  # as the recipe says
            assert_mended(cluster)
            assert all("quorum_device" in terms for terms in doctor.pause_terms(cluster).values())
            for role in ("primary", "backup"):
                victim, _ = victim_and_survivor(cluster, role)
                lab.kill(victim)
                lab.wait_fenced(victim, PATIENT_S)
                cluster.wait_alone(cluster.on()[0])
                wait_served(cluster, load)
                repair(victim)
            lab.cut("n2", peers=["n1"])  # both still reach the device, which votes for the lowest node id
            lab.wait_fenced("n2", PATIENT_S)
            cluster.wait_alone("n1")
            wait_served(cluster, load)
            repair("n2")
        the_finding(cluster, "danger quorum-device-silent")
        wait_served(cluster, load)
    assert_clean(load)
    cluster.assert_converged()
