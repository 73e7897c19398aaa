"""Tests for the handover, in which a primary keeps serving briefly before its demotion."""

from __future__ import annotations

import pytest
from simulator.scripted import ScriptedSimulation, bootstrapped, paired

from food.conditions.catalog import Code
from food.core.membership import RESPONSIVE_MS
from food.core.peers import POLL_INTERVAL_MS
from food.daemon.handover import FIRST_REPLY_MS, PAIRING_ROUNDS, Handover

STEP_MS = 50


def demote_waits_ms(stage: ScriptedSimulation, limit_ms: int = 15_000) -> int:
    hand_over, began_ms = Handover(stage.node("n1").running, stage.node("n1").now), stage.now
    while hand_over.awaited_node(stage.node("n1").now) and stage.now - began_ms < limit_ms:
        stage.run(STEP_MS)
    return stage.now - began_ms


def alone() -> ScriptedSimulation:
    stage = paired()
    stage.power_off("n2", "n1", "stopped")
    stage.propose("n1", b"alone")
    stage.run(RESPONSIVE_MS + 500, "n1")
    return stage


@pytest.mark.parametrize("shown", [True, False])
@pytest.mark.parametrize("after_ms", range(0, 800, 100))
def test_returning_node_can_take_over_whenever_the_demote_comes(after_ms: int, shown: bool) -> None:
    stage = alone()
    stage.node("n2").start()
    if shown:
        stage.show("n1", "n2")
    stage.run(after_ms)
    assert demote_waits_ms(stage) < 15_000
    stage.demote("n1")
    stage.show("n2", "n1")
    stage.power_off("n1", "n2", "stopped")
    stage.promote("n2", "n2")
    stage.run(1_000, "n2")
    assert stage.role("n2") == "primary" and b"alone" in stage.values("n2")


def test_a_cluster_that_is_ready_does_not_wait() -> None:
    for stage in (paired(), bootstrapped(1), bootstrapped(3)):
        stage.run(1_000)
        assert demote_waits_ms(stage) == 0


def test_a_node_that_does_not_answer_is_waited_for_only_if_it_may_just_have_started() -> None:
    assert demote_waits_ms(alone()) == FIRST_REPLY_MS
    stage = paired()
    stage.node("n2").crash()
    stage.run(RESPONSIVE_MS + 500)
    assert demote_waits_ms(stage) == 0


def test_permanent_blocker_delays_the_demote_only_for_the_pairing_time() -> None:
    stage = paired()
    stage.node("n2").change_environment(promotion_blocker=Code.BLOCKED_NEVER_LEADS(node="n2"))
    stage.run(1_000)
    assert 0 < demote_waits_ms(stage) <= PAIRING_ROUNDS * POLL_INTERVAL_MS + STEP_MS
