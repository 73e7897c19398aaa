"""Tests that when a daemon of food or Pacemaker dies or hangs, the role moves if it must and the node recovers."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
from cluster.operations import FOOD_LOG, RESOURCE, Cluster, assert_clean
from cluster.pairs import wait_served
from support.marks import only_long

pytestmark = pytest.mark.cluster

PACEMAKER_WAITS_S = 180.0
SETTLED_FOR_S = 3.0
REPORTED, REPORTED_AGAIN_S = "failure reported to Pacemaker", 12.0


def undisturbed(cluster: Cluster, primary: str) -> tuple[str, int, int]:
    """Return the values that stay the same as long as the primary is undisturbed."""
    return cluster.primary(), cluster.daemon(primary), cluster.epoch(primary)


# The guardian reports a killed daemon. A killed guardian takes its daemon along; the crash reporter reports it.
PARTS = {"daemon": "killed by signal 9", "guardian": "its guardian was killed"}


@pytest.mark.parametrize("part", ["daemon", pytest.param("guardian", marks=only_long)])
def test_the_primary_is_killed(settled: Cluster, part: str) -> None:
    """Pacemaker moves the role without a monitor's help."""
    old, pid = settled.primary(), settled.daemon(settled.primary())
    with settled.rarely_monitored(), settled.load() as load:
        settled.operator("kill", "-KILL", str(getattr(settled, part)(old)), node=old)
        new = settled.wait_primary_not(old)
        wait_served(settled, load)
        settled.wait_restarted(old, pid)
        settled.settle()
        assert settled.primary() == new, "the role went back"
        settled.assert_died(old, PARTS[part])
    assert_clean(load)


@only_long
@pytest.mark.parametrize("part", PARTS)
def test_a_throttled_pacemaker_promotes_before_it_restarts_the_dead_primary(settled: Cluster, part: str) -> None:
    """Pacemaker may run the demoted node's monitor before the promote, depending on node order, so try each node."""
    with settled.one_action_at_a_time(), settled.load() as load:
        for old in settled.hosts:
            settled.operator("foodctl", "switchover", old)
            settled.settle()
            pid, mark = settled.daemon(old), settled.mark()
            settled.operator("kill", "-KILL", str(getattr(settled, part)(old)), node=old)
            settled.wait_restarted(old, pid)
            settled.settle()
            assert [action.name for action in settled.actions(mark, "promote", "stop")] == ["promote", "stop"]
            assert settled.primary() != old
            settled.assert_died(old, PARTS[part])
            settled.operator("crm_resource", "--cleanup", "--resource", RESOURCE)
            settled.settle()
    assert_clean(load)


@only_long
@pytest.mark.parametrize(("part", "signal"), [("daemon", "KILL"), ("guardian", "KILL"), ("daemon", "STOP")])
def test_killed_or_stalled_backup_is_restarted(settled: Cluster, part: str, signal: str) -> None:
    """Pacemaker restarts it without a monitor's help, and the primary is not affected."""
    primary, backup = settled.primary(), settled.backups()[0]
    before, pid = undisturbed(settled, primary), settled.daemon(backup)
    mark = settled.mark()
    with settled.rarely_monitored(), settled.load() as load:
        settled.operator("kill", f"-{signal}", str(getattr(settled, part)(backup)), node=backup)
        settled.wait_restarted(backup, pid)
        settled.settle()
        assert undisturbed(settled, primary) == before
        assert settled.reasons(), "the failure is not in crm_mon"
    assert [stop.node for stop in settled.actions(mark, "stop")] == [backup]
    assert_clean(load)


def test_stalled_primary_is_replaced(settled: Cluster) -> None:
    old, pid = settled.primary(), settled.daemon(settled.primary())
    with settled.load() as load:
        settled.operator("kill", "-STOP", str(pid), node=old)
        new = settled.wait_primary_not(old)
        settled.wait_restarted(old, pid)
        settled.settle()
        assert settled.primary() == new, "the role went back"
    settled.assert_died(old, "stalled")
    assert_clean(load)


@pytest.fixture
def often_monitored(settled: Cluster) -> Iterator[Cluster]:
    """Monitor so often that a monitor is always running when the primary hangs."""

    def interval(text: str) -> None:
        words = ["op", "monitor", "role=Promoted", f"interval={text}", "timeout=20s"]
        settled.operator("pcs", "resource", "update", RESOURCE, *words)

    interval("1s")
    settled.settle()
    yield settled
    interval("10s")


@only_long
def test_a_monitor_hangs_with_the_primary(often_monitored: Cluster) -> None:
    """Its result must not make Pacemaker restart the primary before it promotes another node."""
    cluster = often_monitored
    old, pid = cluster.primary(), cluster.daemon(cluster.primary())
    mark = cluster.mark()
    with cluster.load() as load:
        cluster.operator("kill", "-STOP", str(pid), node=old)
        new = cluster.wait_primary_not(old)
        cluster.wait_restarted(old, pid)
        cluster.settle()
    promoted, stopped = cluster.actions(mark, "promote")[0], cluster.actions(mark, "stop")[0]
    assert promoted.node == new and stopped.node == old
    assert promoted.at < stopped.at, "the promote waited for the restart"
    cluster.assert_died(old, "stalled")
    assert_clean(load)


@only_long
def test_pacemaker_forgets_a_failure_before_it_acts_on_it(settled: Cluster) -> None:
    """food must not report a failure between a cleanup and the next probe. That failure would count as newer than every
    later start, and Pacemaker would restart the instance again and again."""
    backup, schedulers = settled.backups()[0], "pacemaker-schedulerd"
    pid, log = settled.daemon(backup), settled.lab.path(backup, FOOD_LOG)
    for node in settled.lab.nodes:
        settled.lab.signal(node, schedulers, "STOP")
    try:
        reports = log.read_text().count(REPORTED)
        settled.operator("kill", "-KILL", str(pid), node=backup)
        settled.wait(lambda: log.read_text().count(REPORTED) > reports, "the failure's report")
        settled.operator("crm_resource", "--cleanup", "--resource", RESOURCE, "--node", backup)
        time.sleep(REPORTED_AGAIN_S)
    finally:
        for node in settled.lab.nodes:
            settled.lab.signal(node, schedulers, "CONT")
    settled.wait_restarted(backup, pid)
    settled.settle()
    pid = settled.daemon(backup)
    time.sleep(SETTLED_FOR_S)
    assert settled.daemon(backup) == pid, "restarted again"


def back_to_health(cluster: Cluster, node: str) -> None:
    """Wait for a healthy cluster after a Pacemaker daemon died, and start the node again if it was fenced.

    Pacemaker fences the node if it plans before the new controller has joined ("peer process is no longer available").
    If it has sent the old one an action, it waits for the action's timeout plus cluster-delay: 70 s.
    """
    what = "a healthy cluster, or a fenced node"
    cluster.wait(lambda: not cluster.lab.on(node) or cluster.healthy(), what, PACEMAKER_WAITS_S)
    if not cluster.lab.on(node):
        cluster.log(f"Pacemaker fenced {node}")
        cluster.lab.wait_fenced(node)
        cluster.lab.start(node)
        cluster.settle()


@only_long
@pytest.mark.parametrize("of_pacemaker", ["pacemaker-attrd", "pacemaker-controld"])
def test_scores_are_restored_after_a_pacemaker_daemon_is_killed(settled: Cluster, of_pacemaker: str) -> None:
    """The scores are lost with it. food's guardian sets them again, and the role does not stay away."""
    primary, pid = settled.primary(), settled.lab.pid_of(settled.primary(), of_pacemaker)
    with settled.load() as load:
        settled.operator("kill", "-KILL", str(pid), node=primary)
        settled.wait(lambda: pid not in settled.lab.pids_of(primary, of_pacemaker), f"the end of {of_pacemaker}")
        back_to_health(settled, primary)
        settled.wait(lambda: all(settled.score(node) for node in settled.lab.nodes), "every node's score")
        time.sleep(SETTLED_FOR_S)
        back_to_health(settled, primary)
    moved = settled.primary() != primary
    settled.log(f"{of_pacemaker} killed on {primary}: " + ("the role moved" if moved else "the role stayed"))
    settled.reasons()
    assert_clean(load)
