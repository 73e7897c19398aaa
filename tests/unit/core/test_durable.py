"""What a member holds: each change is made in memory and noted in the turn's Save, and keeps the invariants."""

from __future__ import annotations

import msgpack
import pytest
from support.blank import blank
from support.commands import put, put_entry

from food.core import durable as local_module
from food.core.durable import Durable, Recovered
from food.core.environment import Environment
from food.core.log import ENTRY_BYTES, Log, pack_members
from food.core.messages import NO_EPOCH, START, Entry, Epoch, Kind, Member, MemberList, Position
from food.core.peers import Peers
from food.core.ready import STAGE_PIECES, Save
from food.core.snapshot import Piece, Snapshot
from food.core.state.machine import State
from food.core.state.rows import Numbers

ME, OTHER = Member("n1", "a"), Member("n2", "b")
ONE, TWO, THREE = Epoch(1, "a"), Epoch(2, "b"), Epoch(3, "a")
LIST = MemberList(1, "c", (ME, OTHER))
FOUNDING = Entry(1, ONE, Kind.MEMBERS, pack_members(LIST))


@pytest.fixture
def durable() -> Durable:
    """Holds a list and two puts of epoch 1, and is committed up to 2."""
    own = Durable(blank(ME), "incarnation", Environment(("n1", "n2", "n3"), 1_000))
    own.promise_epoch(ONE)
    own.append([FOUNDING, put_entry(2), put_entry(3)])
    own.advance(2)
    own.take_ready(0)
    return own


def saved(durable: Durable, now_ms: int = 0) -> Save:
    save = durable.take_ready(now_ms).save
    assert save
    return save


def test_the_promised_number_rises(durable: Durable) -> None:
    durable.promise_epoch(THREE)
    assert saved(durable).promise == THREE
    for epoch in (THREE, Epoch(3, "z"), TWO):
        with pytest.raises(AssertionError):
            durable.promise_epoch(epoch)


def test_nothing_to_save_is_no_save(durable: Durable) -> None:
    assert durable.take_ready(0).save is None


def test_the_commit_index_alone_is_not_worth_a_save(durable: Durable) -> None:
    durable.take_ready(5_000)
    durable.commit = 3
    assert durable.take_ready(0).save is None


def test_merge_appends_behind_an_equal_position(durable: Durable) -> None:
    assert durable.merge(Position(ONE, 3), [put_entry(4), put_entry(5)], matched=2) == 5
    save = saved(durable)
    assert [entry.index for entry in save.entries] == [4, 5]
    assert save.truncate_from is None


def test_merge_refuses_a_gap(durable: Durable) -> None:
    assert durable.merge(Position(ONE, 5), [put_entry(6)], matched=2) is None
    assert durable.merge(Position(TWO, 3), [put_entry(4, TWO)], matched=2) is None
    assert durable.take_ready(0).save is None


def test_merge_takes_what_is_here_already(durable: Durable) -> None:
    assert durable.merge(START, [FOUNDING, put_entry(2), put_entry(3)], matched=2) == 3
    assert durable.take_ready(0).save is None


def test_merge_without_entries_shows_how_far_the_logs_are_equal(durable: Durable) -> None:
    assert durable.merge(Position(ONE, 3), [], matched=2) == 3


def test_merge_keeps_a_longer_tail_that_does_not_conflict(durable: Durable) -> None:
    assert durable.merge(Position(ONE, 1), [put_entry(2)], matched=2) == 2
    assert durable.log.last == Position(ONE, 3)


def test_merge_cuts_only_at_a_conflict_in_the_transaction_that_replaces(durable: Durable) -> None:
    assert durable.merge(Position(ONE, 2), [put_entry(3, TWO), put_entry(4, TWO)], matched=2) == 4
    save = saved(durable)
    assert save.truncate_from == 3
    assert [(entry.index, entry.epoch) for entry in save.entries] == [(3, TWO), (4, TWO)]


def test_merge_never_cuts_at_or_below_the_commit_index(durable: Durable) -> None:
    with pytest.raises(AssertionError, match="below commit"):
        durable.merge(Position(ONE, 1), [put_entry(2, TWO)], matched=2)


def test_a_late_answer_cannot_cut_what_is_matched(durable: Durable) -> None:
    assert durable.merge(Position(ONE, 2), [put_entry(3, TWO)], matched=3) is None
    assert durable.log.last == Position(ONE, 3)
    ready = durable.take_ready(0)
    assert ready.save is None
    assert "ignored" in ready.log_lines[0][1]


def test_a_cut_within_the_turn_takes_what_was_not_saved_yet(durable: Durable) -> None:
    durable.merge(Position(ONE, 3), [put_entry(4), put_entry(5)], matched=2)
    durable.merge(Position(ONE, 3), [put_entry(4, TWO)], matched=3)
    save = saved(durable)
    assert save.truncate_from == 4
    assert [(entry.index, entry.epoch) for entry in save.entries] == [(4, TWO)]


def test_committed_positions_are_taken_as_equal(durable: Durable) -> None:
    durable.append([put_entry(4), put_entry(5)])
    durable.advance(5)
    durable.log.compact(4)
    assert durable.merge(Position(ONE, 2), [put_entry(3), put_entry(4), put_entry(5), put_entry(6)], matched=5) == 6


def test_advance_applies_in_order_and_answers(durable: Durable) -> None:
    assert [(index, result.status) for index, result in durable.advance(3)] == [(3, 0)]
    assert durable.commit == durable.state.applied == 3
    assert durable.advance(2) == []
    with pytest.raises(AssertionError, match="beyond the log's end"):
        durable.advance(4)


def test_many_entries_that_are_committed_together_do_not_look_like_a_hang(durable: Durable) -> None:
    """Its shell sends a heartbeat after every few of them."""
    beats: list[int] = []
    durable.feed_watchdog = lambda: beats.append(durable.state.applied)
    durable.append([put_entry(index) for index in range(4, 22)])
    durable.advance(21)
    assert beats == [4, 8, 12, 16, 20]


def test_a_restart_replays_up_to_the_saved_commit_and_no_further() -> None:
    log = Log(entries=[FOUNDING, put_entry(2, value=b"2"), put_entry(3, value=b"3")])
    own = Durable(Recovered(ME, 2, ONE, log, 2, State(), {}), "incarnation", Environment(("n1",), 1_000))
    assert own.commit == own.state.applied == 2
    assert own.state.rows[b"k"].value == b"2"


def install(durable: Durable, at: Position) -> None:
    """Stages and installs a snapshot of one row."""
    state = State()
    state.apply(at.index, put(b"k", b"s"))
    durable.stage(Piece(at, 0, [], []))
    durable.stage(Piece(at, 1, [], [(b"k", b"s", 1)]))
    durable.install(Snapshot(at, LIST, state.numbers, 0, 1), state)


def test_a_snapshot_replaces_state_and_log(durable: Durable) -> None:
    install(durable, Position(TWO, 9))
    save = saved(durable)
    assert save.snapshot
    assert not save.entries
    assert (durable.commit, durable.log.base, durable.log.last) == (9, Position(TWO, 9), Position(TWO, 9))
    assert durable.log.members == LIST


def test_a_snapshot_keeps_a_suffix_whose_entry_there_has_its_epoch(durable: Durable) -> None:
    durable.append([put_entry(4), put_entry(5)])
    install(durable, Position(ONE, 4))
    save = saved(durable)
    assert [entry.index for entry in save.entries] == [5]
    assert durable.log.last == Position(ONE, 5)


def test_a_snapshot_drops_a_suffix_of_another_epoch(durable: Durable) -> None:
    durable.append([put_entry(4), put_entry(5)])
    install(durable, Position(TWO, 4))
    assert not saved(durable).entries
    assert durable.log.last == Position(TWO, 4)


def test_a_snapshot_only_above_the_commit_index(durable: Durable) -> None:
    with pytest.raises(AssertionError, match="not above commit"):
        install(durable, Position(ONE, 2))


def test_staging_changes_nothing_else(durable: Durable) -> None:
    for number in range(STAGE_PIECES):
        assert durable.take_ready(0).save is None
        durable.stage(Piece(Position(TWO, 9), number, [], []))
    save = saved(durable)
    assert len(save.staged) == STAGE_PIECES and not save.snapshot and not save.entries
    assert (durable.commit, durable.log.last) == (2, Position(ONE, 3))


def test_staged_pieces_of_two_snapshots_never_mix(durable: Durable) -> None:
    durable.stage(Piece(Position(TWO, 9), 0, [], []))
    for other in (Piece(Position(TWO, 10), 1, [], []), Piece(Position(TWO, 9), 2, [], [])):
        with pytest.raises(AssertionError, match="staged after"):
            durable.stage(other)
    durable.stage(Piece(Position(TWO, 10), 0, [], []))
    durable.stage(Piece(Position(TWO, 10), 1, [], []))
    durable.promise_epoch(THREE)
    assert [(piece.at.index, piece.number) for piece in saved(durable).staged] == [(10, 0), (10, 1)]
    state = State()
    state.skip(9)
    with pytest.raises(AssertionError, match="another snapshot is staged"):
        durable.install(Snapshot(Position(TWO, 9), LIST, Numbers(0, 0), 0, 0), state)


def test_staged_pieces_are_discarded_when_entries_overtake_them(durable: Durable) -> None:
    durable.stage(Piece(Position(ONE, 3), 0, [], []))
    durable.stage(Piece(Position(ONE, 3), 1, [], [(b"k", b"s", 1)]))
    durable.advance(3)
    assert saved(durable, 10_000).staged == [Piece(START, 0, [], [])]
    assert durable.take_ready(20_000).save is None


def test_entries_applied_behind_a_snapshot_do_not_show_in_what_is_saved_of_it(durable: Durable) -> None:
    install(durable, Position(TWO, 9))
    durable.append([put_entry(10, TWO, b"later")])
    durable.advance(10)
    save = saved(durable)
    assert save.snapshot
    assert [row for piece in save.staged for row in piece.rows] == [(b"k", b"s", 1)]
    assert durable.state.rows[b"k"].value == b"later"


def test_a_snapshot_replaces_what_the_turn_would_have_saved(durable: Durable) -> None:
    durable.promise_epoch(THREE)
    durable.merge(Position(ONE, 2), [put_entry(3, TWO)], matched=2)
    install(durable, Position(TWO, 9))
    save = saved(durable)
    assert (save.truncate_from, save.entries) == (None, [])
    assert save.promise == THREE


def test_state_tables_follow_in_strides(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_module, "FLUSH_ENTRIES", 3)
    began = saved(durable, 10_000).changes
    assert began
    assert began.applied == 2
    durable.advance(3)
    durable.append([put_entry(4)])
    durable.advance(4)
    assert saved(durable, 10_010).changes is None
    durable.append([put_entry(5)])
    durable.advance(5)
    changes = saved(durable, 10_020).changes
    assert changes
    assert changes.applied == 5
    durable.append([put_entry(6)])
    durable.advance(6)
    assert saved(durable, 10_030).changes is None
    late = saved(durable, 10_030 + local_module.FLUSH_MS).changes
    assert late
    assert late.applied == 6
    durable.append([put_entry(7)])
    durable.advance(7)
    durable.flush_soon()
    assert saved(durable, 10_030 + local_module.FLUSH_MS).changes


def test_old_entries_are_removed_once_they_were_flushed(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("FLUSH_ENTRIES", 1), ("KEEP_ENTRIES", 4)):
        monkeypatch.setattr(local_module, name, value)
    durable.append([put_entry(index) for index in range(4, 21)])
    durable.advance(20)
    save = saved(durable)
    assert save.compact == (Position(ONE, 16), LIST)
    assert save.changes
    assert durable.log.base == Position(ONE, 16)


def test_entries_that_a_reader_is_about_to_fetch_are_kept(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> None:
    entry_bytes = ENTRY_BYTES + len(put_entry(1).data)
    for name, value in (("FLUSH_ENTRIES", 1), ("KEEP_ENTRIES", 4), ("KEEP_FOR_READER_BYTES", 30 * entry_bytes)):
        monkeypatch.setattr(local_module, name, value)
    durable.keep_after = 10
    durable.append([put_entry(index) for index in range(4, 21)])
    durable.advance(20)
    assert saved(durable).compact == (Position(ONE, 10), LIST)
    durable.append([put_entry(index) for index in range(21, 61)])
    durable.advance(60)
    assert saved(durable).compact == (Position(ONE, 30), LIST)


def test_entries_kept_are_bounded_by_their_size(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_module, "FLUSH_ENTRIES", 1)
    monkeypatch.setattr(local_module, "KEEP_BYTES", 5 * (ENTRY_BYTES + len(put_entry(1).data)))
    durable.append([put_entry(index) for index in range(4, 21)])
    durable.advance(10)
    assert saved(durable).compact == (Position(ONE, 10), LIST)  # but none that the state tables lack
    durable.advance(20)
    assert saved(durable).compact == (Position(ONE, 15), LIST)


def test_many_entries_are_removed_in_steps_even_if_nothing_is_written(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("FLUSH_ENTRIES", 1), ("KEEP_ENTRIES", 2), ("COMPACT_ENTRIES_MAX", 6)):
        monkeypatch.setattr(local_module, name, value)
    durable.append([put_entry(index) for index in range(4, 21)])
    durable.advance(20)
    durable.keep_after = 0  # a backup was fetching them until now
    durable.take_ready(0)
    assert durable.log.base.index == 0
    durable.keep_after = None
    durable.append([put_entry(index) for index in range(21, 25)])
    durable.advance(24)
    bases = []
    for turn in range(1, 6):
        durable.take_ready(turn * local_module.FLUSH_MS)
        bases.append(durable.log.base.index)
    assert bases == [10, 16, 22, 22, 22], "six a turn, and as many as were flushed"


def test_start_counts_only_rise(durable: Durable) -> None:
    Peers(durable)._remember_start("b", 3, "third")
    assert saved(durable).remembers == {"b": (3, "third")}
    Peers(durable)._remember_start("b", 2, "second")
    Peers(durable)._remember_start("b", 3, "a copy")
    assert durable.take_ready(0).save is None
    assert durable.remembers["b"] == (3, "third")


def test_peers_are_those_that_corosync_names_and_those_that_vote(durable: Durable) -> None:
    assert durable.peers() == ["n2", "n3"]
    durable.environment = durable.environment._replace(nodes=("n1",))
    assert durable.peers() == ["n2"]


def test_before_the_founding_nobody_votes() -> None:
    own = Durable(blank(ME), "incarnation", Environment(("n1", "n2"), 1_000))
    assert own.voters == ()
    assert not own.listed
    assert own.promise == NO_EPOCH


def test_transactions_of_many_keys_are_flushed_early(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> None:
    """A second of a restore would hold every client up for a tenth of a second."""
    monkeypatch.setattr(local_module, "FLUSH_KEYS", 4)
    assert saved(durable, 10_000).changes
    durable.advance(3)
    for index, flushed in ((4, False), (5, True)):
        puts = [["put", b"%d %d" % (index, number), b"", 0] for number in range(3)]
        durable.append([put_entry(index)._replace(data=msgpack.packb([0, 0, 0, "txn", [], puts, []]))])
        durable.advance(index)
        assert bool(saved(durable, 10_000 + index).changes) is flushed
