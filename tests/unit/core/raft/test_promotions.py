"""Tests for the promotion history: each barrier tells every node who took over from whom, and why."""

from __future__ import annotations

import pytest
from simulator.scripted import ScriptedSimulation
from unit.core.clusters import bootstrapped, paired

from food.core.raft.messages import Entry, Epoch, Kind
from food.core.raft.promotions import PROMOTIONS_MAX, Promotion, pack_promotion, with_promotion_from

WALL_MS = 1_700_000_000_000


def promote(sim: ScriptedSimulation, name: str) -> None:
    sim.replica(name).primary_tracker.wall_clock_offset_ms = WALL_MS - sim.now
    sim.replica(name).leadership.promote(sim.now, sim.now + 5_000)
    sim.run(600)
    assert sim.role(name) == "primary"


def last(sim: ScriptedSimulation) -> Promotion:
    """Return the latest promotion, and assert that all running nodes have the same history."""
    found = {node.running.local.promotion_history for node in sim.nodes if node.up}
    assert len(found) == 1
    return found.pop()[-1]


def test_role_move_is_recorded() -> None:
    sim = bootstrapped(3)
    sim.replica("n1").leadership.demote(sim.now, 100)
    sim.run(150)
    promote(sim, "n2")
    found = last(sim)
    assert found[1:4] == ("n2", "n1", "demoted")
    assert 50 <= found.unserved_ms <= 400
    assert WALL_MS <= found.at_ms <= WALL_MS + 100


@pytest.mark.parametrize(
    ("end", "after_ms", "successor", "why"),
    [
        (lambda sim: sim.node("n1").crash(), 100, "n3", "no answer"),
        (lambda sim: (sim.node("n1").crash(), sim.node("n1").start()), 600, "n2", "started again"),
        (lambda sim: sim.replica("n1").leadership.demote(sim.now, 100), 150, "n1", "promoted again"),
    ],
)
def test_the_end_of_the_former_primary_is_recorded(end, after_ms: int, successor: str, why: str) -> None:
    sim = bootstrapped(3)
    end(sim)
    sim.run(after_ms)
    promote(sim, successor)
    assert last(sim)[1:4] == (successor, "n1", why)


def test_all_nodes_lost_their_power() -> None:
    sim = bootstrapped(3)
    for node in sim.nodes:
        node.crash()
    for node in sim.nodes:
        node.start()
    sim.run(600)
    promote(sim, "n2")
    found = last(sim)
    assert (found.former, found.why, found.unserved_ms) == ("", "", -1)


def test_one_of_two_members_continues_alone() -> None:
    sim = paired()
    sim.power_off("n1", "n2")
    promote(sim, "n2")
    assert sim.replica("n2").local.promotion_history[-1][1:4] == ("n2", "n1", "fenced")


def test_any_node_serves_the_history() -> None:
    sim = bootstrapped(3)
    sim.replica("n1").leadership.demote(sim.now, 100)
    sim.run(150)
    promote(sim, "n2")
    sim.replica("n3").read_stale("the question", "history", [])
    sim.run_iteration("n3")
    answer = next(result for request, result in sim.replies if request == "the question")
    assert answer.value == [list(last(sim))]


def barrier(number: int, data: bytes) -> Entry:
    return Entry(number, Epoch(number, "a"), Kind.BARRIER, data)


def test_the_last_ones_are_kept() -> None:
    promotions: tuple[Promotion, ...] = ()
    for number in range(1, PROMOTIONS_MAX + 3):
        promotions = with_promotion_from(promotions, barrier(number, pack_promotion(Promotion(0, "n1", "", "", 1, -1))))
    assert [promotion.epoch for promotion in promotions] == list(range(3, PROMOTIONS_MAX + 3))


def test_a_log_that_is_applied_again_adds_nothing() -> None:
    entry = barrier(7, pack_promotion(Promotion(0, "n1", "n2", "fenced", 1, 2)))
    once = with_promotion_from((), entry)
    assert once == (Promotion(7, "n1", "n2", "fenced", 1, 2),)
    assert with_promotion_from(once, entry) == once


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x01", b"\x95\x01\x01\x01\x01\x01"])
def test_unreadable_barrier_data_is_skipped(data: bytes) -> None:
    assert with_promotion_from((), barrier(7, data)) == ()
