"""Read a range of keys that takes several requests.

Invariant: all keys of a listing are from one revision. If that revision is lost, the listing raises Compacted.

Pages are cheap and survive a failover, but each one needs the revision to be in the history. An export survives a
compaction, but exists only on one node, which allows few of them. So a listing reads ahead before it returns its first
key, while it can still start again. It uses an export only if it has met a compaction, or is too large to read ahead.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, Protocol

from food.client.errors import Compacted, Refused, Unavailable
from food.client.listing import PAGE_KEYS, ROW, Item, Selection, parse_export, parse_page, parse_rows
from food.client.retry import Request

READ_AHEAD_BYTES_MAX = 8 * 1024 * 1024  # for an iterator, whose keys need not fit into memory
ITEM_BYTES = 200  # the memory that an item takes besides its key and value
EXPORT_TRIES = 4  # a failover ends an export
STALE_CHUNK_TRIES = 8  # if a reply is late, a stale read also goes to a node that lacks the export, and is refused
SPARE_EXPORT_WAIT_S = 1.0  # how long a listing that can go on without an export waits for one
KEEP_EXPORT_S = 3.0  # a node drops an export 10 s after its last request


class Run(Protocol):
    """A function that sends a request, and returns its raw reply."""

    async def __call__(self, request: Request, timeout_s: float | None = None) -> Any: ...


class RangeReader:
    """One attempt to read the selected keys at one revision: `revision`, or the current one if that is 0."""

    def __init__(self, run: Run, selection: Selection, revision: int = 0):
        self._run = run
        self._selection = selection
        self._is_revision_given = bool(revision)
        self.revision = revision
        self.fetched: deque[Item] = deque()  # the items that have not been returned yet
        self._next_key: bytes | None = selection.start  # None after the last key
        self._items_left = selection.limit
        self._export = ""  # the name of the export that has the remaining keys, if any
        self._chunk_number = 0
        self._requested_at = 0.0

    @property
    def has_fetched_all(self) -> bool:
        return self._next_key is None or self._items_left <= 0

    async def begin_export(self, timeout_s: float | None = None) -> None:
        """Make a node retain the keys at its current revision. Call this before the first fetch."""
        assert not self.revision, "the export would have another revision"
        reply = await self._query("export", (self._selection.start, self._selection.end), timeout_s)
        self._export, self.revision, _ = parse_export(reply)

    async def read_ahead(self, bytes_max: float) -> None:
        """Fetch keys until there are no more, or until they take `bytes_max` of memory."""
        while not self.has_fetched_all and bytes_max > 0:
            items = await self._fetch()
            bytes_max -= sum(len(key) + len(value) + ITEM_BYTES for key, value, _ in items)

    async def items(self) -> AsyncIterator[Item]:
        """Yield the keys, and fetch more as needed. Keep the export from expiring while the caller works on them."""
        while True:
            while self.fetched:
                yield self.fetched.popleft()
                if self._export and not self.has_fetched_all and time.monotonic() > self._requested_at + KEEP_EXPORT_S:
                    with suppress(Refused):  # chunk 0 does not exist, but requesting it resets the export's timer
                        await self._query("export", (self._export, 0))
            if self.has_fetched_all:
                return
            await self._fetch()

    async def _fetch(self) -> list[Item]:
        """Fetch the next keys, append them to `fetched`, and return them."""
        items = await self._fetch_chunk() if self._export else await self._fetch_page()
        del items[self._items_left :]
        self._items_left -= len(items)
        self.fetched += items
        return items

    async def _fetch_chunk(self) -> list[Item]:
        self._chunk_number += 1
        for _ in range(STALE_CHUNK_TRIES if self._selection.stale else 1):
            try:
                rows = parse_rows(await self._query("export", (self._export, self._chunk_number)), ROW)
            except Refused:
                continue
            self._next_key = rows[-1][0] + b"\0" if rows else None
            return [Item(key, b"" if self._selection.keys_only else value, revision) for key, value, revision in rows]
        self._export = ""  # the export is lost, but the history may still have its revision
        return []

    async def _fetch_page(self) -> list[Item]:
        assert self._next_key is not None
        selection = self._selection
        args = self._next_key, selection.end, min(self._items_left, PAGE_KEYS), selection.keys_only, self.revision
        try:
            page = parse_page(await self._query("rows", args), self._next_key)
        except Refused as error:
            if error.code != "future" or self._is_revision_given:
                raise
            text = f"the listing has moved to a node that has not reached its revision {self.revision}"
            raise Compacted(f"{text}: read the keys again", 0) from None
        self.revision = self.revision or page.revision
        self._next_key = page.next
        return page.items

    async def _query(self, op: str, args: tuple[Any, ...], timeout_s: float | None = None) -> Any:
        self._requested_at = time.monotonic()
        return await self._run(Request("s" if self._selection.stale else "r", op, args), timeout_s)


async def begin_listing(run: Run, selection: Selection, read_ahead_bytes_max: float) -> RangeReader:
    """Return a reader that has fetched all selected keys, or the first `read_ahead_bytes_max` of them."""
    with suppress(Compacted):
        paged = RangeReader(run, selection)
        await paged.read_ahead(read_ahead_bytes_max)
        if paged.has_fetched_all:
            return paged
        try:
            return await _begin_with_export(run, selection, read_ahead_bytes_max, SPARE_EXPORT_WAIT_S)
        except Unavailable:  # other clients are using all exports
            return paged
    for _ in range(EXPORT_TRIES - 1):
        with suppress(Compacted):
            return await _begin_with_export(run, selection, read_ahead_bytes_max)
    return await _begin_with_export(run, selection, read_ahead_bytes_max)


async def _begin_with_export(
    run: Run, selection: Selection, read_ahead_bytes_max: float, wait_s: float | None = None
) -> RangeReader:
    reader = RangeReader(run, selection)
    await reader.begin_export(wait_s)
    await reader.read_ahead(read_ahead_bytes_max)
    return reader
