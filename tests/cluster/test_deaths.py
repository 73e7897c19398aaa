"""Tests that when a daemon of food or Pacemaker dies or hangs, the role moves if it must and the node recovers."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
from cluster.operations import FOOD_LOG, RESOURCE, Cluster, assert_clean
from cluster.pairs import wait_served
from support.marks import only_long, only_release

pytestmark = pytest.mark.cluster

SETTLED_FOR_S = 3.0
REPORTED, REPORTED_AGAIN_S = "failure reported to Pacemaker", 12.0


def undisturbed(cluster: Cluster, primary: str) -> tuple[str, int, int]:
    """Return the values that stay the same as long as the primary is undisturbed."""
    return cluster.primary(), cluster.daemon(primary), cluster.epoch(primary)


# The guardian reports a killed daemon. A killed guardian takes its daemon along; the crash reporter reports it.
PARTS = {"daemon": "killed by signal 9", "guardian": "its guardian was killed"}


@only_long
@pytest.mark.parametrize("part", ["daemon", "guardian"])
def test_the_primary_is_killed(settled: Cluster, part: str) -> None:
    """Pacemaker moves the role without a monitor's help."""
    old = settled.primary()
    with settled.rarely_monitored(), settled.load() as load:
        pid = settled.kill(old, part)
        new = settled.wait_primary_not(old)
        wait_served(settled, load)
        settled.wait_restarted(old, pid)
        settled.settle()
        assert settled.primary() == new, "the role went back"
        settled.assert_died(old, PARTS[part])
    assert_clean(load)


@only_long
def test_a_primary_that_an_operator_reports_as_failed_is_restarted(settled: Cluster) -> None:
    old = settled.primary()
    pid = settled.daemon(old)
    with settled.load() as load:
        settled.operator("crm_resource", "--fail", "--resource", RESOURCE, "--node", old)
        settled.wait_restarted(old, pid)
        wait_served(settled, load)
        settled.settle()
    settled.assert_died(old)
    assert_clean(load)


@only_long
@pytest.mark.parametrize("part", ["daemon", pytest.param("guardian", marks=only_release)])
def test_a_throttled_pacemaker_promotes_before_it_restarts_the_dead_primary(settled: Cluster, part: str) -> None:
    """Pacemaker may run the demoted node's monitor before the promote, depending on node order, so try each node."""
    with settled.one_action_at_a_time(), settled.load() as load:
        for old in settled.hosts:
            settled.operator("foodctl", "switchover", old)
            settled.settle()
            mark = settled.mark()
            settled.wait_restarted(old, settled.kill(old, part))
            settled.settle()
            assert [action.name for action in settled.actions(mark, "promote", "stop")] == ["promote", "stop"]
            assert settled.primary() != old
            settled.assert_died(old, PARTS[part])
            settled.operator("crm_resource", "--cleanup", "--resource", RESOURCE)
            settled.settle()
    assert_clean(load)


@only_long
def test_killed_or_stalled_backup_is_restarted(settled: Cluster) -> None:
    """Pacemaker restarts it without a monitor's help, and the primary is not affected."""
    primary, backup = settled.primary(), settled.backups()[0]
    before = undisturbed(settled, primary)
    with settled.rarely_monitored(), settled.load() as load:
        for part, signal in (("daemon", "KILL"), ("guardian", "KILL"), ("daemon", "STOP")):
            mark = settled.mark()
            settled.wait_restarted(backup, settled.kill(backup, part, signal))
            settled.settle()
            assert undisturbed(settled, primary) == before
            assert settled.reasons(), "the failure is not in crm_mon"
            assert [stop.node for stop in settled.actions(mark, "stop")] == [backup]
            settled.repair()
    assert_clean(load)


@only_long
def test_stalled_primary_is_replaced(settled: Cluster) -> None:
    old = settled.primary()
    with settled.load() as load:
        pid = settled.kill(old, signal="STOP")
        new = settled.wait_primary_not(old)
        settled.wait_restarted(old, pid)
        settled.settle()
        assert settled.primary() == new, "the role went back"
    settled.assert_died(old, "stalled")
    assert_clean(load)


@pytest.fixture
def often_monitored(settled: Cluster) -> Iterator[Cluster]:
    """Monitor so often that a monitor is always running when the primary hangs."""
    with settled.monitored_every("1s", "11s"):
        yield settled


@only_long
def test_a_monitor_hangs_with_the_primary(often_monitored: Cluster) -> None:
    """Its result must not make Pacemaker restart the primary before it promotes another node."""
    cluster = often_monitored
    old, mark = cluster.primary(), cluster.mark()
    with cluster.load() as load:
        pid = cluster.kill(old, signal="STOP")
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
        settled.kill(backup)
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
    If it has sent the old one an action, it waits for the action's timeout plus cluster-delay.
    """
    what = "a healthy cluster, or a fenced node"
    cluster.wait(lambda: not cluster.lab.on(node) or cluster.healthy(), what)
    if not cluster.lab.on(node):
        cluster.log(f"Pacemaker fenced {node}")
        cluster.boot(node)
        cluster.settle()


@only_long
@pytest.mark.parametrize("of_pacemaker", ["pacemaker-attrd", pytest.param("pacemaker-controld", marks=only_release)])
def test_scores_are_restored_after_a_pacemaker_daemon_is_killed(settled: Cluster, of_pacemaker: str) -> None:
    """The scores are lost with it. food's guardian sets them again, and the role does not stay away."""
    primary, pid = settled.primary(), settled.lab.pid_of(settled.primary(), of_pacemaker)
    with settled.with_property("cluster-delay", "10s"), settled.load() as load:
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
