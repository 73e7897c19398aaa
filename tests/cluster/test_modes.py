"""Two clones on the same nodes, maintenance mode, unmanaged resources, restarts of Pacemaker, bans, failure-timeout."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial

import pytest
from cluster.operations import CLONE, PACEMAKER, RESOURCE, Cluster, assert_clean
from cluster.recipes import assert_sane, undisturbed
from support.marks import only_long, only_release

from food.foodctl.interface import UNAVAILABLE

pytestmark = pytest.mark.cluster


ODD_NAME = "A.b-c_d." + "x" * 56  # every kind of character that pcs accepts, and the greatest length
ODD_PORT = 10002
FAILURE_TIMEOUT_S = 8
QUIET_S = 4.0  # longer than the interval at which the guardian checks its score


# --- Two clones ---


@pytest.fixture
def second(settled: Cluster) -> Iterator[Cluster]:
    """A second clone on the same nodes, with an unusual name, other ports, and Pacemaker's notifications."""
    other = Cluster(settled.lab, resource=ODD_NAME, client_port=ODD_PORT + 2)
    other.directory = settled.directory
    other.create(f"port={ODD_PORT}", options=["notify=true"])
    yield other
    other.delete()


@only_long
def test_two_clones_side_by_side(settled: Cluster, second: Cluster) -> None:
    """Both work, each fails over without the other, and foodctl asks which one is meant."""
    assert_sane(settled)
    assert not settled.failures()
    asked = settled.foodctl("status", code=UNAVAILABLE).err
    assert "--id" in asked and ODD_NAME in asked
    settled.operator("foodctl", "--id", RESOURCE, "put", "whose", "the first's")
    second.operator("foodctl", "--id", ODD_NAME, "put", "whose", "the second's")
    assert settled.operator("foodctl", "--id", RESOURCE, "get", "whose") == "the first's"

    before = undisturbed(settled)
    with settled.load() as first_load, second.load() as second_load:
        victim = second.primary()
        second.wait_restarted(victim, second.kill(victim))
        second.settle()
        assert second.primary() != victim, "the role stayed"
        assert undisturbed(settled) == before, "the other clone was disturbed"
        kept = undisturbed(second)
        settled.operator("pcs", "resource", "move", CLONE, "--promoted")
        settled.settle()
        assert undisturbed(second) == kept, "the other clone was disturbed"
    assert_clean(first_load)
    assert_clean(second_load)


# --- Maintenance mode, unmanaged resources ---


@only_long
@pytest.mark.parametrize("mode", ["maintenance", pytest.param("unmanaged", marks=only_release)])
def test_the_primary_dies_while_nobody_manages_it(settled: Cluster, mode: str) -> None:
    """The role does not move until Pacemaker manages the clone again. No data is lost."""
    old, mark = settled.primary(), settled.mark()
    modes = {
        "maintenance": settled.with_property("maintenance-mode", "true"),
        "unmanaged": settled.with_meta("is-managed", "false"),
    }
    with settled.load() as load:
        with modes[mode]:
            pid = settled.kill(old)
            settled.wait(lambda: settled.score(old) is None, "the dead primary's score gone")
            time.sleep(QUIET_S)
            assert not settled.actions(mark, "promote")
        settled.wait_restarted(old, pid)
        settled.settle()
        settled.reasons()
    assert_clean(load)


# --- Restarts of Pacemaker ---


def restart_pacemaker(cluster: Cluster, node: str, signal: str) -> None:
    cluster.lab.signal(node, "^pacemakerd", signal)
    cluster.wait(lambda: not cluster.lab.pids_of(node, "^pacemakerd"), f"the end of {node}'s Pacemaker")
    cluster.start_pacemaker(node)

    def all_online() -> bool:
        tree = cluster.lab.crm_mon(node)  # in maintenance the fence device may stay stopped
        states = tree.findall("nodes/node") if tree is not None else []
        return bool(states) and all(s.get("online") == "true" and s.get("pending") == "false" for s in states)

    cluster.wait(all_online, "every node online, as the restarted one sees it")


@only_long
def test_pacemaker_is_restarted_on_every_node(settled: Cluster) -> None:
    """As for an update in maintenance mode. Pacemaker forgets the scores, and its probe makes food set them again."""
    before = undisturbed(settled)
    with settled.load() as load:
        with settled.with_property("maintenance-mode", "true"):
            for node in settled.lab.nodes:
                restart_pacemaker(settled, node, "TERM")
                settled.wait(partial(settled.score, node), f"the score of {node}")
        time.sleep(QUIET_S)
        settled.settle()
        assert undisturbed(settled) == before
    assert_sane(settled)
    assert not settled.failures()
    assert_clean(load)


@only_long
def test_pacemakerd_is_killed_and_started_again(settled: Cluster) -> None:
    """Pacemaker's other daemons survive it, and the new one takes them over."""
    before, primary = undisturbed(settled), settled.primary()
    with settled.load() as load:
        restart_pacemaker(settled, primary, "KILL")
        time.sleep(QUIET_S)
        settled.settle()
        assert undisturbed(settled) == before
    assert_clean(load)


@only_long
def test_all_of_pacemaker_is_killed(settled: Cluster) -> None:
    """The other nodes fence it. Until then, its primary runs without a cluster manager."""
    # Now and then the others send that node an action before they fence it. They then wait for the action's timeout
    # and for cluster-delay, which is 60 s by default.
    old = settled.primary()
    with settled.with_property("cluster-delay", "10s"), settled.load() as load:
        settled.lab.signal(old, PACEMAKER, "KILL")
        settled.wait(lambda: not settled.lab.on(old), f"the fencing of {old}")
        settled.wait_primary_not(old)
        settled.boot(old)
        settled.settle()
    assert_clean(load)


# --- Bans and thresholds ---


def failcount(cluster: Cluster, node: str) -> int:
    argv = ["crm_failcount", "--query", "-r", RESOURCE, "-N", node]
    text = cluster.lab.run(cluster.on()[0], argv).stdout.rpartition("value=")[2].strip()
    return 1_000_000 if text == "INFINITY" else int(text)


@only_long
def test_a_failure_counts_and_is_forgotten(settled: Cluster) -> None:
    """With migration-threshold=5 one death bans no node, and failure-timeout forgets it."""
    with (
        settled.with_meta("migration-threshold", "5"),
        settled.with_meta("failure-timeout", f"{FAILURE_TIMEOUT_S}s"),
        settled.load() as load,
    ):
        for victim in (settled.backups()[0], settled.primary()):
            settled.wait_restarted(victim, settled.kill(victim))
            settled.settle()
            assert failcount(settled, victim) < 5
        kept = undisturbed(settled)
        settled.wait(lambda: not any(failcount(settled, node) for node in settled.hosts), "the failures forgotten")
        settled.settle()
        assert undisturbed(settled) == kept
    assert_clean(load)


@only_release
def test_too_many_failures_ban_until_they_are_forgotten(settled: Cluster) -> None:
    """The banned instance stays stopped while the others work, and comes back by itself."""
    victim = settled.backups()[0]
    with (
        settled.with_meta("migration-threshold", "5"),
        settled.with_meta("failure-timeout", "60s"),
        settled.load() as load,
    ):
        while failcount(settled, victim) < 5:
            pid = settled.kill(victim)
            time.sleep(QUIET_S)
            if failcount(settled, victim) < 5:
                settled.wait_restarted(victim, pid)
                settled.settle()
        settled.wait(lambda: not settled.status(victim), "the ban")
        settled.lab.wait(lambda: settled.status(victim), 150, "its return")
        settled.settle()
    assert_clean(load)
