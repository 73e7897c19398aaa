"""Tests problems that Pacemaker does not notice: either writes continue, or every tool reports why not."""

import contextlib

import pytest
from cluster.operations import Cluster, assert_clean
from cluster.pairs import victim_and_survivor, wait_served
from lab import Lab
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]

WARNING, CRITICAL = 1, 2
METRICS = "http://127.0.0.1:2381"


@pytest.fixture(scope="module")
def lab_of_two(tmp_path_factory):
    with Lab("health", 2, token_ms=3000, install=True, disk_mib=128) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path_factory.mktemp("health")
        cluster.create("metrics_port=2381")
        yield cluster


@pytest.fixture
def two(lab_of_two):
    lab_of_two.repair()
    yield lab_of_two
    wait_checked(lab_of_two, "n1", 0, "2 of 2 in sync")


def shell(cluster, node, script):
    return cluster.lab.run(node, ["sh", "-c", script], check=False).stdout


def wait_checked(cluster, node, level, words):
    def told():
        done = cluster.lab.run(node, ["foodctl", "check"], check=False)
        return done.returncode == level and words in done.stdout

    cluster.wait(told, f"exit code {level} and {words!r} of the check on {node}")


def wait_told(cluster, node, level, words):
    """Wait until check, status, the doctor, the metrics and crm_mon all show these words."""
    wait_checked(cluster, node, level, words)
    for script in "foodctl status", "foodctl doctor", f"curl -s {METRICS}/metrics | grep ^food_trouble", "crm_mon -A1":
        cluster.wait(lambda script=script: words in shell(cluster, node, script), f"{words!r} from {script}")


@contextlib.contextmanager
def large_packets_lost(cluster, source):
    """Drop large TCP packets from `source`. Corosync is spared, because it discovers the path MTU by itself."""
    lab = cluster.lab
    rule = f"iifname eth0 ip saddr {lab.address(source)} meta l4proto tcp meta length > 1400 drop"
    table = f"table inet mtu {{ chain arriving {{ type filter hook input priority 0; {rule}; }}; }}"
    lab.run(source, ["ip", "link", "set", "eth0", "gso_max_segs", "1"])
    for node in lab.nodes:
        lab.run(node, ["nft", table])
    try:
        # This put's condition fails only once it is in the log, so it takes no revision that would confuse the load.
        shell(cluster, source, f"foodctl --timeout 1 put --if-revision 1 large {'x' * 6000}")
        yield
    finally:
        for node in lab.nodes:
            lab.run(node, ["nft", "delete table inet mtu"])
        lab.run(source, ["ip", "link", "set", "eth0", "gso_max_segs", "65535"])


def test_a_wrong_mtu_between_two_is_critical(two):
    primary, backup = victim_and_survivor(two, "primary")
    with two.load() as load:
        with large_packets_lost(two, primary):
            wait_told(two, primary, CRITICAL, f"entries do not reach {backup}")
            two.wait(lambda: "MTU" in shell(two, primary, f"curl -s {METRICS}/health"), "the cause at /health")
            assert "Failover: ready" not in shell(two, primary, "foodctl status")
        wait_served(two, load)
    assert_clean(load)
    assert two.primary() == primary and not two.failures()


def test_two_of_three_continue_without_a_primary_whose_large_packets_are_lost(settled):
    old = settled.primary()
    with settled.load() as load, large_packets_lost(settled, old):
        settled.wait_primary_not(old)
        wait_served(settled, load)
    assert_clean(load)
    assert not settled.reasons()


@pytest.mark.parametrize(
    ("harm", "mend", "words"),
    [
        (
            "mv /etc/corosync/authkey /run/away",
            "mv /run/away /etc/corosync/authkey",
            "food would fail at its next start",
        ),
        (
            "mount -o remount,nr_inodes=$(($(df --output=iused /var/lib/food | tail -1) + 20)) /var/lib/food",
            "mount -o remount,nr_inodes=100000 /var/lib/food",
            "hardly any inodes",
        ),
    ],
    ids=["the secret is gone", "inodes"],
)
def test_health_condition_of_a_backup_is_reported_at_the_primary(two, harm, mend, words):
    backup, primary = victim_and_survivor(two, "backup")
    two.operator("sh", "-c", harm, node=backup)
    try:
        wait_told(two, primary, WARNING, words)
    finally:
        two.operator("sh", "-c", mend, node=backup)


def test_a_link_that_is_added_is_used(two):
    """As with `pcs cluster link add`. Then the first link fails."""
    lab, (primary, backup) = two.lab, victim_and_survivor(two, "primary")
    daemons = [two.daemon(node) for node in lab.nodes]
    add = r"s/^( *)ring0_addr: 10.77.0.(.)/&\n\1ring1_addr: 10.78.0.\2/"
    for node in lab.nodes:
        two.operator("ip", "addr", "add", f"10.78.0.{node[1:]}/24", "dev", "eth0", node=node)
        two.operator("sed", "-i", "-E", add, "/etc/corosync/corosync.conf", node=node)
    two.operator("corosync-cfgtool", "-R")
    for node in lab.nodes:
        two.wait(lambda node=node: "10.78.0." in shell(two, node, "ss -Htn state established dport 10000"), "the link")
    two.wait(lambda: shell(two, primary, "corosync-cfgtool -s").count("\tconnected") == 2, "Corosync's second link")
    lab.cut(backup)
    two.wait(lambda: "revision" in shell(two, primary, "foodctl put after cut"), "a write over the new link")
    wait_checked(two, primary, 0, "2 of 2 in sync")
    assert [two.daemon(node) for node in lab.nodes] == daemons
