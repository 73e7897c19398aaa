"""Tests that the core's buffers fit the memory budget, and that a snapshot needs no memory for two states."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from typing import Any

import pytest
from simulator.limits import bounded
from simulator.scripted import ScriptedSimulation
from unit.core.clusters import bootstrapped

from food.core.environment import SizeBounds
from food.core.memory_budget import MIB, MemoryBudget
from food.core.raft import replica_state, snapshot
from food.core.raft.messages import Chunk, Fetch, FetchChunk
from food.core.state import sharded_rows
from food.core.state.machine import State

KEYS = 12


@pytest.fixture(autouse=True)
def small() -> Iterator[None]:
    with bounded(
        {(SizeBounds, "kept_entries"): 2, (replica_state, "FLUSH_MS"): 50, (snapshot, "CHUNK_BYTES_MAX"): 250}
    ):
        yield


def write(sim: ScriptedSimulation, value: bytes, *among: str) -> None:
    for number in range(KEYS):
        sim.send("n1", "put", b"%02d" % number, value)
    sim.run(300, *among)


def behind() -> ScriptedSimulation:
    """Return a cluster in which n3 has outdated keys and needs a snapshot."""
    sim = bootstrapped(3, 3)
    sim.send("n1", "grant", 7, 60_000)
    sim.send("n1", "txn", [], [["put", b"-leased", b"", 7]], [])
    write(sim, b"old")
    write(sim, b"new", "n1", "n2")
    assert sim.replica("n1").local.log.base.index > sim.node("n3").disk.last.index
    return sim


def is_level(sim: ScriptedSimulation, name: str = "n3") -> bool:
    ours, theirs = (sim.replica(one).local.state for one in (name, "n2"))
    return (ours.rows, ours.metadata, ours.leases, [*ours.keys]) == (
        theirs.rows,
        theirs.metadata,
        theirs.leases,
        [*theirs.keys],
    )


def logged(sim: ScriptedSimulation, words: str) -> int:
    return sum(words in line for line in sim.log)


def until_last_piece(sim: ScriptedSimulation, source: str = "n1", *among: str) -> None:
    while True:
        sim.flow_until(source, "n3", Chunk, *among)
        in_flight = sim.intercept(source, "n3", Chunk)
        if in_flight.message.final:
            sim.node("n3").take((in_flight.sender, in_flight.message))
            return
        sim.deliver_late(in_flight)


# --- Snapshots ---


@pytest.mark.parametrize("quota", [1, 6_000, MIB])
def test_a_snapshot_frees_the_former_state_even_under_an_export(quota: int) -> None:
    sim = behind()
    sim.set_budget("n3", default_quota=quota)
    own = sim.replica("n3").local
    name, *_ = own.query("export", []).value
    former = weakref.ref(own.state), weakref.ref(own.state.keys)
    gc.disable()  # as in the daemon, for what is old
    try:
        sim.run(500)
        assert [one() for one in former] == [None, None]
    finally:
        gc.enable()
    assert is_level(sim) and logged(sim, "does not fit") == (quota < MIB)
    assert own.query("export", [name, 1]).status == "refused"
    write(sim, b"later")
    assert is_level(sim) and logged(sim, "installed a snapshot") == 1


@pytest.mark.parametrize("excess", ["bytes", "keys"])
def test_the_snapshot_is_read_only_after_the_old_rows_are_gone(excess: str, monkeypatch: pytest.MonkeyPatch) -> None:
    sim, seen = behind(), list[Any]()
    node = sim.node("n3")
    if excess == "bytes":
        sim.set_budget("n3", default_quota=1)
    else:
        monkeypatch.setattr(sharded_rows, "PLAIN_KEYS_MAX", KEYS)
    rows = node.running.local.state.rows

    def load_state(reminders: Any) -> State:
        seen.append((len(rows), node.disk.applied, [(name, type(message)) for name, message in reminders]))
        return node.disk.state()

    monkeypatch.setattr(node, "load_state", load_state)
    sim.run(500)
    assert seen == [(0, node.running.local.commit, [("n1", Fetch)])]


def test_read_that_arrives_with_the_last_chunk_sees_a_complete_state() -> None:
    sim = behind()
    sim.set_budget("n3", default_quota=1)
    sim.tick()
    sim.tick()
    until_last_piece(sim)
    replica = sim.replica("n3")
    sender, chunk = sim.node("n3").inbox.pop()
    replica.step(sender, chunk, sim.now)
    replica.read_stale("asked", "get", [b"00"])
    sim.run_iteration("n3")
    assert dict(sim.replies)["asked"].value[0] == b"old" and is_level(sim)


@pytest.mark.parametrize(("point", "value"), [("save", b"old"), ("saved", b"new")])
def test_a_crash_around_the_installation_leaves_one_of_the_two_states(point: str, value: bytes) -> None:
    sim = behind()
    node = sim.node("n3")
    sim.set_budget("n3", default_quota=1)
    sim.tick()
    sim.tick()
    until_last_piece(sim)
    node.armed = point
    node.run_iteration()
    assert not node.up
    sim.start("n3")
    assert {row.value for key, row in node.running.local.state.rows.items() if key != b"-leased"} == {value}
    sim.run(2_000)
    assert is_level(sim)


def test_snapshot_that_is_only_staged_is_still_verified() -> None:
    sim = behind()
    sim.set_budget("n3", default_quota=1)
    sim.tick()
    sim.tick()
    sim.flow_until("n3", "n1", FetchChunk)
    sim.flow_until("n1", "n3", Chunk)
    while b"new" not in (in_flight := sim.intercept("n1", "n3", Chunk)).message.data:
        sim.deliver_late(in_flight)
        sim.flow_until("n1", "n3", Chunk)
    in_flight.message = in_flight.message._replace(data=in_flight.message.data.replace(b"new", b"bad", 1))
    sim.deliver_late(in_flight)
    sim.run(1_000)
    assert logged(sim, "state hash") == 1 and is_level(sim)


def test_a_candidate_leads_with_a_snapshot_from_its_disk() -> None:
    sim = behind()
    sim.set_budget("n3", default_quota=1)
    sim.node("n1").crash()
    sim.promote("n3", "n2", "n3")
    sim.run(500, "n2", "n3")
    assert sim.role("n3") == "primary" and is_level(sim) and logged(sim, "staging it on disk")


# --- Views ---


def test_exports_that_retain_too_much_are_aborted_largest_first() -> None:
    sim = bootstrapped(1, 3)
    write(sim, bytes(1_000))
    sim.set_budget("n1", views=10_000)
    own = sim.replica("n1").local
    whole, part = (own.query("export", keys).value[0] for keys in ([], [b"00", b"03"]))
    write(sim, b"changed")
    refused = own.query("export", [whole, 1])
    assert refused.status == "refused" and "memory" in refused.value["text"]
    assert [value for _, value, _ in own.query("export", [part, 1]).value] == [bytes(1_000)] * 3
    assert not own.state.views and logged(sim, "aborted an export") == 1


def test_a_snapshot_that_keeps_too_much_begins_again() -> None:
    sim = behind()
    sim.set_budget("n1", views=1_000)
    sim.tick()
    sim.tick()
    sim.flow_until("n3", "n1", FetchChunk)
    write(sim, b"newer", "n1", "n2")
    assert logged(sim, "aborted a snapshot") == 1
    sim.run(1_000)
    assert is_level(sim) and logged(sim, "receiving a snapshot") == 2


# --- The log, and the replies of one iteration ---


def test_a_small_node_keeps_a_small_log_and_takes_no_entries_beyond_it() -> None:
    sim = bootstrapped(3, 3)
    sim.set_budget("n1", kept_log=1_500, reader_log=2_000, log=20_000)
    log = sim.replica("n1").local.log
    with bounded({(SizeBounds, "kept_entries"): 1_000}):
        write(sim, bytes(1_000))
        assert 0 < log.size <= 1_500
        asked = [sim.send("n1", "put", b"k", bytes(1_000)) for _ in range(30)]  # nobody acknowledges
    assert sim.result(asked[-1]).status == "busy" and log.size < 22_000


def test_large_replies_are_spread_over_several_iterations() -> None:
    sim = bootstrapped(1, 3)
    node = sim.node("n1")
    sim.set_budget("n1", replies=4 * 2_500)
    replica, state = node.running, node.running.local.state
    cluster = replica.local.log.members.cluster
    for number in range(9):
        replica.watch(("waits", number), [cluster, b"k", b"l%d" % number, state.revision], sim.now)
    node.run_iteration()
    sim.send("n1", "put", b"k", bytes(1_000))
    for number in range(9):
        replica.watch(("late", number), [cluster, b"k", b"m%d" % number, state.revision - 1], sim.now)
        replica.read(("read", number), "get", [b"k"], sim.now)
    turns = []
    while not turns or replica.local.iteration.budget_exhausted or replica.watches.budget_exhausted:
        before = len(sim.replies)
        node.run_iteration()
        turns.append(len(sim.replies) - before)
    answers = [result for request, result in sim.replies if type(request) is tuple]
    assert max(turns) <= 6 and len(answers) == 27
    assert all(result.status == 0 and repr(bytes(1_000)) in repr(result.value) for result in answers)


def test_history_and_log_budgets_shrink_for_an_oversized_state() -> None:
    budget = MemoryBudget.of(400 * MIB)
    assert budget.for_state_size(budget.default_quota) == budget
    some, much = (budget.for_state_size(budget.default_quota + mib * MIB) for mib in (10, 100))
    assert budget.history + budget.kept_log - some.history - some.kept_log == pytest.approx(11 * MIB, abs=2)
    assert much.history == much.kept_log == MIB and much.log - much.reader_log == budget.log - budget.reader_log
