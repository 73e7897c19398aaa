"""An amount of memory that the gateway's clients share, so that none can take all of it."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Hashable
from contextvars import Context

from food.gateway.memory.budget import FREE_BYTES

GUARANTEED_BYTES = 2 * FREE_BYTES  # for each connection, even if the pool is full: enough for three streams


class Charge:
    """Bytes that count against a pool until `release` is called, or until the last reference to this object is gone.

    The latter suits data that many streams share: it counts once, and for exactly as long as it is in memory.
    """

    __slots__ = ("_client", "_pool", "bytes")

    def __init__(self, pool: Pool, client: Hashable, size: int):
        """Charge `size` bytes, even if the pool is full. `client` is None for data that belongs to no single client."""
        self._pool = pool
        self._client = client
        self.bytes = size
        pool.bytes += size
        if client is not None:
            pool.bytes_by_client[client] += size

    def release(self, *_: object) -> None:
        size = self.bytes
        if not size:
            return
        self.bytes = 0
        pool, client = self._pool, self._client
        pool.bytes -= size
        if client is not None:
            pool.bytes_by_client[client] -= size
            if not pool.bytes_by_client[client]:
                del pool.bytes_by_client[client]
        if pool.waiting:
            pool.grant_soon()

    def __enter__(self) -> Charge:
        return self

    __exit__ = __del__ = release


class Pool:
    """A client, which is one connection, gets more only while it holds less than what is still free.

    So a single client gets half, as in food/daemon/memory/reply_backlog.py. The last charge may exceed the limit,
    because a large one would otherwise never fit. Clients that wait take turns.
    """

    def __init__(self, bytes_max: int):
        self.bytes_max = bytes_max
        self.bytes = 0
        self.bytes_by_client: defaultdict[Hashable, int] = defaultdict(int)
        # The sizes that are wanted, by client. The client that was served last is last.
        self.waiting: dict[Hashable, dict[asyncio.Future[Charge], int]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None  # set until a due call of `_grant` is scheduled

    @property
    def load(self) -> float:
        """The part of the pool that is in use. It can exceed 1."""
        return self.bytes / self.bytes_max

    def room(self, client: Hashable) -> int:
        """Return how many more bytes a client may be charged at once, and stay within its share."""
        held = self.bytes_by_client.get(client, 0)
        return max(0, GUARANTEED_BYTES - held, (self.bytes_max - self.bytes - held) // 2)

    def try_charge(self, client: Hashable, size: int) -> Charge | None:
        held = self.bytes_by_client.get(client, 0)
        if held + size <= GUARANTEED_BYTES or held + self.bytes < self.bytes_max:
            return Charge(self, client, size)
        return None

    async def charge(self, client: Hashable, size: int) -> Charge:
        """Wait until the client may have `size` more bytes, and charge them."""
        may_pass = not self.waiting or (client not in self.waiting and size <= GUARANTEED_BYTES)
        if may_pass and (charge := self.try_charge(client, size)):
            return charge
        self._loop = asyncio.get_running_loop()
        granted: asyncio.Future[Charge] = self._loop.create_future()
        self.waiting.setdefault(client, {})[granted] = size
        self.grant_soon()  # it may only have waited for the turn of clients that hold too much
        try:
            return await granted
        finally:
            self._stop_waiting(client, granted)

    def _stop_waiting(self, client: Hashable, granted: asyncio.Future[Charge]) -> None:
        if granted in (queue := self.waiting.get(client, {})):
            del queue[granted]
            if not queue:
                del self.waiting[client]

    def grant_soon(self) -> None:
        """Have the waiting clients served. The garbage collector may call this at any time, and in any thread."""
        loop, self._loop = self._loop, None
        if loop and not loop.is_closed():
            loop.call_soon_threadsafe(self._grant, context=Context())

    def _grant(self) -> None:
        self._loop = asyncio.get_running_loop()
        clients = [*self.waiting]
        while clients:
            clients = [client for client in clients if self._grant_next(client) and client in self.waiting]

    def _grant_next(self, client: Hashable) -> bool:
        """Serve a client's oldest request, and return False if there is no room for it."""
        granted, size = next(iter(self.waiting[client].items()))
        if not granted.cancelled():
            charge = self.try_charge(client, size)
            if charge is None:
                return False
            granted.set_result(charge)
            self.waiting[client] = self.waiting.pop(client)
        self._stop_waiting(client, granted)
        return True
