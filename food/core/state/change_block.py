"""Blocks of consecutive changes in the history, with an index by key that is built on demand."""

from __future__ import annotations

from typing import NamedTuple

from food.core.state.rows import Row
from food.core.state.sorted_keys import check_keys, find_position

CHANGE_BYTES = 230  # memory per change, including its share of an index but not its key and previous row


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


class Block:
    """Consecutive changes in the history. One revision's changes may span several blocks."""

    __slots__ = ("bytes", "changes", "index", "saved")

    def __init__(self, changes: list[PlainChange], size: int = 0):
        self.changes = changes
        self.bytes = size
        self.saved = 0  # number of changes already handed to storage
        self.index: KeyIndex | None = None  # only full blocks are indexed

    @property
    def first(self) -> int:
        return self.changes[0][0]

    @property
    def last(self) -> int:
        return self.changes[-1][0]
