"""Tests for the wait for a successor, in which a primary keeps serving briefly before its demotion."""

from __future__ import annotations

import pytest
from simulator.scripted import ScriptedSimulation, bootstrapped, paired
from support.long import size
from support.marks import plain_cases

from food.conditions.catalog import Code
from food.core.raft.membership import RESPONSIVE_MS
from food.core.raft.peers import POLL_INTERVAL_MS
from food.daemon.control.successor_wait import FIRST_REPLY_MS, PAIRING_ROUNDS, SuccessorWait

STEP_MS = 50


def demote_waits_ms(sim: ScriptedSimulation, limit_ms: int = 15_000) -> int:
    wait, began_ms = SuccessorWait(sim.node("n1").running, sim.node("n1").now), sim.now
    while wait.awaited_node(sim.node("n1").now) and sim.now - began_ms < limit_ms:
        sim.run(STEP_MS)
    return sim.now - began_ms


def alone() -> ScriptedSimulation:
    sim = paired()
    sim.power_off("n2", "n1", "stopped")
    sim.propose("n1", b"alone")
    sim.run(RESPONSIVE_MS + 500, "n1")
    return sim


@plain_cases(1)
@pytest.mark.parametrize("shown", [True, False])
@pytest.mark.parametrize("after_ms", range(0, 800, size(300, 100, 50)))
def test_returning_node_can_continue_whenever_the_demote_comes(after_ms: int, shown: bool) -> None:
    sim = alone()
    sim.node("n2").start()
    if shown:
        sim.show_running("n1", "n2")
    sim.run(after_ms)
    assert demote_waits_ms(sim) < 15_000
    sim.demote("n1")
    sim.show_running("n2", "n1")
    sim.power_off("n1", "n2", "stopped")
    sim.promote("n2", "n2")
    sim.run(1_000, "n2")
    assert sim.role("n2") == "primary" and b"alone" in sim.values("n2")


def test_a_cluster_that_is_ready_does_not_wait() -> None:
    for sim in (paired(), bootstrapped(1), bootstrapped(3)):
        sim.run(1_000)
        assert demote_waits_ms(sim) == 0


def test_a_node_that_does_not_answer_is_waited_for_only_if_it_may_just_have_started() -> None:
    assert demote_waits_ms(alone()) == FIRST_REPLY_MS
    sim = paired()
    sim.node("n2").crash()
    sim.run(RESPONSIVE_MS + 500)
    assert demote_waits_ms(sim) == 0


def test_permanent_blocker_delays_the_demote_only_for_the_pairing_time() -> None:
    sim = paired()
    sim.node("n2").health.promotion_blocker = Code.BLOCKED_NEVER_LEADS(node="n2")
    sim.run(1_000)
    assert 0 < demote_waits_ms(sim) <= PAIRING_ROUNDS * POLL_INTERVAL_MS + STEP_MS
