"""Blocks of consecutive changes in the history, with their indexes by key."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Sequence
from operator import itemgetter
from typing import NamedTuple

from food.core.state.rows import Row
from food.core.state.sorted_keys import check_keys, find_position

CHANGE_BYTES = 230  # memory per change, including its share of the indexes but not its key and previous row
KEY_OF_CHANGE = itemgetter(1)


class Change(NamedTuple):
    """A change of one key. A command's changes share one revision, and it changes each key at most once."""

    revision: int
    key: bytes
    row: Row | None  # None: deleted
    before: Row | None


# Blocks store changes as plain tuples: every write creates one, and that takes half the time of a NamedTuple.
PlainChange = tuple[int, bytes, Row | None, Row | None]


class KeyIndex(NamedTuple):
    """An index over a sequence of key changes, for reads at a revision before them.

    It lists the changed keys in sorted order, each with its row before its first change, and the keys that were
    created and deleted.
    """

    keys: list[bytes]
    rows: list[Row | None]  # each key's row before its first change
    created: list[bytes]  # a key appears once for each time it was created
    deleted: list[bytes]

    @classmethod
    def of(cls, changes: list[PlainChange]) -> KeyIndex:
        """Build the index. Raise RowDamaged if a key is damaged, because it would be sorted to the wrong place."""
        check_keys([key for _, key, _, _ in changes])
        first = {key: before for _, key, _, before in reversed(changes)}
        keys = sorted(first)
        created = sorted([key for _, key, _, before in changes if before is None])
        deleted = sorted([key for _, key, row, _ in changes if row is None])
        return cls(keys, [*map(first.__getitem__, keys)], created, deleted)

    def growth(self, start: bytes, end: bytes | None) -> int:
        """Return the net number of keys that the changes added to [start, end)."""
        return len(index_range(self.created, start, end)) - len(index_range(self.deleted, start, end))


def index_range(keys: list[bytes], start: bytes, end: bytes | None) -> range:
    """Return the positions of the keys in [start, end) in a sorted list. Raise RowDamaged as `find_position` does."""
    first = find_position(keys, start)
    return range(first, len(keys) if end is None else max(first, find_position(keys, end)))


def has_key_in(keys: list[bytes], start: bytes, end: bytes | None) -> bool:
    """Return whether a sorted list has a key in [start, end). Raise RowDamaged as `find_position` does."""
    first = find_position(keys, start)
    return first < len(keys) and (end is None or keys[first] < end)


class PositionIndex:
    """An index over a sequence of key changes, for watches. It finds the changes to a key range without a scan."""

    __slots__ = ("_positions", "keys")

    def __init__(self, changes: Sequence[PlainChange]):
        """Build the index. Raise RowDamaged if a key is damaged, because its watchers would miss the change."""
        keys = [*map(KEY_OF_CHANGE, changes)]
        check_keys(keys)
        positions = sorted(range(len(keys)), key=keys.__getitem__)
        self.keys: list[bytes] = [*map(keys.__getitem__, positions)]  # sorted, with a key once for each of its changes
        self._positions = array("I", positions)  # where each of those changes is in the sequence

    def positions(self, start: bytes, end: bytes | None) -> list[int]:
        """Return the positions of the changes to the keys in [start, end), in ascending order."""
        found = index_range(self.keys, start, end)
        return sorted(self._positions[found.start : found.stop])


EMPTY_INDEX = PositionIndex(())


class Block:
    """Consecutive changes in the history. One revision's changes may span several blocks."""

    __slots__ = ("bytes", "changes", "group_keys", "index", "position_index", "saved")

    def __init__(self, changes: list[PlainChange], size: int = 0):
        self.changes = changes
        self.bytes = size
        self.saved = 0  # number of changes already handed to storage
        self.index: KeyIndex | None = None  # only full blocks are indexed
        self.position_index = EMPTY_INDEX  # lacks the changes that were appended after it was built
        self.group_keys: list[bytes] | None = None  # in a group's first block: the changed keys of all, sorted

    @property
    def first(self) -> int:
        return self.changes[0][0]

    @property
    def last(self) -> int:
        return self.changes[-1][0]

    @property
    def is_indexed(self) -> bool:
        """Whether `position_index` has all changes."""
        return len(self.position_index.keys) == len(self.changes)

    def select(self, first: int, start: bytes, end: bytes | None) -> list[PlainChange]:
        """Return the changes to the keys in [start, end) from the position `first` on. Raises RowDamaged."""
        index = self.position_index
        found: list[PlainChange] = []
        if first < len(index.keys) and has_key_in(index.keys, start, end):
            positions = index.positions(start, end)
            found += map(self.changes.__getitem__, positions[bisect_left(positions, first) :])
        if not self.is_indexed:
            unindexed = self.changes[max(first, len(index.keys)) :]
            check_keys([*map(KEY_OF_CHANGE, unindexed)])
            found += [change for change in unindexed if start <= change[1] and (end is None or change[1] < end)]
        return found
