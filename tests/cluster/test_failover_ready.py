"""Tests that food warns when a failover would not work, and reports when Pacemaker promotes nobody."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator

import pytest
from cluster.operations import CLONE, Cluster, assert_clean, pattern_of
from cluster.pairs import times_logged, wait_served
from lab.demo import broken_fencing
from support.marks import only_long, only_release
from support.problems import is_stated

from food.conditions.catalog import Code
from food.daemon.control.cluster_status import FAST_INTERVAL_MS

NOBODY_PROMOTED = Code.UNPROMOTED.value.message.partition(":")[0]  # begins several conditions

pytestmark = pytest.mark.cluster

SEVERAL_SURVEYS_S = 6 * FAST_INTERVAL_MS / 1000


@pytest.fixture
def pair(settled_pair: Cluster) -> Iterator[Cluster]:
    """Provide the two nodes. After the test, `foodctl check` must not warn any more."""
    yield settled_pair
    settled_pair.repair()
    wait_no_warning(settled_pair)


def wait_no_warning(cluster: Cluster) -> None:
    cluster.wait_failover_ready()
    cluster.wait(lambda: " failover_ready=1 " in (done := cluster.foodctl("check")).out and done.code == 0, "an OK")


def wait_warned(cluster: Cluster, lost: list[str], code: Code) -> str:
    """Wait until exactly the nodes in `lost` have a failover blocker with this code. Return the line of `check`."""
    obstacles = []

    def warned() -> bool:
        obstacles[:] = cluster.foodctl("status", "--output=json").json()["failover"]["obstacles"]
        return [(one["lost"], one["code"]) for one in obstacles] == [(node, str(code)) for node in lost]

    cluster.wait(warned, f"{code} as the obstacle for {lost}")
    line = cluster.foodctl("check", code=1).out
    assert is_stated(obstacles[0]["why"], line) and "failover_ready=0" in line
    assert is_stated(obstacles[0]["why"], cluster.foodctl("status").out)
    return line


@contextlib.contextmanager
def banned(cluster: Cluster, *nodes: str) -> Iterator[None]:
    """Ban the nodes from the Promoted role, like the constraint that a move leaves behind."""
    try:
        for node in nodes:
            cluster.operator("crm_resource", "--ban", "--promoted", "--resource", CLONE, "--node", node)
        yield
    finally:
        cluster.operator("crm_resource", "--clear", "--resource", CLONE)


def assert_nothing_is_said(cluster: Cluster, *nodes: str) -> None:
    before = [times_logged(cluster, node, NOBODY_PROMOTED) for node in nodes]
    time.sleep(SEVERAL_SURVEYS_S)
    assert [times_logged(cluster, node, NOBODY_PROMOTED) for node in nodes] == before
    assert NOBODY_PROMOTED not in " ".join(cluster.states().values())


# --- Beforehand ---


@only_long
def test_a_ban_on_the_backup_is_a_warning_until_it_is_lifted(pair: Cluster) -> None:
    (backup,) = pair.backups()
    with banned(pair, backup):
        assert f"cli-ban-{CLONE}-on-{backup}" in wait_warned(pair, [pair.primary()], Code.BLOCKED_BANNED)


@only_long
def test_a_cluster_option_is_a_warning_until_it_is_set_back(pair: Cluster) -> None:
    with pair.with_property("stonith-enabled", "false"):
        wait_warned(pair, pair.hosts, Code.BLOCKED_FENCING_DISABLED)
    with pair.with_property("maintenance-mode", "true"):
        wait_warned(pair, pair.hosts, Code.BLOCKED_MAINTENANCE)


@only_long
def test_a_process_that_pacemaker_never_showed_is_a_warning_until_it_is_shown(pair: Cluster) -> None:
    """The backup's food restarts while it cannot write its attributes."""
    (backup,) = pair.backups()
    tool = pair.lab.run(backup, ["sh", "-c", "command -v attrd_updater"]).stdout.strip()
    pair.lab.run(backup, ["mount", "--bind", "/bin/false", tool])
    try:
        pair.wait_restarted(backup, pair.kill(backup))
        words = pattern_of(Code.BLOCKED_PEER_NOT_SHOWN, peer=backup)
        pair.wait(lambda: re.search(words, (done := pair.foodctl("check")).out) and done.code == 1, "the warning")
    finally:
        pair.lab.run(backup, ["umount", "--lazy", tool])


@only_long
def test_the_loss_of_a_silent_peer_is_not_reported_as_harmless(pair: Cluster) -> None:
    primary, (backup,) = pair.primary(), pair.backups()

    def obstacles() -> dict[str, str]:
        failover = pair.foodctl("status", "--output=json").json()["failover"]
        return {one["lost"]: one["code"] for one in failover["obstacles"]}

    with broken_fencing(pair.lab, primary):
        pair.lab.kill(backup)
        pair.wait(lambda: obstacles() == dict.fromkeys(pair.hosts, str(Code.BLOCKED_SILENT)), "an obstacle for both")
        pair.operator("stonith_admin", "--confirm", backup)
    pair.wait_alone(primary)


# --- Afterwards ---


@only_long
def test_survivor_reports_missing_promotion_once_its_peer_is_fenced(pair: Cluster) -> None:
    primary, (backup,) = pair.primary(), pair.backups()
    with pair.load() as load:
        with banned(pair, backup):
            with broken_fencing(pair.lab, backup):
                pair.lab.kill(primary)
                assert_nothing_is_said(pair, backup)
                pair.operator("stonith_admin", "--confirm", primary)
            pair.wait_state(backup, NOBODY_PROMOTED)
            shown, line = pair.foodctl("status").out, pair.foodctl("check", code=2).out
            for text in (pair.states()[backup], shown, line):
                assert f"pcs constraint delete cli-ban-{CLONE}-on-{backup}" in text
            assert pair.foodctl("status", "--output=json").json()["primary"] is None
            (row,) = (row.split() for row in shown.splitlines() if row.startswith(f"{primary} "))
            assert "primary" not in row and row[5] == "none" and row[-1] == "fenced"
        pair.wait_alone(backup)
        assert NOBODY_PROMOTED not in pair.states()[backup]
        wait_served(pair, load)
    assert_clean(load)


@only_release
def test_three_nodes_report_a_blocked_failover_except_while_fencing_is_pending(settled: Cluster) -> None:
    lab, first = settled.lab, settled.primary()
    before = [times_logged(settled, node, NOBODY_PROMOTED) for node in lab.nodes]
    settled.wait_restarted(first, settled.kill(first))
    settled.repair()
    assert [times_logged(settled, node, NOBODY_PROMOTED) for node in lab.nodes] == before, "an ordinary failover"
    primary, backups = settled.primary(), settled.backups()
    with banned(settled, *backups):
        wait_warned(settled, [primary], Code.BLOCKED_BANNED)
        with broken_fencing(lab, backups[0]), broken_fencing(lab, backups[1]):
            lab.kill(primary)
            assert_nothing_is_said(settled, *backups)
            settled.operator("stonith_admin", "--confirm", primary)
        for node in backups:
            settled.wait_state(node, Code.UNPROMOTED_BLOCKED, cause=f"cli-ban-{CLONE}-on-{node}")
    settled.wait_primary_not(primary)
    settled.wait(lambda: NOBODY_PROMOTED not in " ".join(settled.states().values()), "no more word of it")
