"""etcd's RangeStream call: the response to Range in chunks, which the gateway reads only as its client takes them.

Invariant: the chunks, merged in order, equal the response that Range had at the first chunk's revision. Only the last
one has the header, `more` and `count`, so a stream that ends with an error cannot be mistaken for a whole response.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import NamedTuple

from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.memory import budget
from food.gateway.memory.pool import Charge, Pool
from food.gateway.proto.errors import FUTURE_REVISION, UNIMPLEMENTED, EtcdError, refuse_if
from food.gateway.proto.key_values import KeyValues, PagedKeyValues
from food.gateway.proto.messages import Message
from food.gateway.scheduler import current_source
from food.gateway.services.kv import CHANGING, PAGE_KEYS, Kv, Span, check, columns_bytes, span
from food.gateway.services.range_selection import ASCEND, BOUNDS, KEY, NONE
from food.shared.wire import queries

PAGE_BYTES = 3 * budget.MIB // 2  # an estimate, reserved until the page has arrived
PAGE_COPIES = 3  # in memory while a page is encoded and sent

# etcd's errors
NO_SORT_ORDERS = UNIMPLEMENTED, "RangeStream does not support custom sort orders"
NO_FILTERS = UNIMPLEMENTED, "RangeStream does not support revision filters"


class StreamedPage(NamedTuple):
    kvs: KeyValues
    size_bytes: int
    next_key: bytes | None  # None at the end of the range
    revision: int  # at which it was read
    store_revision: int


class RangeStream:
    def __init__(self, daemons: Daemons, identity: Identity, kv: Kv, pool: Pool):
        """Prepare to serve streams whose pages are charged to `pool`."""
        self._daemons, self._identity, self._kv, self._pool = daemons, identity, kv, pool

    async def range_stream(self, requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
        async for request in requests:
            check(request, "request_range")
            order, target = request["sort_order"], request["sort_target"]
            refuse_if(order != NONE and (order, target) != (ASCEND, KEY), NO_SORT_ORDERS)
            refuse_if(any(request[name] for name in BOUNDS), NO_FILTERS)
            # etcd accepts a sort target without an order, which means ascending. Sorting needs all keys at once.
            read = self._read_whole if target != KEY or request["count_only"] else self._read_pages
            async with aclosing(read(request)) as chunks:
                async for chunk in chunks:
                    yield {"range_response": chunk}
                    del chunk  # its memory is no longer charged while the stream waits for the next

    async def _read_whole(self, request: Message) -> AsyncGenerator[Message, None]:
        """Yield the response of Range in chunks, and charge it until the stream ends, as for that call."""
        budget.begin_call(budget.STREAM_ACCOUNT.get(), budget.GRPC_COPIES)
        response = await self._kv.range(request)
        kvs = response.pop("kvs", ())
        for at in range(0, len(kvs), PAGE_KEYS):
            yield {"kvs": kvs[at : at + PAGE_KEYS]}
        yield response

    async def _read_pages(self, request: Message) -> AsyncGenerator[Message, None]:
        """Yield a chunk for each page of a range, and then the last chunk. Only one page is in memory at a time."""
        stale, limit, client = request["serializable"], max(0, request["limit"]), current_source()
        if stale:
            await self._kv.catch_up.wait()
        next_key: bytes | None
        next_key, end = span(request)
        revision = max(0, request["revision"])
        count = newest = 0
        page_keys = PAGE_KEYS
        try:
            while next_key is not None and not 0 < limit <= count:
                with await self._pool.charge(client, PAGE_COPIES * PAGE_BYTES):
                    keys_max = min(page_keys, limit - count) if limit else page_keys
                    page = await self._read_page(request, (next_key, end), keys_max, revision)
                with Charge(self._pool, client, PAGE_COPIES * page.size_bytes):
                    if page.kvs:
                        yield {"kvs": page.kvs}
                next_key, revision = page.next_key, page.revision
                newest = newest or page.store_revision
                count += len(page.kvs)
                # The daemon examines that many keys, however few fit in a page. An empty page says nothing about that.
                page_keys = min(PAGE_KEYS, 2 * len(page.kvs) or page_keys)
                del page
            left_count = 0
            if next_key is not None:
                left_count = await self._daemons.query(queries.count(next_key, end, revision), stale=stale)
        except EtcdError as error:
            # The client named no revision, so a later query has reached a node that lags behind the first one.
            refuse_if(error.args == FUTURE_REVISION and request["revision"] <= 0, CHANGING)
            raise
        yield {"header": self._identity.header(newest), "more": left_count > 0, "count": count + left_count}

    async def _read_page(self, request: Message, keys: Span, keys_max: int, revision: int) -> StreamedPage:
        stale = request["serializable"]
        if request["keys_only"]:
            rows_query = queries.rows(*keys, keys_max, True, revision)
            (rows, next_key, at), newest = await self._kv.query_page(rows_query, revision, stale)
            return StreamedPage(KeyValues(rows), budget.rows_bytes(rows), next_key, at, newest)
        columns_query = queries.columns(*keys, keys_max, revision)
        (columns, next_key, at), newest = await self._kv.query_page(columns_query, revision, stale)
        kvs = PagedKeyValues()
        kvs.pages.append(columns)
        return StreamedPage(kvs, columns_bytes(columns), next_key, at, newest)
