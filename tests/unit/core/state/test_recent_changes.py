"""Tests for recent revisions: what can still be read and watched, and the errors when it cannot."""

from __future__ import annotations

from random import Random

import pytest
from support.columns import to_columns
from support.commands import Machine
from support.long import size
from support.marks import plain_cases

from food.core.state import historical_reads, recent_changes
from food.core.state.change_block import CHANGE_BYTES
from food.core.state.recent_changes import RecentChanges, SavedHistory


@pytest.fixture
def machine() -> Machine:
    """Return a state machine whose key k has the values 1 to 4 at revisions 2 to 5."""
    machine = Machine()
    for number in range(1, 5):
        machine("put", b"k", b"%d" % number)
    return machine


def value_at(machine: Machine, revision: int) -> object:
    status, value = machine.state.query("rows", [b"k", None, 9, False, revision])
    return [row[1] for row in value[0]] if status == 0 else (status, value.get("revision"))


def test_an_older_revision_can_be_read(machine: Machine) -> None:
    assert [value_at(machine, revision) for revision in (1, 2, 4, 0)] == [[], [b"1"], [b"3"], [b"4"]]


def test_future_revision_cannot_be_read(machine: Machine) -> None:
    assert value_at(machine, 6) == ("future", None)


def test_compaction_drops_only_revisions_below_the_given_one(machine: Machine) -> None:
    assert machine("compact", 3).value == 5
    assert value_at(machine, 2) == ("compacted", 3) and value_at(machine, 3) == [b"2"]
    assert (machine("compact", 3).status, machine("compact", 6).status) == ("compacted", "future")


def test_the_history_is_bounded_by_its_size(machine: Machine) -> None:
    machine.state.recent.resize(3 * (CHANGE_BYTES + 50))
    for number in range(5, 12):
        machine("put", b"%d" % number, b"%d" % number)
        machine.state.recent.tick()
        assert machine.state.recent.size <= machine.state.recent.bytes_max
    newest = machine.state.revision
    assert value_at(machine, newest - 4) == ("compacted", newest - 3) and value_at(machine, newest - 3) == [b"4"]


def test_a_compaction_frees_the_memory_a_few_blocks_at_a_time(machine: Machine) -> None:
    recent = machine.state.recent
    recent._block_bytes = 1
    for _ in range(20):
        machine("put", b"k", b"v")
    machine("compact", machine.state.revision)
    recent.discard_through(recent.compacted_through)  # as after the grace period for running watches
    blocks = []
    for _ in range(4):
        recent.tick()
        blocks.append(len(recent._full_blocks))
    assert blocks == [12, 4, 1, 1]


def test_discarded_changes_cannot_be_listed(machine: Machine) -> None:
    machine.state.recent.discard_through(3)
    with pytest.raises(AssertionError, match="up to 3"):
        machine.state.recent.after(2)


def test_several_queries_show_one_moment(machine: Machine) -> None:
    query = machine.state.query
    assert query("together", [["get", b"k"], ["count", b"", None]]).value == [[b"4", 5], 1]
    assert query("together", [["get", b"k"], ["rows", b"", None, 9, False, 6]]).status == "future"
    assert query("together", [["together"]]).status == "bad_request"


def test_skipped_revision_cannot_be_read(machine: Machine) -> None:
    machine("raise", 100)
    machine("raise", 50)
    assert [value_at(machine, revision) for revision in (5, 6, 98, 99)] == [
        [b"4"], ("compacted", 100), ("compacted", 100), [b"4"]
    ]  # fmt: skip
    refused = machine.state.query("count", [b"", None, 6])
    assert refused.status == "compacted"
    assert refused.value["everywhere"], "or a listing would continue with the keys of a restored cluster"


def test_number_of_recorded_jumps_is_bounded(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_changes, "JUMPS_MAX", 2)
    for revision in (100, 200, 300):
        machine("raise", revision)
    assert len(machine.state.recent.jumps) == 2
    assert [value_at(machine, revision) for revision in (50, 100)] == [("compacted", 99), [b"4"]]


def changed_at_random(machine: Machine, rng: Random, commands: int) -> dict[int, list[list[object]]]:
    """Apply random transactions, and return all rows by revision."""
    keys, states = [b"%02d" % number for number in range(40)], {}
    for number in range(commands):
        first, end = sorted(rng.sample(keys, 2))
        puts = [["put", key, b"%d" % number, 0] for key in rng.sample(keys, rng.randrange(1, 9))]
        machine("txn", [], [["del", first, end]] if rng.random() < 0.2 else puts, [])
        states[machine.state.revision] = [machine.state.rows[key].to_wire(key) for key in machine.state.keys]
    return states


@plain_cases(1)
@pytest.mark.parametrize("seed", range(10))
def test_historical_pages_and_counts_match_past_states(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, machine = Random(seed), Machine()
    machine.state.recent._block_bytes = rng.choice((1, 2_000, 20_000))
    monkeypatch.setattr(historical_reads, "FORMER_ROWS_MAX", rng.choice((1, 50, 20_000)))
    monkeypatch.setattr(historical_reads, "PAGE_KEYS_MIN", rng.choice((1, 500)))
    states = changed_at_random(machine, rng, 60)
    for revision in rng.sample(sorted(states), size(5, 20, 20)):
        start, end = b"%02d" % rng.randrange(20), rng.choice((None, b"%02d" % rng.randrange(40)))
        expected = [row for row in states[revision] if start <= row[0] and (end is None or row[0] < end)]
        assert machine.state.query("count", [start, end, revision]).value == len(expected)
        found, limit = [], rng.choice((1, 3, 100))
        while start is not None:
            rows, following, _ = machine.state.query("rows", [start, end, limit, False, revision]).value
            assert len(rows) <= limit and (following is None or following > start)
            by_column = machine.state.query("columns", [start, end, limit, revision]).value
            assert by_column == (to_columns(rows), following, revision)
            found, start = found + rows, following
        assert found == expected


@pytest.mark.parametrize("query", [["count", b"", None], ["rows", b"", None, 99, True]])
def test_a_long_history_is_sorted_in_ticks(query: list[object], monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine()
    machine.state.recent._block_bytes = 1
    for number in range(20):
        machine("put", b"%d" % number, b"")
    monkeypatch.setattr(recent_changes, "INDEXED_CHANGES_MAX", 3)
    op, *args = query
    assert [machine.state.query(op, [*args, revision]).status for revision in (3, 4)] == ["busy"] * 2
    for _ in range(5):
        machine.state.recent.tick()
    monkeypatch.setattr(recent_changes, "INDEXED_CHANGES_MAX", 0)
    found = machine.state.query(op, [*args, 3]).value
    assert (found if op == "count" else len(found[0])) == 2


def saved_parts(recent: RecentChanges, revision: int, bytes_max: int) -> list[SavedHistory]:
    """Drain the unsaved history in bounded parts, and return them newest first."""
    parts, since = [], recent.since
    while True:
        unsaved = recent.take_unsaved(revision, bytes_max)
        changes = [(at, key, before and bytes(before)) for at, key, _, before in reversed(unsaved.changes)]
        parts.insert(0, SavedHistory(since, changes, unsaved.jumps))
        if unsaved.revision is not None:
            return parts
        since = changes[0][0]


@pytest.mark.parametrize("bytes_max", [20_000, 10**6])
@pytest.mark.parametrize("compacted", [0, 30])
def test_history_is_rebuilt_from_previous_rows(bytes_max: int, compacted: int) -> None:
    machine = Machine()
    state, recent = machine.state, machine.state.recent
    recent._block_bytes = 1_000
    changed_at_random(machine, Random(1), 60)
    machine("raise", 1_000)
    again = RecentChanges(state.revision, bytes_max)
    again.restore(saved_parts(recent, state.revision, 5_000), state.rows, compacted)
    assert again.size <= bytes_max and again.jumps == recent.jumps
    assert again.since == max(0, compacted - 1) if bytes_max > recent.size else again.size > bytes_max * 0.8
    assert [*again.after(again.since)] == [*recent.after(again.since)]
    assert again.take_unsaved(state.revision, 1)[1:] == (True, [], [], state.revision)


def test_the_whole_history_can_be_saved_again() -> None:
    machine = Machine()
    state, recent = machine.state, machine.state.recent
    recent._block_bytes = 1_000
    changed_at_random(machine, Random(1), 60)
    first = saved_parts(recent, state.revision, 5_000)
    recent.mark_unsaved()
    assert saved_parts(recent, state.revision, 5_000) == first
    recent.mark_unsaved()
    assert not recent.take_unsaved(state.revision, 1).follows


@pytest.mark.parametrize("changes", [[(4, b"k", b"")], [(5, b"gone", None)]])
def test_changes_that_do_not_fit_the_state_are_refused(machine: Machine, changes: list[object]) -> None:
    again = RecentChanges(5)
    with pytest.raises(ValueError, match="contradicts"):
        again.restore([SavedHistory(1, changes, [])], machine.state.rows, 0)
    again.restore([], machine.state.rows, 0)
    assert (again.since, again.size, again.take_unsaved(5, 1).follows) == (5, 0, False)


def test_save_reports_a_gap_after_unsaved_changes_were_dropped(machine: Machine) -> None:
    recent = machine.state.recent
    recent.skip_unsaved()
    assert [recent.take_unsaved(5, 1).follows for _ in range(2)] == [False, True]
    recent.resize(CHANGE_BYTES * 16)
    machine("put", b"k", b"saved before it is dropped")
    assert recent.take_unsaved(6, 1).follows
    recent.resize(1)
    recent.tick()
    assert recent.since == 6 and recent.take_unsaved(6, 1).follows
    recent.resize(0)
    machine("put", b"k", b"lost at once")
    assert recent.take_unsaved(7, 1) == (7, False, [], [], 7)
