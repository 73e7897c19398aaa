"""The keys as they were at an older revision: today's, corrected by what has changed since."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Protocol

from sortedcontainers import SortedList

from food.core.state.change_block import KeyIndex, index_range
from food.core.state.commands import SCAN_MAX
from food.core.state.recent_changes import RecentChanges
from food.core.state.result import Result
from food.core.state.rows import Row
from food.shared.queries import Page

CORRECTIONS_MAX = 20_000  # for one page: about 10 ms
SHARES = (1024, 256, 64, 16, 4, 1)  # keys that a page takes from each index, if it cannot take all
PAGE_KEYS_MIN = 500  # of today's keys that a page looks at: most of them may be new
NOT_SORTED_YET = Result("busy", {"text": "the changes since that revision are being sorted: try again"})


class State(Protocol):
    """What is needed of the replicated state."""

    revision: int
    compacted: int
    work: int
    rows: dict[bytes, Row]
    keys: SortedList
    recent: RecentChanges

    def count(self, start: bytes, end: bytes | None) -> int:
        """How many keys a range has."""

    def page_of(
        self, keys: Iterator[bytes], rows: Mapping[bytes, Row], limit: int, keys_only: bool
    ) -> tuple[list[Any], bytes | None]:
        """A page of these keys, and the next key if there are more."""


def present_keys(state: State, start: bytes, end: bytes | None) -> Iterator[bytes]:
    if end == start + b"\0":  # one key needs no search
        return iter([start] if start in state.rows else [])
    found: Iterator[bytes] = state.keys.irange(start, end, inclusive=(True, False))
    return found


def rows_at(state: State, revision: int, start: bytes, end: bytes | None, limit: int, keys_only: bool) -> Result:
    """A page as it was at one revision, and that revision: the next pages can show the same moment.

    If much has changed since, the page may end early, even before it has found a key.
    """
    present = present_keys(state, start, end)
    if revision == state.revision:
        page: Page = *state.page_of(present, state.rows, limit, keys_only), revision
        return Result(0, page)
    most = min(SCAN_MAX, max(limit, PAGE_KEYS_MIN))
    keys = [*islice(present, most + 1)]
    to = keys[most] if len(keys) > most else end
    indexes = _indexes(state, revision, start, to)
    if isinstance(indexes, Result):
        return indexes
    changed, to, looked_at = _corrections(indexes, start, to)
    state.work += (len(keys) + looked_at) // 2
    rows = {key: state.rows[key] for key in keys if key not in changed and (to is None or key < to)}
    rows |= {key: row for key, row in changed.items() if row}
    found, following = state.page_of(iter(sorted(rows)), rows, limit, keys_only)
    page = found, following or (None if to == end else to), revision
    return Result(0, page)


def count_at(state: State, revision: int, start: bytes, end: bytes | None) -> Result:
    indexes = [] if revision == state.revision else _indexes(state, revision, start, end)
    if isinstance(indexes, Result):
        return indexes
    return Result(0, state.count(start, end) - sum(index.growth(start, end) for index in indexes))


def check_revision(state: State, revision: int) -> Result | None:
    """Why that revision cannot be read."""
    recent = state.recent
    if revision > state.revision:
        return Result("future", {"text": f"revision {revision} is still to come: this node is at {state.revision}"})
    oldest = max(state.compacted, recent.since)
    if revision < oldest:
        text = f"revision {revision} can no longer be read here, only those from {oldest} on"
        return Result("compacted", {"text": text, "revision": oldest})
    if jump := recent.jump_containing(revision):
        return Result("compacted", {"text": f"this cluster never had revision {revision}", "revision": jump.end})
    return None


def _indexes(state: State, revision: int, start: bytes, end: bytes | None) -> list[KeyIndex] | Result:
    """Of the changes since that revision, or why it cannot be read."""
    if refused := check_revision(state, revision):
        return refused
    recent = state.recent
    before = recent.work
    indexes = recent.indexes(revision, start, end)
    state.work += recent.work - before
    return NOT_SORTED_YET if indexes is None else indexes


def _corrections(
    indexes: Sequence[KeyIndex], start: bytes, end: bytes | None
) -> tuple[dict[bytes, Row | None], bytes | None, int]:
    """The keys of a range that have changed, with their rows as they were; None: there was no such key.

    If those are too many, only the range's beginning is looked at. So the second result is where that ends, which is
    after `start`. The third is how many rows were looked at.
    """
    places = [index_range(index.keys, start, end) for index in indexes]
    for share in SHARES:
        if sum(map(len, places)) <= CORRECTIONS_MAX:
            break
        cuts = [index.keys[place[share]] for index, place in zip(indexes, places, strict=True) if len(place) > share]
        end = min(cuts, default=end)
        places = [index_range(index.keys, start, end) for index in indexes]
    found: dict[bytes, Row | None] = {}
    for index, place in zip(reversed(indexes), reversed(places), strict=True):  # the oldest row stays
        found.update(zip(index.keys[place.start : place.stop], index.rows[place.start : place.stop], strict=True))
    return found, end, sum(map(len, places))
