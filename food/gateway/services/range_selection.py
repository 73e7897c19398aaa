"""Apply a range request's filters, sort order and limit to its rows, as etcd does.

A range read takes time for every key in its range, even if it has a limit or a revision filter. A limit or a revision
filter does save memory: the read then needs 1 MiB plus about twice the size of its result. Sorting by value without a
limit holds all values in memory, even with `keys_only`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from operator import itemgetter
from typing import TypeVar

from food.gateway.memory.budget import charge, rows_bytes
from food.gateway.proto.key_values import KeyValues
from food.gateway.proto.messages import Message
from food.shared.wire.queries import ROW_CREATED, ROW_KEY, ROW_REVISION, ROW_VALUE, ROW_VERSION, Row

LARGE_KEYS = 10_000  # this many keys take about 0.05 s to convert
COLUMNS = (ROW_KEY, ROW_VERSION, ROW_CREATED, ROW_REVISION, ROW_VALUE)  # by SortTarget
NONE, ASCEND, DESCEND = 0, 1, 2  # SortOrder
KEY, VALUE = 0, 4  # SortTarget
BOUNDS = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")

Result = TypeVar("Result")


def needs_no_values(request: Message) -> bool:
    return bool(request["count_only"] or (request["keys_only"] and request["sort_target"] != VALUE))


def is_selective(request: Message) -> bool:
    """Return whether the response to a range request may omit rows of the range, or their values."""
    return request["limit"] > 0 or needs_no_values(request) or any(request[name] for name in BOUNDS)


def limit_comes_first(request: Message) -> bool:
    """Return whether a range request has a limit that can be applied in key order, before any sorting.

    As in etcd, that is so if it has no revision filter, and either no sort order or ascending keys.
    """
    as_stored = request["sort_order"] == NONE or (request["sort_order"], request["sort_target"]) == (ASCEND, KEY)
    return request["limit"] > 0 and as_stored and not any(request[name] for name in BOUNDS)


def build_response(request: Message, rows: list[Row], count: int | None = None) -> Message:
    """Build a RangeResponse without its header, by applying the request's filters, sort order and limit to `rows`.

    `rows` is the whole range, in key order. If `count`, the range's number of keys, is given, `rows` may omit rows that
    affect neither the result nor `more`.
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
    """Return the rows, given in key order, sorted as the range request specifies. Ties stay in key order."""
    target, descends = request["sort_target"], request["sort_order"] == DESCEND
    if target == KEY:
        return rows[::-1] if descends else rows
    return sorted(rows, key=itemgetter(COLUMNS[target]), reverse=descends)


class Selection:
    """A collector of a range read's pages, which keeps only the rows that may pass the request's filters and limit.

    Pages may come in any order. Between pages it holds at most twice the request's limit, plus two rows. Its peak size
    counts against the gateway's memory budget.
    """

    def __init__(self, request: Message, first_page: list[Row]):
        """Start collecting rows for the range `request`, beginning with `first_page`.

        The caller has already counted that page against the memory budget.
        """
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
        """Add a page of a range's rows, and drop rows that the request's filters or limit exclude.

        Raises EtcdError if the memory budget is exhausted.
        """
        self._append(page)
        if self._limit and len(self._rows) > 2 * (self._limit + 1):
            await self._trim()
        if self._bytes > self._charged_bytes:
            charge(self._bytes - self._charged_bytes)
            self._charged_bytes = self._bytes

    async def finish(self) -> tuple[list[Row], list[Row]]:
        """Return the kept rows, and those of them that the client will receive, both in key order.

        The first list may have one extra row beyond the request's limit, which only shows that there are more keys.
        """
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
        """Return the rows that rank within the request's limit, in key order, and their size in bytes.

        One extra row is kept, so that the response can set `more`. Without a limit, all rows are returned.
        """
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
    """Return the result of `work`, running it in a thread if `row_count` is large.

    The guardian (the gateway's supervisor) kills a gateway whose event loop stalls.
    """
    return work() if row_count < LARGE_KEYS else await asyncio.to_thread(work)
