"""Tests problems that Pacemaker does not notice: either writes continue, or every tool reports why not."""

import contextlib
import re

import pytest
from cluster.monitoring import wait_check
from cluster.operations import assert_clean, new_cluster, pattern_of
from cluster.pairs import victim_and_survivor, wait_served
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.health.evaluation import CRITICAL, OK, WARNING

pytestmark = [pytest.mark.cluster, only_long]

METRICS = "http://127.0.0.1:2381"


@pytest.fixture(scope="module")
def lab_of_two(tmp_path_factory):
    with new_cluster("health", 2, tmp_path_factory.mktemp("health"), token_ms=3000, disk_mib=128) as cluster:
        cluster.create("metrics_port=2381")
        yield cluster


@pytest.fixture
def two(lab_of_two):
    lab_of_two.repair()
    yield lab_of_two
    wait_check(lab_of_two, "n1", OK, "2 of 2 in sync")


def wait_output(cluster, node, script, pattern):
    cluster.wait(lambda: re.search(pattern, cluster.sh(node, script, check=False)), f"{pattern!r} from {script}")


def wait_told(cluster, node, level, code, **values):
    """Wait until the metrics, check, status, the doctor and crm_mon all show a condition."""
    wait_output(cluster, node, f"curl -s {METRICS}/metrics", f'code="{code}"')
    wait_check(cluster, node, level)
    for script in "foodctl check --timeout=2", "foodctl status", "foodctl doctor --timeout=3", "crm_mon -A1":
        wait_output(cluster, node, script, pattern_of(code, **values))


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
        with lab.popen(source, ["foodctl", "--timeout=600", "put", "--if-revision=1", "large", "x" * 6000]) as put:
            try:
                yield
            finally:
                put.kill()
    finally:
        for node in lab.nodes:
            lab.run(node, ["nft", "delete table inet mtu"])
        lab.run(source, ["ip", "link", "set", "eth0", "gso_max_segs", "65535"])


def test_a_wrong_mtu_between_two_is_critical(two):
    primary, backup = victim_and_survivor(two, "primary")
    with two.load() as load:
        with large_packets_lost(two, primary):
            wait_told(two, primary, CRITICAL, Code.ENTRIES_NOT_DELIVERED, nodes=backup)
            wait_output(two, primary, f"curl -s {METRICS}/health", "MTU")
            assert "Failover: ready" not in two.sh(primary, "foodctl status", check=False)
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
    ("harm", "mend", "code"),
    [
        (
            "mv /etc/corosync/authkey /run/away",
            "mv /run/away /etc/corosync/authkey",
            Code.SETTING_REPLACED,
        ),
        (
            "mount -o remount,nr_inodes=$(($(df --output=iused /var/lib/food | tail -1) + 20)) /var/lib/food",
            "mount -o remount,nr_inodes=100000 /var/lib/food",
            Code.FEW_INODES,
        ),
    ],
    ids=["the secret is gone", "inodes"],
)
def test_health_condition_of_a_backup_is_reported_at_the_primary(two, harm, mend, code):
    backup, primary = victim_and_survivor(two, "backup")
    two.operator("sh", "-c", harm, node=backup)
    try:
        wait_told(two, primary, WARNING, code)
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
        wait_output(two, node, "ss -Htn state established dport 10000", "10.78.0.")
    two.wait(
        lambda: two.sh(primary, "corosync-cfgtool -s", check=False).count("\tconnected") == 2, "Corosync's second link"
    )
    lab.cut(backup)
    two.wait(lambda: two.sh(primary, "foodctl put after cut", check=False), "a write over the new link")
    wait_check(two, primary, OK, "2 of 2 in sync")
    assert [two.daemon(node) for node in lab.nodes] == daemons
