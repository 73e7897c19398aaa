"""The last changes, with the rows as they were before. Watches and reads at a recent revision are served from here.

Every member keeps its own window, which begins anew with each start and each installed snapshot. So windows differ, and
no command's effect or answer may depend on them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from operator import itemgetter
from typing import NamedTuple

from sortedcontainers import SortedDict

from food.core.rows import Row

WINDOW_BYTES_MAX = 64 * 1024 * 1024
CHANGE_BYTES = 210  # of memory that a change takes besides its key and the row before
DROPPED_MAX = 10_000  # changes that may be dropped before the list is cut, because cutting copies what remains


class Change(NamedTuple):
    """One key's. All changes of one command have the same revision, and it changes a key once at most."""

    revision: int
    key: bytes
    row: Row | None  # None: deleted
    before: Row | None


# A change in the window is a plain tuple: every write makes one, and it is made in half the time.
PlainChange = tuple[int, bytes, Row | None, Row | None]
REVISION = itemgetter(0)
# This takes a dropped change's place in the list, so that its rows leave the memory.
GONE: PlainChange = (0, b"", None, None)


class RecentChanges:
    def __init__(self, revision: int):
        self.since = revision  # every change after this revision is here
        self._changes: list[PlainChange] = []
        self._dropped = 0  # so many at the beginning of the list count no more
        self._bytes = 0
        # By key: (revision, the row before). Made for the first read at an older revision.
        self._by_key: SortedDict | None = None

    def add(self, revision: int, key: bytes, row: Row | None, before: Row | None) -> None:
        """The arguments are those of `Change`."""
        self._changes.append((revision, key, row, before))
        self._bytes += CHANGE_BYTES + len(key) + len(before or b"")
        if self._by_key is not None:
            self._by_key.setdefault(key, deque()).append((revision, before))
        while self._bytes > WINDOW_BYTES_MAX:
            self._drop()

    def forget(self, revision: int) -> None:
        """Drops what changed up to this revision."""
        self._by_key = None  # much may go at once: then it is faster to make this again
        while self._dropped < len(self._changes) and self._changes[self._dropped][0] <= revision:
            self._drop()
        self.since = max(self.since, revision)

    def _drop(self) -> None:
        """Drops the oldest change. Others of its revision may stay for a while, but nobody is served from them."""
        self.since, key, _, before = self._changes[self._dropped]
        self._changes[self._dropped] = GONE
        self._dropped += 1
        self._bytes -= CHANGE_BYTES + len(key) + len(before or b"")
        if self._by_key is not None:
            self._by_key[key].popleft()
            if not self._by_key[key]:
                del self._by_key[key]
        if self._dropped >= DROPPED_MAX:
            del self._changes[: self._dropped]
            self._dropped = 0

    def after(self, revision: int) -> Iterator[Change]:
        """What changed after this revision, oldest first."""
        assert revision >= self.since, f"changes up to {self.since} are gone, asked for those after {revision}"
        first = bisect_right(self._changes, revision, self._dropped, key=REVISION)
        return (Change(*self._changes[number]) for number in range(first, len(self._changes)))

    # --- The state at an older revision ---

    def changed_keys(self, first: bytes, end: bytes | None) -> Iterator[bytes]:
        """All keys from `first` on and before `end` that have changed lately, in order."""
        found: Iterator[bytes] = self._index().irange(first, end, inclusive=(True, False))
        return found

    def row_at(self, revision: int, key: bytes, row: Row | None) -> Row | None:
        """`row` is the key's present one."""
        for changed_at, before in reversed(self._index().get(key, ())):
            if changed_at <= revision:
                break
            row = before
        return row

    def _index(self) -> SortedDict:
        if self._by_key is None:
            by_key: dict[bytes, deque[tuple[int, Row | None]]] = {}
            for revision, key, _, before in self._changes[self._dropped :]:
                by_key.setdefault(key, deque()).append((revision, before))
            self._by_key = SortedDict(by_key)  # it sorts faster than it inserts
        return self._by_key
