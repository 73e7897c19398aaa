"""The memory for the answers that one connection has asked for and not read. Calls wait for it, and none is refused.

An answer's size is known only when it is there. So a call begins if there is room for one as large as the recent ones,
and keeps its room until the answer has left. Of the calls that turn out to need several pages, one goes on at a time.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextvars import Context, ContextVar

BYTES_MAX = 16 * 1024 * 1024
FIRST_GUESS_BYTES = 2 * 1024 * 1024
# However small the recent answers were, large ones may follow. Writes wait for the disks, so they need more at a time.
READS_MAX, WRITES_MAX = 24, 256


class Reservation:
    """One call's share of the room."""

    __slots__ = ("bytes", "lock_acquisition", "memory")

    def __init__(self, memory: ResponseMemory):
        self.memory, self.bytes = memory, 0
        self.lock_acquisition: asyncio.Task[bool] | None = None  # takes the lock for several pages


_CALL: ContextVar[Reservation | None] = ContextVar("call", default=None)


class ResponseMemory:
    def __init__(self, calls_max: int):
        self.bytes = 0
        self.paging_lock = asyncio.Lock()
        self._guess, self._guess_min = FIRST_GUESS_BYTES, BYTES_MAX // calls_max
        self._waiting: deque[tuple[Reservation, asyncio.Future[None]]] = deque()

    async def acquire(self, call: Reservation) -> None:
        """In the call's own task. `release` must follow, even if this is cancelled."""
        _CALL.set(call)
        if self._waiting or not self._give(call):
            given: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append((call, given))
            try:
                await given
            except asyncio.CancelledError:
                if (call, given) in self._waiting:
                    self._waiting.remove((call, given))
                raise

    def _give(self, call: Reservation) -> bool:
        if self.bytes and self.bytes + self._guess > BYTES_MAX:
            return False
        call.bytes = self._guess
        self.bytes += call.bytes
        return True

    def resize(self, call: Reservation, size: int) -> None:
        """The answer is there."""
        self._guess = max(min(size, FIRST_GUESS_BYTES), self._guess * 7 // 8, self._guess_min)
        self.bytes += size - call.bytes
        call.bytes = size

    def release(self, call: Reservation) -> None:
        self.bytes -= call.bytes
        if call.lock_acquisition and not call.lock_acquisition.cancel() and not call.lock_acquisition.cancelled():
            self.paging_lock.release()
        while self._waiting:
            waiting, given = self._waiting[0]
            if not given.cancelled():
                if not self._give(waiting):
                    return
                given.set_result(None)
            self._waiting.popleft()


async def acquire_paging_lock() -> None:
    """To be awaited before a call reads more than a first page. It may do so in several tasks."""
    if call := _CALL.get():
        # An empty context, because this one refers to the call, which would form a cycle.
        call.lock_acquisition = call.lock_acquisition or asyncio.create_task(
            call.memory.paging_lock.acquire(), context=Context()
        )
        await asyncio.shield(call.lock_acquisition)
