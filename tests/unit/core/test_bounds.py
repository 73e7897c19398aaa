"""Tests that the core's buffers fit the memory budget, and that a snapshot needs no memory for two states."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from typing import Any

import pytest
from simulator.limits import bounded
from simulator.node import Node
from simulator.scripted import ScriptedSimulation, bootstrapped

from food.core import replica_state, snapshot
from food.core.memory_budget import LARGE, MIB, MemoryBudget
from food.core.messages import Chunk, Fetch, FetchChunk
from food.core.state.machine import State

KEYS = 12


@pytest.fixture(autouse=True)
def small() -> Iterator[None]:
    with bounded(
        {(replica_state, "KEEP_ENTRIES"): 2, (replica_state, "FLUSH_MS"): 50, (snapshot, "CHUNK_BYTES_MAX"): 250}
    ):
        yield


def give(node: Node, **budget: int) -> None:
    node.budget = node.running.local.budget = LARGE._replace(**budget)


def write(stage: ScriptedSimulation, value: bytes, *among: str) -> None:
    for number in range(KEYS):
        stage.send("n1", "put", b"%02d" % number, value)
    stage.run(300, *among)


def behind() -> ScriptedSimulation:
    """Return a cluster in which n3 has outdated keys and needs a snapshot."""
    stage = bootstrapped(3, 3)
    stage.send("n1", "grant", 7, 60_000)
    stage.send("n1", "txn", [], [["put", b"-leased", b"", 7]], [])
    write(stage, b"old")
    write(stage, b"new", "n1", "n2")
    assert stage.node("n1").running.local.log.base.index > stage.node("n3").disk.last.index
    return stage


def is_level(stage: ScriptedSimulation, name: str = "n3") -> bool:
    ours, theirs = (stage.node(one).running.local.state for one in (name, "n2"))
    return (ours.rows, ours.numbers, ours.leases, [*ours.keys]) == (
        theirs.rows,
        theirs.numbers,
        theirs.leases,
        [*theirs.keys],
    )


def logged(stage: ScriptedSimulation, words: str) -> int:
    return sum(words in line for line in stage.log)


def until_last_piece(stage: ScriptedSimulation, source: str = "n1", *among: str) -> None:
    while True:
        stage.flow_until(source, "n3", Chunk, *among)
        wired = stage.intercept(source, "n3", Chunk)
        if wired.message.final:
            stage.node("n3").take((wired.sender, wired.message))
            return
        stage.deliver_late(wired)


# --- Snapshots ---


@pytest.mark.parametrize("quota", [1, 6_000, MIB])
def test_a_snapshot_frees_the_former_state_even_under_an_export(quota: int) -> None:
    stage = behind()
    give(stage.node("n3"), default_quota=quota)
    own = stage.node("n3").running.local
    name, *_ = own.query("export", []).value
    former = weakref.ref(own.state), weakref.ref(own.state.keys)
    gc.disable()  # as in the daemon, for what is old
    try:
        stage.run(500)
        assert [one() for one in former] == [None, None]
    finally:
        gc.enable()
    assert is_level(stage) and logged(stage, "does not fit beside the old keys") == (quota < MIB)
    assert own.query("export", [name, 1]).status == "refused"
    write(stage, b"later")
    assert is_level(stage) and logged(stage, "installed a snapshot") == 1


def test_the_snapshot_is_read_only_after_the_old_rows_are_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    stage, seen = behind(), list[Any]()
    node = stage.node("n3")
    give(node, default_quota=1)
    rows = node.running.local.state.rows

    def load_state(reminders: Any) -> State:
        seen.append((len(rows), node.disk.applied, [(name, type(message)) for name, message in reminders]))
        return node.disk.state()

    monkeypatch.setattr(node, "load_state", load_state)
    stage.run(500)
    assert seen == [(0, node.running.local.commit, [("n1", Fetch)])]


def test_read_that_arrives_with_the_last_chunk_sees_a_complete_state() -> None:
    stage = behind()
    give(stage.node("n3"), default_quota=1)
    stage.tick()
    stage.tick()
    until_last_piece(stage)
    replica = stage.node("n3").running
    sender, chunk = stage.node("n3").inbox.pop()
    replica.step(sender, chunk, stage.now)
    replica.read_stale("asked", "get", [b"00"])
    stage.run_iteration("n3")
    assert dict(stage.answers)["asked"].value[0] == b"old" and is_level(stage)


@pytest.mark.parametrize(("point", "value"), [("save", b"old"), ("saved", b"new")])
def test_a_crash_around_the_installation_leaves_one_of_the_two_states(point: str, value: bytes) -> None:
    stage = behind()
    node = stage.node("n3")
    give(node, default_quota=1)
    stage.tick()
    stage.tick()
    until_last_piece(stage)
    node.armed = point
    node.run_iteration()
    assert not node.up
    stage.start("n3")
    assert {row.value for key, row in node.running.local.state.rows.items() if key != b"-leased"} == {value}
    stage.run(2_000)
    assert is_level(stage)


def test_snapshot_that_is_only_staged_is_still_verified() -> None:
    stage = behind()
    node = stage.node("n3")
    give(node, default_quota=1)
    stage.tick()
    stage.tick()
    stage.flow_until("n3", "n1", FetchChunk)
    stage.flow_until("n1", "n3", Chunk)
    while b"new" not in (wired := stage.intercept("n1", "n3", Chunk)).message.data:
        stage.deliver_late(wired)
        stage.flow_until("n1", "n3", Chunk)
    wired.message = wired.message._replace(data=wired.message.data.replace(b"new", b"bad", 1))
    stage.deliver_late(wired)
    stage.run(1_000)
    assert logged(stage, "rejected, retrying: state hash") == 1 and is_level(stage)


def test_a_candidate_leads_with_a_snapshot_from_its_disk() -> None:
    stage = behind()
    give(stage.node("n3"), default_quota=1)
    stage.node("n1").crash()
    stage.promote("n3", "n2", "n3")
    stage.run(500, "n2", "n3")
    assert stage.role("n3") == "primary" and is_level(stage) and logged(stage, "read from the disk")


# --- Views ---


def test_exports_that_retain_too_much_are_aborted_largest_first() -> None:
    stage = bootstrapped(1, 3)
    write(stage, bytes(1_000))
    give(stage.node("n1"), views=10_000)
    own = stage.node("n1").running.local
    whole, part = (own.query("export", keys).value[0] for keys in ([], [b"00", b"03"]))
    write(stage, b"changed")
    refused = own.query("export", [whole, 1])
    assert refused.status == "refused" and "lacks memory: begin again" in refused.value["text"]
    assert [value for _, value, _ in own.query("export", [part, 1]).value] == [bytes(1_000)] * 3
    assert not own.state.views and logged(stage, "aborted an export") == 1


def test_a_snapshot_that_keeps_too_much_begins_again() -> None:
    stage = behind()
    give(stage.node("n1"), views=1_000)
    stage.tick()
    stage.tick()
    stage.flow_until("n3", "n1", FetchChunk)
    write(stage, b"newer", "n1", "n2")
    assert logged(stage, "aborted a snapshot") == 1
    stage.run(1_000)
    assert is_level(stage) and logged(stage, "receiving a snapshot") == 2


# --- The log, and the replies of one iteration ---


def test_a_small_node_keeps_a_small_log_and_takes_no_entries_beyond_it() -> None:
    stage = bootstrapped(3, 3)
    give(stage.node("n1"), kept_log=1_500, reader_log=2_000, log=20_000)
    log = stage.node("n1").running.local.log
    with bounded({(replica_state, "KEEP_ENTRIES"): 1_000}):
        write(stage, bytes(1_000))
        assert 0 < log.size <= 1_500
        asked = [stage.send("n1", "put", b"k", bytes(1_000)) for _ in range(30)]  # nobody acknowledges
    assert stage.result(asked[-1]).status == "busy" and log.size < 22_000


def test_large_replies_are_spread_over_several_iterations() -> None:
    stage = bootstrapped(1, 3)
    node = stage.node("n1")
    give(node, replies=4 * 2_500)
    replica, state = node.running, node.running.local.state
    cluster = replica.local.log.members.cluster
    for number in range(9):
        replica.watch(("waits", number), [cluster, b"k", b"l%d" % number, state.revision], stage.now)
    node.run_iteration()
    stage.send("n1", "put", b"k", bytes(1_000))
    for number in range(9):
        replica.watch(("late", number), [cluster, b"k", None, state.revision - 1], stage.now)
        replica.read(("read", number), "get", [b"k"], stage.now)
    turns = []
    while not turns or replica.local.iteration.budget_exhausted or replica.watches.budget_exhausted:
        before = len(stage.answers)
        node.run_iteration()
        turns.append(len(stage.answers) - before)
    answers = [result for request, result in stage.answers if type(request) is tuple]
    assert max(turns) <= 6 and len(answers) == 27
    assert all(result.status == 0 and repr(bytes(1_000)) in repr(result.value) for result in answers)


def test_history_and_log_budgets_shrink_for_an_oversized_state() -> None:
    budget = MemoryBudget.of(400 * MIB)
    assert budget.for_state_size(budget.default_quota) == budget
    some, much = (budget.for_state_size(budget.default_quota + mib * MIB) for mib in (10, 100))
    assert budget.history + budget.kept_log - some.history - some.kept_log == pytest.approx(11 * MIB, abs=2)
    assert much.history == much.kept_log == MIB and much.log - much.reader_log == budget.log - budget.reader_log
