"""Tests for the promotion history: each barrier tells every node who took over from whom, and why."""

from __future__ import annotations

import pytest
from simulator.scripted import ScriptedSimulation
from unit.core.clusters import bootstrapped, paired

from food.conditions.timeline import Event, EventKind
from food.core.raft.messages import Entry, Epoch, Kind
from food.core.raft.promotions import ROWS_MAX, Promotion, pack_event, pack_promotion, stored_history, with_row_from

WALL_MS = 1_700_000_000_000
PAUSE = Event(1, "n1", "", "", WALL_MS, -1, number=1, revision=1, kind=EventKind.PAUSE, pause_ms=1_200)


def promote(sim: ScriptedSimulation, name: str) -> None:
    sim.replica(name).primary_tracker.wall_clock_offset_ms = WALL_MS - sim.now
    sim.replica(name).leadership.promote(sim.now, sim.now + 5_000)
    sim.run(600)
    assert sim.role(name) == "primary"


def last(sim: ScriptedSimulation) -> Event:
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
    assert answer.value == [list(last(sim)[:6])]


def test_a_row_within_an_epoch_reaches_all_nodes_and_is_no_promotion() -> None:
    sim = bootstrapped(3)
    sim.replica("n1").primary.append_no_op(pack_event(PAUSE))
    sim.run(300)
    assert last(sim) == PAUSE
    assert sim.replica("n3").local.query("history", []).value == []
    assert sim.replica("n3").local.query("history", ["all"]).value == [list(PAUSE)]


def barrier(number: int, data: bytes) -> Entry:
    return Entry(number, Epoch(number, "a"), Kind.BARRIER, data)


def test_the_last_ones_are_kept() -> None:
    promotions: tuple[Event, ...] = ()
    for number in range(1, ROWS_MAX + 3):
        promotions = with_row_from(promotions, barrier(number, pack_promotion(Promotion(0, "n1", "", "", 1, -1))))
    assert [promotion.epoch for promotion in promotions] == list(range(3, ROWS_MAX + 3))


def test_a_log_that_is_applied_again_adds_nothing() -> None:
    entry = barrier(7, pack_promotion(Promotion(0, "n1", "n2", "fenced", 1, 2)))
    once = with_row_from((), entry)
    assert once == (Event(7, "n1", "n2", "fenced", 1, 2),)
    assert with_row_from(once, entry) == once


def test_pauses_displace_no_promotion() -> None:
    history = with_row_from((), barrier(1, pack_promotion(Promotion(0, "n1", "", "", 1, -1))))
    for number in range(1, ROWS_MAX + 3):
        history = with_row_from(history, barrier(1, pack_event(PAUSE._replace(number=number))))
    assert [row.number for row in history] == [0, *range(3, ROWS_MAX + 3)]


def test_only_a_later_revision_replaces_a_row() -> None:
    entry = barrier(7, pack_promotion(Promotion(0, "n1", "n2", "stopped", 1, 2)))
    history = with_row_from((), entry)
    assert stored_history(history) == ((7, "n1", "n2", "stopped", 1, 2),)
    revised = history[0]._replace(revision=1, cause="crashed")
    history = with_row_from(history, barrier(7, pack_event(revised)))
    assert stored_history(with_row_from(history, entry)) == (revised,)


INVALID_ROWS = [pack_event(PAUSE._replace(kind="other")), pack_event(PAUSE._replace(revision=0))]


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x01", b"\x95\x01\x01\x01\x01\x01", *INVALID_ROWS])
def test_unreadable_barrier_data_is_skipped(data: bytes) -> None:
    assert with_row_from((), barrier(7, data)) == ()


def test_a_goodbye_tells_a_stop_from_a_crash() -> None:
    sim = bootstrapped(3)
    members = [sim.replica(name).local.member for name in ("n2", "n3")]
    sim.node("n2").stop()
    sim.node("n3").crash()
    sim.flow()
    assert [*map(sim.replica("n1").silence.has_said_goodbye, members)] == [True, False]
