"""Tests for ReplicaState: each change is made in memory, recorded in the next Save, and keeps the invariants."""

from __future__ import annotations

import dataclasses
from random import Random
from unittest import mock

import msgpack
import pytest
from simulator.node import NO_SPACE
from support.blank import blank_state
from support.commands import put, put_entry
from support.long import SEED

from food.conditions.timeline import Event
from food.core.environment import Environment
from food.core.raft import iteration_budget, replica_state
from food.core.raft.local_metadata import NodeName
from food.core.raft.log import ENTRY_BYTES, Log, pack_members
from food.core.raft.messages import NO_EPOCH, START, Entry, Epoch, Kind, Member, MemberList, Position
from food.core.raft.peers import Peers
from food.core.raft.ready import STAGE_BYTES, STAGE_CHUNKS, Save
from food.core.raft.replica_state import Recovered, ReplicaState
from food.core.raft.snapshot import SnapshotHeader, StagedChunk
from food.core.state.machine import State
from food.core.state.rows import RowDamaged, StateMetadata

ME, OTHER = Member("n1", "a"), Member("n2", "b")
ONE, TWO, THREE = Epoch(1, "a"), Epoch(2, "b"), Epoch(3, "a")
LIST = MemberList(1, "c", (ME, OTHER))
FOUNDING = Entry(1, ONE, Kind.MEMBERS, pack_members(LIST))
PUT_BYTES = ENTRY_BYTES + len(put_entry(10).data)


@pytest.fixture
def local() -> ReplicaState:
    """Return a replica state with a membership and two puts of epoch 1, committed up to index 2."""
    own = blank_state(ME, 3)
    own.promise_epoch(ONE)
    own.append([FOUNDING, put_entry(2), put_entry(3)])
    own.advance(2)
    own.take_ready(0)
    return own


def saved(local: ReplicaState, now_ms: int = 0) -> Save:
    save = local.take_ready(now_ms).save
    assert save
    return save


def test_the_promised_number_rises(local: ReplicaState) -> None:
    local.promise_epoch(THREE)
    assert saved(local).promise == THREE
    for epoch in (THREE, Epoch(3, "z"), TWO):
        with pytest.raises(AssertionError):
            local.promise_epoch(epoch)


def test_nothing_to_save_is_no_save(local: ReplicaState) -> None:
    assert local.take_ready(0).save is None


def test_the_commit_index_alone_is_not_worth_a_save(local: ReplicaState) -> None:
    local.take_ready(5_000)
    local.commit = 3
    assert local.take_ready(0).save is None


def test_merge_appends_behind_an_equal_position(local: ReplicaState) -> None:
    assert local.merge(Position(ONE, 3), [put_entry(4), put_entry(5)], matched=2) == 5
    save = saved(local)
    assert [entry.index for entry in save.entries] == [4, 5]
    assert save.truncate_from is None


def test_merge_refuses_a_gap(local: ReplicaState) -> None:
    assert local.merge(Position(ONE, 5), [put_entry(6)], matched=2) is None
    assert local.merge(Position(TWO, 3), [put_entry(4, TWO)], matched=2) is None
    assert local.take_ready(0).save is None


def test_merge_takes_what_is_here_already(local: ReplicaState) -> None:
    assert local.merge(START, [FOUNDING, put_entry(2), put_entry(3)], matched=2) == 3
    assert local.take_ready(0).save is None


def test_merge_without_entries_shows_how_far_the_logs_are_equal(local: ReplicaState) -> None:
    assert local.merge(Position(ONE, 3), [], matched=2) == 3


def test_merge_keeps_a_longer_tail_that_does_not_conflict(local: ReplicaState) -> None:
    assert local.merge(Position(ONE, 1), [put_entry(2)], matched=2) == 2
    assert local.log.last == Position(ONE, 3)


def test_merge_cuts_only_at_a_conflict_in_the_transaction_that_replaces(local: ReplicaState) -> None:
    assert local.merge(Position(ONE, 2), [put_entry(3, TWO), put_entry(4, TWO)], matched=2) == 4
    save = saved(local)
    assert save.truncate_from == 3
    assert [(entry.index, entry.epoch) for entry in save.entries] == [(3, TWO), (4, TWO)]


def test_merge_never_cuts_at_or_below_the_commit_index(local: ReplicaState) -> None:
    with pytest.raises(AssertionError, match="below commit"):
        local.merge(Position(ONE, 1), [put_entry(2, TWO)], matched=2)


def test_a_late_answer_cannot_cut_what_is_matched(local: ReplicaState) -> None:
    assert local.merge(Position(ONE, 2), [put_entry(3, TWO)], matched=3) is None
    assert local.log.last == Position(ONE, 3)
    ready = local.take_ready(0)
    assert ready.save is None
    assert "ignored" in ready.log_lines[0][1]


def test_truncation_also_drops_unsaved_entries(local: ReplicaState) -> None:
    local.merge(Position(ONE, 3), [put_entry(4), put_entry(5)], matched=2)
    local.merge(Position(ONE, 3), [put_entry(4, TWO)], matched=3)
    save = saved(local)
    assert save.truncate_from == 4
    assert [(entry.index, entry.epoch) for entry in save.entries] == [(4, TWO)]


def test_committed_positions_are_taken_as_equal(local: ReplicaState) -> None:
    local.append([put_entry(4), put_entry(5)])
    local.advance(5)
    local.log.compact(4)
    assert local.merge(Position(ONE, 2), [put_entry(3), put_entry(4), put_entry(5), put_entry(6)], matched=5) == 6


def test_advance_applies_in_order_and_answers(local: ReplicaState) -> None:
    assert [(index, result.status) for index, result in local.advance(3)] == [(3, 0)]
    assert local.commit == local.state.applied == 3
    assert local.advance(2) == []
    with pytest.raises(AssertionError, match="beyond the log's end"):
        local.advance(4)


def test_applying_many_entries_feeds_the_watchdog(local: ReplicaState) -> None:
    """The watchdog is fed after every few entries."""
    beats: list[int] = []
    local.feed_watchdog = lambda: beats.append(local.state.applied)
    local.append([put_entry(index) for index in range(4, 22)])
    local.advance(21)
    assert beats == [4, 8, 12, 16, 20]


def test_a_restart_replays_up_to_the_saved_commit_and_no_further() -> None:
    log = Log(entries=[FOUNDING, put_entry(2, value=b"2"), put_entry(3, value=b"3")])
    own = ReplicaState(Recovered(ME, 2, ONE, log, 2, State(), {}), "incarnation", Environment(("n1",), 1_000))
    assert own.commit == own.state.applied == 2
    assert own.state.rows[b"k"].value == b"2"


def install(local: ReplicaState, at: Position) -> None:
    """Stage and install a snapshot of one row."""
    state = State()
    state.apply(at.index, put(b"k", b"s"))
    local.stage(StagedChunk(at, 0, [], []))
    local.stage(StagedChunk(at, 1, [], [(b"k", b"s", 1)]))
    local.install(SnapshotHeader(at, LIST, state.metadata, 0, 1), state)


def test_a_snapshot_replaces_state_and_log(local: ReplicaState) -> None:
    install(local, Position(TWO, 9))
    save = saved(local)
    assert save.snapshot
    assert not save.entries
    assert (local.commit, local.log.base, local.log.last) == (9, Position(TWO, 9), Position(TWO, 9))
    assert local.log.members == LIST


def test_a_snapshot_keeps_a_suffix_whose_entry_there_has_its_epoch(local: ReplicaState) -> None:
    local.append([put_entry(4), put_entry(5)])
    install(local, Position(ONE, 4))
    save = saved(local)
    assert [entry.index for entry in save.entries] == [5]
    assert local.log.last == Position(ONE, 5)


def test_a_snapshot_drops_a_suffix_of_another_epoch(local: ReplicaState) -> None:
    local.append([put_entry(4), put_entry(5)])
    install(local, Position(TWO, 4))
    assert not saved(local).entries
    assert local.log.last == Position(TWO, 4)


def test_a_snapshot_only_above_the_commit_index(local: ReplicaState) -> None:
    with pytest.raises(AssertionError, match="not above commit"):
        install(local, Position(ONE, 2))


def test_a_large_chunk_is_saved_at_once(local: ReplicaState) -> None:
    local.stage(StagedChunk(Position(TWO, 9), 0, [], [], STAGE_BYTES))
    assert len(saved(local).staged) == 1


def test_staging_changes_nothing_else(local: ReplicaState) -> None:
    for number in range(STAGE_CHUNKS):
        assert local.take_ready(0).save is None
        local.stage(StagedChunk(Position(TWO, 9), number, [], []))
    save = saved(local)
    assert len(save.staged) == STAGE_CHUNKS and not save.snapshot and not save.entries
    assert (local.commit, local.log.last) == (2, Position(ONE, 3))


def test_staged_chunks_of_two_snapshots_never_mix(local: ReplicaState) -> None:
    local.stage(StagedChunk(Position(TWO, 9), 0, [], []))
    for other in (StagedChunk(Position(TWO, 10), 1, [], []), StagedChunk(Position(TWO, 9), 2, [], [])):
        with pytest.raises(AssertionError, match="staged after"):
            local.stage(other)
    local.stage(StagedChunk(Position(TWO, 10), 0, [], []))
    local.stage(StagedChunk(Position(TWO, 10), 1, [], []))
    local.promise_epoch(THREE)
    assert [(piece.at.index, piece.number) for piece in saved(local).staged] == [(10, 0), (10, 1)]
    state = State()
    state.skip(9)
    with pytest.raises(AssertionError, match="another snapshot is staged"):
        local.install(SnapshotHeader(Position(TWO, 9), LIST, StateMetadata(0, 0), 0, 0), state)


def test_staged_chunks_are_discarded_when_entries_overtake_them(local: ReplicaState) -> None:
    local.stage(StagedChunk(Position(ONE, 3), 0, [], []))
    local.stage(StagedChunk(Position(ONE, 3), 1, [], [(b"k", b"s", 1)]))
    local.advance(3)
    assert saved(local, 10_000).staged == [StagedChunk(START, 0, [], [])]
    assert local.take_ready(20_000).save is None


def test_entries_applied_behind_a_snapshot_do_not_show_in_what_is_saved_of_it(local: ReplicaState) -> None:
    install(local, Position(TWO, 9))
    local.append([put_entry(10, TWO, b"later")])
    local.advance(10)
    save = saved(local)
    assert save.snapshot
    assert [row for piece in save.staged for row in piece.rows] == [(b"k", b"s", 1)]
    assert local.state.rows[b"k"].value == b"later"


def test_a_snapshot_replaces_what_the_iteration_would_have_saved(local: ReplicaState) -> None:
    local.promise_epoch(THREE)
    local.merge(Position(ONE, 2), [put_entry(3, TWO)], matched=2)
    install(local, Position(TWO, 9))
    save = saved(local)
    assert (save.truncate_from, save.entries) == (None, [])
    assert save.promise == THREE


def test_state_tables_are_flushed_in_batches(local: ReplicaState, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_state, "FLUSH_ENTRIES", 3)
    began = saved(local, 10_000).changes
    assert began
    assert began.applied == 2
    local.advance(3)
    local.append([put_entry(4)])
    local.advance(4)
    assert saved(local, 10_010).changes is None
    local.append([put_entry(5)])
    local.advance(5)
    changes = saved(local, 10_020).changes
    assert changes
    assert changes.applied == 5
    local.append([put_entry(6)])
    local.advance(6)
    assert saved(local, 10_030).changes is None
    late = saved(local, 10_030 + replica_state.FLUSH_MS).changes
    assert late
    assert late.applied == 6
    local.append([put_entry(7)])
    local.advance(7)
    local.flush_soon()
    assert saved(local, 10_030 + replica_state.FLUSH_MS).changes


@pytest.mark.parametrize(
    ("changes", "interval_ms"),
    [
        ({"sync_ms": 5}, 1_000),
        ({"sync_ms": 200}, 10_000),
        ({"sync_ms": 5_000}, replica_state.FLUSH_MS_MAX),
        ({"sync_ms": 200, "no_space": NO_SPACE}, 1_000),
    ],
)
def test_a_slow_disk_gets_fewer_flushes_unless_it_is_full(local: ReplicaState, changes: dict, interval_ms: int) -> None:
    local.environment = local.environment._replace(**changes)
    assert saved(local, 100_000).changes
    local.advance(3)
    assert local.take_ready(100_000 + interval_ms - 1).save is None
    assert saved(local, 100_000 + interval_ms).changes


@pytest.mark.parametrize("cause", ["backlog", "request"])
def test_a_slow_disk_delays_no_flush_that_is_needed(local: ReplicaState, cause: str) -> None:
    local.environment = local.environment._replace(sync_ms=200)
    assert saved(local, 100_000).changes
    last_index = 2 + (replica_state.FLUSH_ENTRIES if cause == "backlog" else 2)
    local.append([put_entry(index) for index in range(4, last_index + 1)])
    while local.commit < last_index:
        local.advance(last_index)
        local.end_iteration()
    if cause == "request":
        local.flush_soon()
    assert saved(local, 100_001).changes


def test_100_000_small_entries_are_kept() -> None:
    state, data = State(), bytes(400)
    state.applied = count = 100_000
    log = Log(entries=[FOUNDING, *(Entry(index, ONE, Kind.COMMAND, data) for index in range(2, count + 1))])
    local = ReplicaState(Recovered(ME, 2, ONE, log, count, state, {}), "incarnation", Environment(("n1",), 1_000))
    local.append([put_entry(count + 1)])
    local.advance(count + 1)
    save = saved(local, replica_state.FLUSH_MS)
    assert save.changes and not save.compact


def test_a_large_entry_displaces_many_small_ones_at_once(local: ReplicaState, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("FLUSH_ENTRIES", 1), ("KEEP_BYTES", 100 * PUT_BYTES), ("COMPACT_ENTRIES_MAX", 1)):
        monkeypatch.setattr(replica_state, name, value)
    local.append([put_entry(index) for index in range(4, 100)])
    local.advance(99)
    assert not saved(local).compact
    local.append([put_entry(100, value=bytes(50 * PUT_BYTES))])
    local.advance(100)
    assert saved(local).compact and local.log.size <= replica_state.KEEP_BYTES


def test_entries_that_a_reader_is_about_to_fetch_are_kept(local: ReplicaState, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("FLUSH_ENTRIES", 1), ("KEEP_BYTES", 4 * PUT_BYTES), ("KEEP_FOR_READER_BYTES", 30 * PUT_BYTES)):
        monkeypatch.setattr(replica_state, name, value)
    local.keep_log_after = 10
    local.append([put_entry(index) for index in range(4, 21)])
    local.advance(20)
    assert saved(local).compact == (Position(ONE, 10), LIST)
    local.append([put_entry(index) for index in range(21, 61)])
    local.advance(60)
    assert saved(local).compact == (Position(ONE, 30), LIST)


def test_entries_kept_are_bounded_by_their_size(local: ReplicaState, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_state, "FLUSH_ENTRIES", 1)
    monkeypatch.setattr(replica_state, "KEEP_BYTES", 5 * PUT_BYTES)
    local.append([put_entry(index) for index in range(4, 21)])
    local.advance(10)
    assert saved(local).compact == (Position(ONE, 10), LIST)  # but none that the state tables lack
    local.advance(20)
    assert saved(local).compact == (Position(ONE, 15), LIST)


def test_many_entries_are_removed_in_steps_even_if_nothing_is_written(
    local: ReplicaState, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("FLUSH_ENTRIES", 1), ("KEEP_BYTES", 2 * PUT_BYTES), ("COMPACT_ENTRIES_MAX", 6)):
        monkeypatch.setattr(replica_state, name, value)
    local.append([put_entry(index) for index in range(4, 21)])
    local.advance(20)
    local.keep_log_after = 0  # a backup was fetching them until now
    local.take_ready(0)
    assert local.log.base.index == 0
    local.keep_log_after = None
    local.append([put_entry(index) for index in range(21, 25)])
    local.advance(24)
    bases = []
    for turn in range(1, 6):
        local.take_ready(turn)  # only the first flush has to be due
        bases.append(local.log.base.index)
    assert bases == [10, 16, 22, 22, 22], "six a turn, and as many as were flushed"


def test_start_counts_only_rise(local: ReplicaState) -> None:
    Peers(local)._remember_start("b", 3, "third")
    assert saved(local).metadata_rows == {"b": (3, "third")}
    Peers(local)._remember_start("b", 2, "second")
    Peers(local)._remember_start("b", 3, "a copy")
    assert local.take_ready(0).save is None
    assert local.metadata.peer_starts["b"] == (3, "third")


def test_peers_are_those_that_corosync_names_and_those_that_vote(local: ReplicaState) -> None:
    assert local.peers() == ["n2", "n3"]
    local.environment = local.environment._replace(nodes=("n1",))
    assert local.peers() == ["n2"]


def test_before_bootstrap_nobody_votes() -> None:
    own = blank_state(ME, 2)
    assert own.voters == ()
    assert not own.is_voter
    assert own.promise == NO_EPOCH


def test_transactions_of_many_keys_are_flushed_early(local: ReplicaState, monkeypatch: pytest.MonkeyPatch) -> None:
    """Flushing a whole second of a restore would block every client for a tenth of a second."""
    monkeypatch.setattr(replica_state, "FLUSH_KEYS", 4)
    assert saved(local, 10_000).changes
    local.advance(3)
    for index, flushed in ((4, False), (5, True)):
        puts = [["put", b"%d %d" % (index, number), b"", 0] for number in range(3)]
        local.append([put_entry(index)._replace(data=msgpack.packb([0, 0, 0, "txn", [], puts, []]))])
        local.advance(index)
        assert bool(saved(local, 10_000 + index).changes) is flushed


def test_skipping_the_flush_check_and_the_renewal_of_budgets_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    # The oracle is a twin that does both in every iteration.
    monkeypatch.setattr(replica_state, "FLUSH_ENTRIES", 5)
    monkeypatch.setattr(replica_state, "FLUSH_BYTES", 8 * ENTRY_BYTES)
    monkeypatch.setattr(iteration_budget, "COMMAND_WORK_MAX", 4)
    steps = [
        lambda own: own.append([put_entry(own.log.last.index + 1)]),
        lambda own: own.advance(own.log.last.index),
        lambda own: setattr(own, "keep_log_after", own.log.base.index if own.keep_log_after is None else None),
        lambda own: own.tick(0),
        ReplicaState.discard_applied_log,
        ReplicaState.flush_soon,
        lambda own: own.query("get", [b"k"]),
        lambda own: None,
    ]
    random, now_ms, skipped_count = Random(SEED), 0, 0
    local, twin = blank_state(ME, 3), blank_state(ME, 3)
    for own in (local, twin):
        own.promise_epoch(ONE)
        own.append([FOUNDING])
    for step in random.choices(steps, [20, 8, 2, 1, 1, 1, 5, 15], k=2_000):
        now_ms += random.choice([0, 1, 30])
        step(local)
        step(twin)
        skipped_count += not local._may_flush_early
        twin._may_flush_early = twin.iteration.is_used = True
        assert local.take_ready(now_ms).save == twin.take_ready(now_ms).save
        assert vars(local.iteration) | {"is_used": None} == vars(twin.iteration) | {"is_used": None}
    assert skipped_count


def test_a_save_is_a_lone_command_only_if_it_has_nothing_else_to_write() -> None:
    assert Save(entries=[put_entry(2)], commit=1, commit_epoch=1).is_lone_command
    for entries in ([], [FOUNDING], [put_entry(2), put_entry(3)]):
        assert not Save(entries=entries).is_lone_command
    for name in {field.name for field in dataclasses.fields(Save)} - {"entries", "commit", "commit_epoch"}:
        assert not Save(entries=[put_entry(2)], **{name: [object()]}).is_lone_command, name


def test_a_save_with_two_truncations_cuts_from_the_lower_index() -> None:
    save = Save()
    save.truncate(3)
    save.truncate(5)
    assert save.truncate_from == 3


def test_an_entry_at_the_compacted_base_is_skipped(local: ReplicaState) -> None:
    local.log.compact(2)
    assert local.merge(Position(ONE, 1), [put_entry(2, TWO), put_entry(3)], 0) == 3


def test_a_state_that_a_snapshot_has_superseded_is_not_flushed(local: ReplicaState) -> None:
    local.needs_state_load = True
    assert local.take_ready(replica_state.FLUSH_MS_MAX).save is None


def test_loading_another_state_than_the_installed_one_fails_an_assertion(local: ReplicaState) -> None:
    with pytest.raises(AssertionError, match="not the state"):
        local.load(State)


def test_a_due_sweep_is_a_reason_to_flush(local: ReplicaState) -> None:
    saved(local, replica_state.FLUSH_MS)
    local.replace_environment(local.environment._replace(sweep_due=True))
    assert saved(local, 2 * replica_state.FLUSH_MS).changes


def test_a_recorded_node_name_prevails_over_the_memberships(local: ReplicaState) -> None:
    """The membership keeps the former name of a renamed node, which another machine may have got since."""
    rows = local.metadata._replace(node=NodeName(1, "n3")).to_rows(ME.store)
    recovered = Recovered(Member("n3", ME.store), 2, ONE, local.log, 2, local.state, rows)
    assert not ReplicaState(recovered, "again", local.environment).copied_from


def test_each_read_is_charged_only_its_own_bytes(local: ReplicaState) -> None:
    local.query("get", [b"k"])
    first_bytes = local.iteration.read_bytes
    local.query("get", [b"k"])
    assert local.iteration.read_bytes == 2 * first_bytes > 0


def test_a_running_export_learns_of_each_iteration(local: ReplicaState, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []
    monkeypatch.setattr(local.exports, "on_iteration", seen.append)
    local.take_ready(0)
    assert not seen
    local.query("export", [])
    local.take_ready(0)
    assert seen


def test_only_the_first_membership_of_a_new_cluster_skips_revisions(local: ReplicaState) -> None:
    for number in (2, 3):
        members = pack_members(MemberList(number, "survivor", (ME,)))
        local.append([Entry(local.log.last.index + 1, ONE, Kind.MEMBERS, members)])
    local.advance(local.log.last.index)
    assert local.state.revision // replica_state.LOST_REVISIONS == 1


def test_the_history_query_takes_no_argument_but_all(local):
    row = Event(2, "n1", "n2", "demoted", 1, 1)
    local.promotion_history = (row,)
    assert local.query("history", ["all"]) == (0, [[*row]])
    assert {local.query("history", ["some"]).status, local.query("get", ["all"]).status} == {"bad_request"}


def test_a_command_that_has_met_a_damaged_row_is_not_tried_again(local):
    with mock.patch.object(State, "apply", side_effect=RowDamaged(b"k")) as apply:
        local.advance(3)
        local.advance(3)
    assert (apply.call_count, local.commit) == (1, 2)


def test_a_flush_leaves_two_iterations_to_a_large_deletion(local):
    local.advance(3)
    local.iteration.on_large_deletion()
    saves = [local.take_ready(60_000).save for _ in range(3)]
    assert [bool(save and save.changes) for save in saves] == [False, False, True]
