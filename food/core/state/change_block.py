"""A stretch of consecutive changes, which can be searched by key once somebody needs that."""

from __future__ import annotations

from bisect import bisect_left
from typing import NamedTuple

from food.core.state.rows import Row

CHANGE_BYTES = 230  # of memory that a change takes besides its key and the row before, with its share of an index


class Change(NamedTuple):
    """One key's. All changes of one command have the same revision, and it changes a key once at most."""

    revision: int
    key: bytes
    row: Row | None  # None: deleted
    before: Row | None


# A change in a block is a plain tuple: every write makes one, and it is made in half the time.
PlainChange = tuple[int, bytes, Row | None, Row | None]


class KeyIndex(NamedTuple):
    """What some changes did, in the order of keys."""

    keys: list[bytes]
    rows: list[Row | None]  # of those keys, before the first of the changes
    created: list[bytes]  # a key is here as often as it was created
    deleted: list[bytes]

    @classmethod
    def of(cls, changes: list[PlainChange]) -> KeyIndex:
        first = {key: before for _, key, _, before in reversed(changes)}
        keys = sorted(first)
        created = sorted([key for _, key, _, before in changes if before is None])
        deleted = sorted([key for _, key, row, _ in changes if row is None])
        return cls(keys, [*map(first.__getitem__, keys)], created, deleted)

    def growth(self, start: bytes, end: bytes | None) -> int:
        """How many more keys a range has after the changes than before."""
        return len(index_range(self.created, start, end)) - len(index_range(self.deleted, start, end))


def index_range(keys: list[bytes], start: bytes, end: bytes | None) -> range:
    """Where the keys from `start` on and before `end` are in a sorted list."""
    first = bisect_left(keys, start)
    return range(first, len(keys) if end is None else bisect_left(keys, end, first))


class Block:
    """A revision's changes may lie in several blocks."""

    __slots__ = ("bytes", "changes", "index", "saved")

    def __init__(self, changes: list[PlainChange], size: int = 0, saved: int = 0):
        self.changes = changes
        self.bytes = size
        self.saved = saved  # so many of the changes were handed to the store
        self.index: KeyIndex | None = None  # only of a block that is full

    @property
    def first(self) -> int:
        return self.changes[0][0]

    @property
    def last(self) -> int:
        return self.changes[-1][0]
