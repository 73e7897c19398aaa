"""The in-memory Raft log: the entries after the compacted prefix, and the memberships among them.

This module knows nothing of roles, promises or the disk. Invariants: indexes rise by one from `base.index` + 1;
epochs never decrease; the last membership in the log is in effect, whether or not it is committed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import islice, pairwise
from operator import attrgetter
from typing import Any

import msgpack

from food.core.raft.messages import MEMBERS, START, Entry, Epoch, Member, MemberList, Position, data_bytes
from food.core.state.callers import split_caller
from food.shared.wire.unpack import is_uint63, new, unpack_one

MEMBERS_MAX = 1_000  # when decoding; Corosync's node lists are far shorter
VERSION_DIGITS_MAX = 9
FIRST_ENTRIES = 4  # a log's first entries travel in one message, so that a store has all or none (protocol.md, M12)
ENTRY_BYTES = 180  # memory per entry besides its data, provided that entries share their Epoch object
EPOCH_STARTS_MAX = 1_000  # about 45 bytes each, on disk and in a snapshot's header

# The first position of each of a log's latest epochs, ascending and without a gap. They give the epoch of any entry
# from the first position on, even a compacted one. Only that first position may lie after its epoch's real start.
EpochStarts = tuple[Position, ...]


def pack_members(members: MemberList, caller: bytes = b"") -> bytes:
    """Encode a member list as the data of a MEMBERS entry, with the stamped `caller` who has asked for it, if any."""
    fields = [members.number, members.cluster, [list(member) for member in members.members]]
    if members.away or members.replaces or members.witness:  # the trailing fields are optional
        fields += [list(members.away), list(members.replaces)]
    if members.witness:
        fields.append(members.witness)
    packed: bytes = msgpack.packb(fields)
    return caller + packed


def unpack_members(data: bytes) -> MemberList:
    """Decode the data of a MEMBERS entry; raise ValueError if it is malformed."""
    match unpack_one(split_caller(data)[1] if len(data) > 1 else data, MEMBERS_MAX):
        case [number, str(cluster), [*members]] if is_uint63(number):
            return MemberList(number, cluster, tuple(map(_member, members)))
        case [number, str(cluster), [*members], [*away], [*replaces], *witness] if (
            is_uint63(number) and len(witness) <= 1 and all(type(name) is str for name in away + replaces + witness)
        ):
            return MemberList(number, cluster, tuple(map(_member, members)), tuple(away), tuple(replaces), *witness)
    raise ValueError("malformed membership entry in the log: expected [version, cluster ID, members]")


def pack_version(version: int) -> bytes:
    """Encode a log version as the data of a VERSION entry."""
    return b"%d" % version


def unpack_version(data: bytes) -> int:
    """Decode the data of a VERSION entry; raise ValueError if it is malformed."""
    if not data.isdigit() or len(data) > VERSION_DIGITS_MAX:
        raise ValueError("malformed format version entry in the log: expected a decimal number")
    return int(data)


def pack_epoch_starts(starts: EpochStarts) -> bytes:
    packed: bytes = msgpack.packb([[*epoch, index] for epoch, index in starts])
    return packed


def unpack_epoch_starts(data: bytes) -> EpochStarts:
    """Decode the result of `pack_epoch_starts`; raise ValueError if it is malformed."""
    match unpack_one(data, EPOCH_STARTS_MAX):
        case [_, *_] as values:
            starts = tuple(map(_epoch_start, values))
            if all(one.epoch < later.epoch and one.index < later.index for one, later in pairwise(starts)):
                return starts
    raise ValueError("malformed list of epochs: expected at least one, in ascending order")


def _epoch_start(value: Any) -> Position:
    match value:
        case [number, str(candidate), index] if is_uint63(number) and is_uint63(index):
            return Position(Epoch(number, candidate), index)
    raise ValueError("malformed list of epochs: each must be [number, store ID, first index]")


def leads_to(starts: EpochStarts, position: Position) -> bool:
    """Return whether `position` lies in the last epoch of `starts`."""
    return starts[-1].epoch == position.epoch and starts[-1].index <= position.index


def _member(value: Any) -> Member:
    match value:
        case [str(node), str(store)]:
            return Member(node, store)
    raise ValueError("malformed membership entry in the log: each member must be [node name, store ID]")


class Log:
    """Entries from `base.index` + 1 to `last.index`. The first index is 1."""

    def __init__(
        self,
        base: Position = START,
        members: MemberList | None = None,
        entries: Iterable[Entry] = (),
        epoch_starts: EpochStarts = (),
    ):
        """Create a log that continues after `base`. `epoch_starts` are those up to there, if they are known."""
        self.base = self.last = base
        self._compacted_starts = epoch_starts or (base,)
        self._entries: list[Entry] = []
        self.appended_bytes = self._removed_bytes = 0  # of memory, approximately
        self._set_lists([(base.index, members)] if members else [])
        self.append(entries)

    def _set_lists(self, lists: list[tuple[int, MemberList]]) -> None:
        """Replace the log's memberships, which are (index of its entry, member list), ascending.

        The first one may be from the compacted part.
        """
        self._lists = lists
        # The current membership, committed or not; None before bootstrap. A write reads it a dozen times.
        self.members = lists[-1][1] if lists else None
        self.members_index = lists[-1][0] if lists else 0  # of the entry that set it
        self.voters = self.members.stores if self.members else ()  # its store IDs

    @property
    def members_number(self) -> int:
        """The version number of the current membership; 0 before bootstrap."""
        return self.members.number if self.members else 0

    @property
    def size(self) -> int:
        """Bytes of memory that the entries take, approximately."""
        return self.appended_bytes - self._removed_bytes

    def entry(self, index: int) -> Entry:
        assert self.base.index < index <= self.last.index, f"entry {index} is not in the log"
        return self._entries[index - self.base.index - 1]

    def between(self, after: int, upto: int) -> list[Entry]:
        """Return the entries from `after` + 1 through `upto`, which may be none."""
        if upto <= after:
            return []
        assert self.base.index <= after and upto <= self.last.index, f"entries {after + 1} to {upto} are not in the log"
        return self._entries[after - self.base.index : upto - self.base.index]

    def size_between(self, after: int, upto: int) -> int:
        """Return the part of `size` that the entries from `after` + 1 through `upto` take."""
        entries = self.between(after, upto)
        return ENTRY_BYTES * len(entries) + data_bytes(entries)

    def position(self, index: int) -> Position:
        """Return the (epoch, index) position of the entry at `index`, which may be the compacted base."""
        return self.base if index == self.base.index else new(Position, (self.entry(index).epoch, index))

    def epoch_starts(self, index: int) -> EpochStarts:
        """Return where the latest epochs begin, up to that of the entry at `index`, which may be the compacted base."""
        starts = self._compacted_starts
        assert leads_to(starts, self.base), f"the compacted log ends in {self.base}, not after {starts[-1]}"
        last_epoch = self.position(index).epoch
        while starts[-1].epoch < last_epoch:
            first = self._entries[bisect_right(self._entries, starts[-1].epoch, key=attrgetter("epoch"))]
            starts = (*starts, Position(first.epoch, first.index))[-EPOCH_STARTS_MAX:]
        return starts

    def members_at(self, index: int) -> MemberList | None:
        """Return the membership in effect at log index `index`."""
        for entry_index, members in reversed(self._lists):  # not a generator: every tick calls this many times
            if entry_index <= index:
                return members
        return None

    def members_after(self, index: int) -> list[MemberList]:
        """Return the memberships of the entries after `index`."""
        return [members for entry_index, members in self._lists if entry_index > index]

    def index_of(self, members: MemberList) -> int:
        """Return the index of the entry that set `members`, or the base index if it was compacted.

        `members` must be an object that this log returned.
        """
        return next(entry_index for entry_index, listed in self._lists if listed is members)

    def has(self, position: Position) -> bool:
        """Return whether the log contains `position`, and thus the same prefix (log matching, Raft 5.3)."""
        if position == self.last:  # the usual case
            return True
        return self.base.index <= position.index < self.last.index and self.position(position.index) == position

    def after(self, index: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return as many entries after `index` as fit in `bytes_max`, but at least one if any exists.

        After index 0, return at least FIRST_ENTRIES.
        """
        start = stop = index - self.base.index
        entries, end, size = self._entries, len(self._entries), 0
        while stop < end:
            size += len(entries[stop].data) + 16
            if size > bytes_max and stop > start and (index or stop >= FIRST_ENTRIES):
                break
            stop += 1
        return tuple(entries[start:stop])

    def append(self, entries: Iterable[Entry]) -> None:
        last_epoch, last_index = self.last
        for entry in entries:
            index, epoch, kind, data = entry
            assert index == last_index + 1, f"entry {index} after {last_index}: a hole"
            assert epoch is last_epoch or epoch >= last_epoch, f"entry {index}: epoch {epoch} after {last_epoch}"
            last_epoch, last_index = epoch, index
            self._entries.append(entry)
            self.appended_bytes += ENTRY_BYTES + len(data)
            if kind == MEMBERS:
                self._set_lists([*self._lists, (index, unpack_members(data))])
        self.last = new(Position, (last_epoch, last_index))

    def truncate(self, index: int) -> None:
        """Remove the entries from `index` on, reverting any membership changes among them."""
        assert self.base.index < index, f"cannot cut at {index}: compacted up to {self.base.index}"
        before = self.position(index - 1)
        self._remove(index - self.base.index - 1, len(self._entries))
        self.last = before
        self._set_lists([(since, members) for since, members in self._lists if since < index])

    def compact(self, index: int) -> None:
        """Discard the entries through `index`, which the state machine has already applied."""
        position, members = self.position(index), self.members_at(index)
        assert members is not None, "a committed log has a membership"
        self._compacted_starts = self.epoch_starts(index)
        self._remove(0, index - self.base.index)
        self.base = position
        self._set_lists([(index, members), *((since, later) for since, later in self._lists if since > index)])

    def _remove(self, start: int, stop: int) -> None:
        removed = self._entries[start:stop]
        self._removed_bytes += ENTRY_BYTES * len(removed) + data_bytes(removed)
        del self._entries[start:stop]

    def compaction_index(self, bytes_max: int, entries_max: int) -> int:
        """Return the index to compact through so that at most `bytes_max` bytes of entries remain.

        The index is lower if that would remove more than `entries_max` entries.
        """
        index, size = self.base.index, self.size
        for entry in islice(self._entries, entries_max):
            if size <= bytes_max:
                break
            index, size = entry.index, size - ENTRY_BYTES - len(entry.data)
        return index

    def reset(self, base: Position, members: MemberList, epoch_starts: EpochStarts = ()) -> Sequence[Entry]:
        """Reset the log to start after a snapshot at position `base`, and return the entries that were kept.

        The entries after `base` are kept only if the log contains that position.
        """
        suffix = self._entries[base.index - self.base.index :] if self.has(base) else []
        self._remove(0, len(self._entries))
        self.base = self.last = base
        self._compacted_starts = epoch_starts or (base,)
        self._set_lists([(base.index, members)])
        self.append(suffix)
        return suffix
