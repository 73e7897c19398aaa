"""Tests food started outside Pacemaker (external=true) on three nodes. test_two_nodes.py covers two nodes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import nullcontext

import pytest
from cluster.operations import CLONE, RESOURCE, Cluster, assert_clean
from cluster.outside import Units, started_outside
from cluster.pairs import times_logged
from support.marks import only_long, only_release

from food.conditions.catalog import Code

pytestmark = [pytest.mark.cluster, only_long]

PARTS = {  # crm_mon's possible reasons; food may run again before a monitor misses it
    "daemon": ("killed by signal 9",),
    # A monitor may run before, during or after the crash reporter's cleanup.
    "guardian": ("has exited too", "no reason yet", "has exited: see its journal"),
}


@pytest.fixture(scope="module")
def systemd(cluster: Cluster) -> Iterator[Units]:
    with started_outside(cluster) as found:
        yield found


def daemons(cluster: Cluster) -> list[int]:
    return [cluster.daemon(node) for node in cluster.lab.nodes]


def is_released(cluster: Cluster, node: str) -> bool:
    return cluster.wait_status(node)["self"]["why_code"] == str(Code.NOT_ADOPTED)


def test_daemons_of_a_disabled_clone_keep_running_and_are_adopted_again(systemd: Units, settled: Cluster) -> None:
    before = daemons(settled)
    key, value = "outside", str(time.monotonic())
    # Before the load, which checks that nobody else changes anything.
    settled.operator("foodctl", "put", key, value)
    with settled.load(writers=2, readers=1) as load:
        settled.operator("pcs", "resource", "disable", CLONE, "--wait=60")
        assert not any(settled.states().values()), "an attribute is left"
        for node in settled.lab.nodes:
            assert settled.score(node) is None
            assert settled.operator("foodctl", "get", key, "--stale", node=node).strip() == value
            assert is_released(settled, node)
        settled.operator("pcs", "resource", "enable", CLONE, "--wait=60")
        settled.settle()
    assert daemons(settled) == before, "a daemon was restarted"
    assert not settled.failures()
    assert_clean(load)


def test_released_backup_keeps_replicating(systemd: Units, settled: Cluster) -> None:
    """The primary still counts it as in sync, but Pacemaker cannot promote it."""
    backup, before = settled.backups()[0], daemons(settled)
    with settled.load(writers=2, readers=1) as load:
        settled.standby(backup)
        settled.wait(lambda: settled.score(backup) is None and is_released(settled, backup), f"the release on {backup}")
        began = settled.wait_status(backup)["commit"]
        settled.wait(lambda: settled.wait_status(backup)["commit"] > began, "entries that are committed there")
        primary = settled.primary()
        assert settled.shows(primary, "3 of 3 in sync")
        assert is_released(settled, backup)
        settled.standby(backup, on=False)
        settled.settle()
        assert settled.primary() == primary
    assert daemons(settled) == before
    assert not settled.failures()
    assert_clean(load)


@pytest.mark.parametrize(
    ("part", "throttled"),
    [
        pytest.param("daemon", False, id="daemon"),
        pytest.param("guardian", True, id="guardian, throttled"),
        pytest.param("daemon", True, id="daemon, throttled", marks=only_release),
        pytest.param("guardian", False, id="guardian", marks=only_release),
    ],
)
def test_the_external_primary_is_killed(systemd: Units, settled: Cluster, part: str, throttled: bool) -> None:
    """The role moves, unless a throttled Pacemaker first restarts food on that node and chooses it again.

    That can happen because the crash reporter yields to the unit's next guardian, so nothing delays the failure.
    """
    old = settled.primary()
    with settled.one_action_at_a_time() if throttled else nullcontext(), settled.load(writers=2, readers=1) as load:
        mark = settled.mark()
        settled.wait_restarted(old, settled.kill(old, part))
        settled.settle()
        actions = [(action.name, action.node) for action in settled.actions(mark, "start", "promote")]
        assert [node for name, node in actions if name == "promote"] == [settled.primary()], "the role went back"
        may_stay = part == "guardian" and actions[0] == ("start", old) and (throttled or settled.throttled())
        assert settled.primary() != old or may_stay
    settled.assert_died(old, *PARTS[part], "not adopted by Pacemaker")  # if food runs again already
    assert_clean(load)


def test_an_external_backup_and_then_its_guardian_are_killed(systemd: Units, settled: Cluster) -> None:
    """The guardian reports the daemon's death itself. The guardian's own death is noticed by the next monitor."""
    primary, backup = settled.primary(), settled.backups()[0]
    epoch, mark = settled.epoch(primary), settled.mark()
    with settled.load(writers=2, readers=1) as load:
        with settled.rarely_monitored():
            settled.wait_restarted(backup, settled.kill(backup))
            settled.settle()
        assert [stop.node for stop in settled.actions(mark, "stop")] == [backup]
        settled.wait_restarted(backup, settled.kill(backup, "guardian"))
        settled.settle()
        assert (settled.primary(), settled.epoch(primary)) == (primary, epoch)
    settled.reasons()
    assert_clean(load)


def test_the_node_of_an_external_primary_loses_its_power(systemd: Units, settled: Cluster) -> None:
    """/run is empty after the boot, so the daemon belongs to no resource until Pacemaker starts it."""
    old = settled.primary()
    with settled.load(writers=2, readers=1) as load:
        settled.lab.kill(old)
        systemd.powered_off(old)
        settled.wait_primary_not(old)
        settled.lab.wait_fenced(old)
        settled.lab.start(old)
        systemd.start(old)
        settled.lab.wait_online()
        settled.settle()
    assert not [failure for failure in settled.failures() if failure.node == old]
    assert_clean(load)


def test_failed_start_names_the_stopped_unit(systemd: Units, settled: Cluster) -> None:
    """The unit is stopped while the resource runs: the role moves, and the failure says what to do."""
    old = settled.primary()
    with settled.load(writers=2, readers=1) as load:
        systemd.stop(old)
        settled.wait_primary_not(old)
        words = f"systemctl enable --now food@{RESOURCE}.service"
        settled.wait(lambda: any(words in failure.reason for failure in settled.failures()), "a failed start")
        systemd.start(old)
        settled.operator("pcs", "resource", "cleanup", RESOURCE)
        settled.settle()
    # The exit reason has room only for the remedy.
    assert times_logged(settled, old, f"{words} (last reason: stopped from outside")
    assert_clean(load)
