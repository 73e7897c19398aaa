"""Tests for the in-memory log: no gaps, no decreasing epochs, and the latest membership applies, committed or not."""

from __future__ import annotations

import tracemalloc

import msgpack
import pytest

from food.core.raft.log import (
    ENTRY_BYTES,
    EPOCH_STARTS_MAX,
    Log,
    leads_to,
    pack_epoch_starts,
    pack_members,
    pack_version,
    unpack_epoch_starts,
    unpack_members,
    unpack_version,
)
from food.core.raft.messages import START, Entry, Epoch, Kind, Member, MemberList, Position
from food.daemon.net.wire import pack_runs, unpack_runs

ONE, TWO = Epoch(1, "a"), Epoch(2, "b")
FIRST = MemberList(1, "c", (Member("n1", "a"), Member("n2", "b")))
SECOND = MemberList(2, "c", (Member("n1", "a"),))


def command(index: int, epoch: Epoch = ONE, data: bytes = b"x") -> Entry:
    return Entry(index, epoch, Kind.COMMAND, data)


def members(index: int, lst: MemberList, epoch: Epoch = ONE) -> Entry:
    return Entry(index, epoch, Kind.MEMBERS, pack_members(lst))


def long_log() -> Log:
    return Log(entries=[members(1, FIRST), command(2), command(3), members(4, SECOND, TWO), command(5, TWO)])


def test_a_blank_log() -> None:
    log = Log()
    assert log.last == START
    assert log.members is None
    assert log.members_index == 0
    assert log.has(START)
    assert log.after(0, 100) == ()


def test_positions_compare_by_epoch_first() -> None:
    assert Position(TWO, 3) > Position(ONE, 9)
    assert Position(ONE, 9) > Position(ONE, 3)
    assert Position(Epoch(2, "b"), 1) > Position(Epoch(2, "a"), 9)


def test_holes_and_falling_epochs_are_bugs() -> None:
    log = long_log()
    with pytest.raises(AssertionError, match="a hole"):
        log.append([command(7, TWO)])
    with pytest.raises(AssertionError, match="epoch"):
        log.append([command(6, ONE)])


def test_has_matches_both_epoch_and_index() -> None:
    log = long_log()
    assert log.has(Position(ONE, 3))
    assert log.has(Position(TWO, 5))
    assert not log.has(Position(TWO, 3))
    assert not log.has(Position(TWO, 6))


def test_latest_membership_applies_once_appended() -> None:
    log = long_log()
    assert (log.members, log.members_index) == (SECOND, 4)
    assert log.members_at(3) == FIRST
    assert log.members_at(4) == SECOND
    assert log.members_at(0) is None
    assert [log.members_after(index) for index in (0, 1, 4)] == [[FIRST, SECOND], [SECOND], []]


def test_truncation_undoes_a_membership() -> None:
    log = long_log()
    log.truncate(4)
    assert (log.members, log.members_index) == (FIRST, 1)
    assert log.last == Position(ONE, 3)
    log.truncate(1)
    assert log.members is None
    assert log.last == START


def test_what_was_compacted_cannot_be_cut() -> None:
    log = long_log()
    log.compact(3)
    with pytest.raises(AssertionError, match="compacted"):
        log.truncate(3)


def test_compaction_keeps_position_and_membership() -> None:
    log = long_log()
    log.compact(3)
    assert log.base == Position(ONE, 3)
    assert log.has(log.base)
    assert not log.has(Position(ONE, 2))
    assert log.members_at(3) == FIRST
    assert log.members == SECOND
    assert [entry.index for entry in log.after(3, 1000)] == [4, 5]
    log.compact(5)
    assert (log.base, log.last, log.members) == (Position(TWO, 5), Position(TWO, 5), SECOND)
    log.append([command(6, TWO)])
    assert log.last.index == 6


def test_what_was_compacted_is_not_here_and_the_rest_keeps_its_index() -> None:
    log = long_log()
    log.compact(2)
    assert [log.entry(index).index for index in (3, 4, 5)] == [3, 4, 5]
    for index in (2, 6):
        with pytest.raises(AssertionError, match=f"entry {index} is not in the log"):
            log.entry(index)
    log.compact(4)
    assert [entry.index for entry in log.after(4, 1000)] == [5]
    log.append([command(6, TWO), command(7, TWO)])
    log.truncate(6)
    assert (log.last, log.members) == (Position(TWO, 5), SECOND)
    assert [entry.index for entry in log.after(4, 1000)] == [5]


def test_entries_between_two_indexes() -> None:
    log = long_log()
    log.compact(2)
    assert [entry.index for entry in log.between(2, 5)] == [3, 4, 5]
    assert [entry.index for entry in log.between(3, 4)] == [4]
    assert log.between(4, 4) == log.between(5, 3) == log.between(1, 1) == [], "even where the log was compacted"
    for after, upto in ((1, 4), (3, 6)):
        with pytest.raises(AssertionError, match=f"entries {after + 1} to {upto} are not in the log"):
            log.between(after, upto)


def test_an_equal_epoch_continues_the_log_whichever_object_it_is() -> None:
    log = long_log()
    log.append([command(6, Epoch(*TWO))])
    assert log.last == Position(TWO, 6)


def test_a_log_that_was_not_bootstrapped_is_never_compacted() -> None:
    log = Log(entries=[command(1)])
    with pytest.raises(AssertionError, match="has a membership"):
        log.compact(1)


def test_its_size_is_that_of_the_entries_it_holds() -> None:
    log = Log(entries=[members(1, FIRST)])
    one = log.size
    assert one == ENTRY_BYTES + len(pack_members(FIRST))
    log.append(command(index, data=bytes(index)) for index in (2, 3, 4))
    assert log.size == one + 3 * ENTRY_BYTES + 2 + 3 + 4
    log.truncate(4)
    assert log.size == one + 2 * ENTRY_BYTES + 2 + 3
    log.compact(2)
    assert log.size == ENTRY_BYTES + 3
    assert log.appended_bytes == one + 3 * ENTRY_BYTES + 2 + 3 + 4, "even if some of it was removed"


def test_compaction_index_respects_the_byte_limit() -> None:
    log = Log(entries=[members(1, FIRST), *(command(index, data=bytes(100)) for index in (2, 3, 4))])
    log.compact(1)
    each = ENTRY_BYTES + 100
    assert [log.compaction_index(3 * each, 10), log.compaction_index(3 * each - 1, 10)] == [1, 2]
    assert [log.compaction_index(each, 10), log.compaction_index(each - 1, 10), log.compaction_index(0, 10)] == [
        3,
        4,
        4,
    ]
    assert log.compaction_index(0, 2) == 3, "it looks at no more than two"


def test_a_chunk_is_bounded_and_never_empty() -> None:
    log = Log(entries=[members(1, FIRST), *(command(index, data=b"x" * 100) for index in range(2, 12))])
    assert [len(log.after(1, 3 * 116 - 1)), len(log.after(1, 3 * 116))] == [2, 3]
    assert len(log.after(1, 1)) == 1
    assert len(log.after(1, 1 << 20)) == 10
    assert log.after(11, 1 << 20) == ()


def test_a_snapshot_keeps_a_suffix_that_continues_it() -> None:
    log = long_log()
    suffix = log.reset(Position(ONE, 3), FIRST)
    assert [entry.index for entry in suffix] == [4, 5]
    assert log.base == Position(ONE, 3)
    assert log.members == SECOND
    assert log.last == Position(TWO, 5)


def test_snapshot_keeps_a_suffix_of_a_compacted_log() -> None:
    log = long_log()
    log.compact(2)
    assert [entry.index for entry in log.reset(Position(ONE, 3), FIRST)] == [4, 5]
    assert [entry.index for entry in log.reset(Position(ONE, 3), FIRST)] == [4, 5], "at its own base"


def test_a_snapshot_drops_a_suffix_of_another_epoch() -> None:
    log = long_log()
    assert not log.reset(Position(TWO, 3), FIRST)
    assert log.last == log.base == Position(TWO, 3)
    assert log.members == FIRST


def test_a_snapshot_beyond_the_log() -> None:
    log = long_log()
    assert not log.reset(Position(TWO, 9), SECOND)
    assert log.last == Position(TWO, 9)


def test_member_lists_survive_packing() -> None:
    assert unpack_members(pack_members(FIRST)) == FIRST
    for data in (b"\x93\x01\x02\x03", b"\x01", msgpack.packb([-1, "c", []]), msgpack.packb([True, "c", []])):
        with pytest.raises(ValueError, match="malformed membership entry"):
            unpack_members(data)
    for member in (["n1"], ["n1", 1], "ab", 7, {"n1": "a", "n2": "b"}):
        with pytest.raises(ValueError, match="each member must be"):
            unpack_members(msgpack.packb([1, "c", [member]]))


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91" * 1_015 + b"\xc0", b"\x91" * 5_000, b"\xdd\x00\x01\x00\x00"])
def test_invalid_msgpack_is_refused_with_a_message(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"\w{5}"):
        unpack_members(data)


def test_names_of_stores() -> None:
    assert FIRST.node_of("b") == "n2"
    assert FIRST.node_of("z") == "z"


# --- Member lists of two members ---


@pytest.mark.parametrize(("away", "replaces"), [(("n2",), ()), ((), ("former",)), (("n2",), ("former",))])
def test_packing_preserves_away_and_replaces(away: tuple[str, ...], replaces: tuple[str, ...]) -> None:
    members = MemberList(3, "cluster", (Member("n1", "a"),), away, replaces)
    assert unpack_members(pack_members(members)) == members


@pytest.mark.parametrize(
    ("number", "away", "replaces"), [(-1, ["n2"], []), (3, ["n2", 7], []), (3, ["n2"], [7]), (3, [7, "n2"], ["former"])]
)
def test_a_malformed_membership_of_two_members_is_refused(
    number: int, away: list[object], replaces: list[object]
) -> None:
    with pytest.raises(ValueError, match="malformed membership entry"):
        unpack_members(msgpack.packb([number, "cluster", [["n1", "a"]], away, replaces]))


def test_packing_preserves_the_witness() -> None:
    members = MemberList(3, "cluster", (Member("n1", "a"),), witness="w")
    assert unpack_members(pack_members(members)) == members


@pytest.mark.parametrize("witnesses", [["w", "x"], [7]])
def test_a_membership_names_at_most_one_witness_by_its_id(witnesses: list[object]) -> None:
    with pytest.raises(ValueError, match="malformed membership entry"):
        unpack_members(msgpack.packb([3, "cluster", [["n1", "a"]], [], [], *witnesses]))


def test_a_log_version_is_a_decimal_number_of_at_most_nine_digits() -> None:
    assert unpack_version(pack_version(999_999_999)) == 999_999_999
    for data in (b"", b"-1", b" 1", pack_version(1_000_000_000)):
        with pytest.raises(ValueError, match="malformed format version entry"):
            unpack_version(data)


def test_a_log_begins_with_the_membership_of_its_compacted_part() -> None:
    assert Log(Position(ONE, 1), FIRST).members == FIRST


def test_the_starts_of_epochs_outlast_compactions_and_snapshots() -> None:
    log = Log(entries=[members(1, FIRST), command(2), command(3, TWO), command(4, TWO)])
    starts = (START, Position(ONE, 1), Position(TWO, 3))
    assert [log.epoch_starts(index) for index in range(5)] == [starts[:count] for count in (1, 2, 2, 3, 3)]
    for index in (2, 3, 4):
        log.compact(index)
        assert log.epoch_starts(4) == starts
    assert Log(log.base, FIRST, epoch_starts=starts).epoch_starts(4) == starts
    assert Log(log.base, FIRST).epoch_starts(4) == (log.base,)

    log.reset(Position(TWO, 8), FIRST, starts)
    assert log.epoch_starts(8) == starts
    log.reset(Position(TWO, 9), FIRST)
    assert log.epoch_starts(9) == (Position(TWO, 9),)


def test_only_the_latest_starts_of_epochs_are_kept_and_can_be_encoded() -> None:
    last_index = EPOCH_STARTS_MAX + 5
    later = [command(index, Epoch(index, "a")) for index in range(2, last_index + 1)]
    starts = Log(entries=[members(1, FIRST), *later]).epoch_starts(last_index)
    assert [start.index for start in starts] == [*range(6, last_index + 1)]
    assert unpack_epoch_starts(pack_epoch_starts(starts)) == starts


@pytest.mark.parametrize(
    "value",
    [
        7,
        [],
        [[2, "b"]],
        [[2, b"b", 3]],
        [[-2, "b", 3]],
        [[2, "b", -3]],
        [[2, "b", 2], [2, "b", 3]],
        [[1, "a", 3], [2, "b", 3]],
        [[1, "a", 1], [2, "b", 3], [1, "c", 4]],
    ],
)
def test_malformed_starts_of_epochs_are_refused(value: object) -> None:
    with pytest.raises(ValueError, match="malformed list of epochs"):
        unpack_epoch_starts(msgpack.packb(value))


def test_starts_of_epochs_lead_only_to_a_position_in_their_last_epoch() -> None:
    starts = (Position(ONE, 1), Position(TWO, 3))
    assert [leads_to(starts, Position(TWO, index)) for index in (2, 3, 4)] == [False, True, True]
    assert not leads_to(starts, Position(ONE, 3))


def test_the_size_covers_the_memory_of_entries_that_arrive_one_by_one() -> None:
    log, message = Log(), msgpack.packb(pack_runs([Entry(1, Epoch(1, 32 * "a"), Kind.COMMAND, bytes(50))]))
    tracemalloc.start()
    try:
        for index in range(2_000):
            log.append(unpack_runs(index, msgpack.unpackb(message)))
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.8 * log.size < used_bytes <= log.size
