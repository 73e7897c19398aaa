"""The memory of streaming calls: watches, lease renewals, Observe, ranges and snapshots.

Rule G6. What one client sends, or fails to read, makes that client slow or ends its own streams. It never ends a
process, or another client's stream. So each streamed response waits for a time slice (G5), and a large one is written
in pieces as its client reads. Whatever a stream holds is charged to a bounded pool of memory, and an event that many
watches share counts once. While a pool is short, streams with a backlog get no more events, and catch up from the
history later. A stream that is then not read for 5 s is ended. No queued event is dropped from a stream that continues,
because its client would not notice the gap. A watch that has missed little does not wait for the memory of such
streams. The pool for open streams does not grow beyond 512 MiB, because they may all end in one iteration. See also
food/gateway/transport/streamed_responses.py.

If a pool is full, a new stream or watch is refused, and a running one waits. Only a stream whose own client has stopped
reading is ended to make room.

Each use has its own pool, because a stream that holds memory for one use may have to wait for another.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import Context
from time import monotonic
from typing import TypeVar

from food.gateway.memory.budget import MIB
from food.gateway.memory.pool import GUARANTEED_BYTES, Charge, Pool
from food.gateway.proto.errors import RESOURCE_EXHAUSTED, EtcdError
from food.gateway.proto.methods import KEEP_ALIVE

STREAM_BYTES = 16 * 1024  # an open stream's tasks and objects
# If all connections close, their streams end in one iteration of the event loop. At about 30 microseconds for a stream,
# this maximum keeps that near a second.
OPEN_BYTES_MAX = 512 * MIB
RENEWAL_BYTES, RENEWALS_MAX = 4 * 1024, 2_048  # in flight at the daemons
# The size of a reply from the history is unknown in advance, so each query reserves an estimate.
FETCH_BYTES_MIN, FETCHES_MAX = 2 * MIB, 32
FETCH_S_MAX = 1.0  # then the reservation ends, or queries that wait for a member that is down would hold up all others
TRIALS_MAX = 2  # queries that run although the history's pool is full
SHORT_LOAD = 0.5  # from here on, a pool may keep a client waiting
UNREAD_S_MAX = 5.0  # while memory is short
CHECK_S = 0.5

TOO_MANY = (
    RESOURCE_EXHAUSTED,
    "food: this node's memory allows this connection no more streams or watches: close some, or use another node",
)

Result = TypeVar("Result")


class StreamMemory:
    def __init__(self, budget_bytes: int, on_refusal: Callable[[str, str], None] = lambda reason, text: None):
        """Derive the pools from the size of the budget for large calls. `on_refusal` counts and logs a refusal."""
        self.open = Pool(min(2 * budget_bytes, OPEN_BYTES_MAX))  # streams and watches themselves
        self.live = Pool(budget_bytes // 2)  # the feed's events, and other responses in the streams' queues
        self.history = Pool(budget_bytes // 2)  # the events of watches that catch up
        self.copies = Pool(budget_bytes // 4)  # large values or pages that are read or encoded for one response
        self.unsent = Pool(budget_bytes // 2)  # in the buffers of connections that wait for their clients
        self.renewals = Pool(RENEWALS_MAX * RENEWAL_BYTES)
        self._first_renewals = Pool(0)  # has only what every connection is guaranteed; see `admit_stream`
        self._trials = Pool(TRIALS_MAX * FETCH_BYTES_MIN)  # see `try_fetch`
        self._on_refusal = on_refusal
        self._fetches: set[Charge] = set()
        self._unread: dict[Callable[[], None], float] = {}  # what aborts each waiting stream, and since when it waits
        self._timer: asyncio.TimerHandle | None = None

    def admit_stream(self, client: Hashable, method_name: str, request_bytes: int) -> Charge:
        """Charge a new stream, with the request that it keeps and its decoded form. Raises EtcdError.

        A connection's first stream of renewals needs no room beside its other streams, or its leases would expire.
        """
        size = STREAM_BYTES + 2 * request_bytes
        is_first_of_renewals = method_name == KEEP_ALIVE and client not in self._first_renewals.bytes_by_client
        if is_first_of_renewals and (charge := self._first_renewals.try_charge(client, size)):
            return charge
        return self.admit(client, size)

    def admit(self, client: Hashable, size: int) -> Charge:
        """Charge a new stream or watch to its connection. Raises EtcdError if there is no room."""
        if charge := self.open.try_charge(client, size):
            return charge
        held = self.open.bytes_by_client.get(client, 0)
        self._on_refusal(
            "streams",
            f"open streams and watches take {self.open.bytes // MIB} of {self.open.bytes_max // MIB} MiB,"
            f" and this connection has {held // MIB} MiB of them; close some, or spread the clients over the nodes",
        )
        raise EtcdError(*TOO_MANY)

    # --- Queries of the history ---

    async def fetch(self, client: Hashable, query: Callable[[], Awaitable[Result]]) -> Result:
        """Run a query of the history once there is room for its result. The caller must charge what it keeps."""
        size = max(FETCH_BYTES_MIN, self.history.bytes_max // FETCHES_MAX)
        while True:
            with await self.history.charge(client, size) as reservation:
                self._fetches.add(reservation)
                try:
                    result = await _run_reserved(query, reservation)
                finally:
                    self._fetches.remove(reservation)
            if self._fetched_load() < 1:
                return result
            del result  # earlier results were larger than their reservations, so this one is fetched again later

    @property
    def is_history_held_up(self) -> bool:
        """Whether `fetch` may have to wait until streams that are not read have been ended."""
        has_unread_streams = self._timer is not None
        return has_unread_streams and (bool(self.history.waiting) or self.history.load >= SHORT_LOAD)

    async def try_fetch(
        self, client: Hashable, query: Callable[[], Awaitable[Result]], size_of: Callable[[Result], int]
    ) -> Result | None:
        """Run a query of the history ahead of those that wait for room. Return None if its result needs room, too.

        Each stream that is not read can hold that room for UNREAD_S_MAX, so a watch that has missed little could
        otherwise wait for minutes.
        """
        with await self._trials.charge(client, FETCH_BYTES_MIN) as reservation:
            result = await _run_reserved(query, reservation)
        size = size_of(result)
        fits = size == 0 or self.history.bytes_by_client.get(client, 0) + size <= GUARANTEED_BYTES
        return result if fits else None

    def _fetched_load(self) -> float:
        reserved = sum(reservation.bytes for reservation in self._fetches)
        return (self.history.bytes - reserved) / self.history.bytes_max

    # --- Clients that do not read ---

    @contextmanager
    def unread(self, abort: Callable[[], None], unsent_bytes: int) -> Iterator[None]:
        """Mark a stream as waiting for its client to read. `abort` ends it if that takes long and memory is short."""
        loop = asyncio.get_running_loop()
        self._unread[abort] = monotonic()
        self._timer = self._timer or loop.call_later(CHECK_S, self._end_unread_streams, context=Context())
        try:
            with Charge(self.unsent, None, unsent_bytes):
                yield
        finally:
            self._unread.pop(abort, None)

    def _end_unread_streams(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(CHECK_S, self._end_unread_streams) if self._unread else None
        if max(self.live.load, self._fetched_load(), self.copies.load, self.unsent.load) < SHORT_LOAD:
            return
        for abort in [abort for abort, since in self._unread.items() if monotonic() - since >= UNREAD_S_MAX]:
            del self._unread[abort]
            abort()
            self._on_refusal(
                "unread", f"ended a stream that was not read for {UNREAD_S_MAX:g} s, because memory for events is short"
            )


async def _run_reserved(query: Callable[[], Awaitable[Result]], reservation: Charge) -> Result:
    """Run a query, and release its reservation early if it takes longer than FETCH_S_MAX."""
    timer = asyncio.get_running_loop().call_later(FETCH_S_MAX, reservation.release, context=Context())
    try:
        return await query()
    finally:
        timer.cancel()
