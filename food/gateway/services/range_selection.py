"""Apply a range request's filters, sort order and limit to its rows, as etcd does."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from operator import itemgetter
from typing import TypeVar

from food.gateway.memory.budget import FREE_BYTES, charge, rows_bytes
from food.gateway.proto.key_values import KeyValues
from food.gateway.proto.messages import Message
from food.shared.queries import ROW_CREATED, ROW_KEY, ROW_REVISION, ROW_VALUE, ROW_VERSION, Row

LARGE_KEYS = 10_000  # this many keys take about 0.05 s to convert
COLUMNS = (ROW_KEY, ROW_VERSION, ROW_CREATED, ROW_REVISION, ROW_VALUE)  # by SortTarget
NONE, ASCEND, DESCEND = 0, 1, 2  # SortOrder
KEY, VALUE = 0, 4  # SortTarget
BOUNDS = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")

Result = TypeVar("Result")


def needs_no_values(request: Message) -> bool:
    return bool(request["count_only"] or (request["keys_only"] and request["sort_target"] != VALUE))


def limit_comes_first(request: Message) -> bool:
    """Return whether the limit applies before the sort, as it does in etcd if no order is given."""
    as_stored = request["sort_order"] == NONE or (request["sort_order"], request["sort_target"]) == (ASCEND, KEY)
    return request["limit"] > 0 and as_stored and not any(request[name] for name in BOUNDS)


def build_response(request: Message, rows: list[Row], count: int | None = None) -> Message:
    """Build the response from rows in key order.

    `rows` is the whole range. If `count` is given, it may omit rows that affect neither the result nor `more`.
    """
    count = len(rows) if count is None else count
    if request["count_only"]:
        return {"count": count}
    limit = request["limit"]
    if limit_comes_first(request):
        rows = rows[: limit + 1]
    elif any(request[name] for name in BOUNDS):
        rows = _within_bounds(request, rows)
    if request["sort_order"] or request["sort_target"]:
        rows = _in_requested_order(request, rows)
    more = 0 < limit < len(rows)
    rows = rows[:limit] if more else rows
    if request["keys_only"] and any(map(itemgetter(ROW_VALUE), rows)):
        rows = [[key, b"", *numbers] for key, _, *numbers in rows]
    return {"kvs": KeyValues(rows), "more": more, "count": count}


def _within_bounds(request: Message, rows: list[Row]) -> list[Row]:
    least, most, created, created_last = (request[name] for name in BOUNDS)
    rows = [row for row in rows if least <= row[ROW_REVISION] <= (most or row[ROW_REVISION])]
    return [row for row in rows if created <= row[ROW_CREATED] <= (created_last or row[ROW_CREATED])]


def _in_requested_order(request: Message, rows: list[Row]) -> list[Row]:
    """Sort rows that are in key order. Ties stay in that order."""
    target, descends = request["sort_target"], request["sort_order"] == DESCEND
    if target == KEY:
        return rows[::-1] if descends else rows
    return sorted(rows, key=itemgetter(COLUMNS[target]), reverse=descends)


class Selection:
    """Collect the pages of a range, in any order, and keep only the rows that its response may need.

    Between pages it holds at most twice the limit, plus two rows. The running call is charged for the peak.
    """

    def __init__(self, request: Message, first_page: list[Row]):
        """Start a selection with `first_page`, which the caller has already charged to the memory budget."""
        self._request = request
        self._has_bounds = any(request[name] for name in BOUNDS)
        self._limit = max(0, request["limit"])
        self._rows: list[Row] = []
        self._bytes, self._charged_bytes = 0, rows_bytes(first_page)
        self.count = 0
        # Whether the rows can be chosen without their values, and some may be dropped: then fetch the values last.
        may_drop_rows = self._has_bounds or self._limit > 0
        self.defers_values = may_drop_rows and request["sort_target"] != VALUE and not needs_no_values(request)
        self.keys_only = self.defers_values or needs_no_values(request)  # how to read the later pages
        self._append(first_page)

    async def add(self, page: list[Row]) -> None:
        """Add a page of rows. Raises EtcdError if the memory budget is exhausted."""
        self._append(page)
        if self._limit and len(self._rows) > 2 * (self._limit + 1):
            await self._trim()
        if self._bytes - self._charged_bytes > FREE_BYTES:
            charge(self._bytes - self._charged_bytes)
            self._charged_bytes = self._bytes

    async def finish(self) -> tuple[list[Row], list[Row]]:
        """Return the rows for `build_response`, and the subset whose values it needs, both in key order."""
        await self._trim()
        return self._rows, await in_thread_if_large(self._returned_rows, len(self._rows))

    def _append(self, page: list[Row]) -> None:
        self.count += len(page)
        if not self._request["count_only"]:
            rows = _within_bounds(self._request, page) if self._has_bounds else page
            self._rows += rows
            self._bytes += rows_bytes(rows)

    async def _trim(self) -> None:
        self._rows, self._bytes = await in_thread_if_large(self._best_rows, len(self._rows))

    def _best_rows(self) -> tuple[list[Row], int]:
        """Return the rows within the limit plus one, which signals `more`, and their size in bytes."""
        rows = sorted(self._rows, key=itemgetter(ROW_KEY))
        if not self._limit:
            return rows, self._bytes
        ranked = rows if limit_comes_first(self._request) else _in_requested_order(self._request, rows)
        rows = sorted(ranked[: self._limit + 1], key=itemgetter(ROW_KEY))
        return rows, rows_bytes(rows)

    def _returned_rows(self) -> list[Row]:
        if not 0 < self._limit < len(self._rows):
            return self._rows
        dropped = _in_requested_order(self._request, self._rows)[-1]
        return [row for row in self._rows if row is not dropped]


async def in_thread_if_large(work: Callable[[], Result], row_count: int) -> Result:
    """Run work on many rows in a thread: if the event loop stalled, the guardian would kill the process."""
    return work() if row_count < LARGE_KEYS else await asyncio.to_thread(work)
