"""Backpressure on the memory for one connection's unread responses. Calls wait for memory; none is refused.

A response's size is unknown in advance. So a call starts once there is memory for a response as large as the recent
ones, and keeps its reservation until the response is sent. Of the calls that need several pages, only one runs at a
time.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextvars import Context, ContextVar

BYTES_MAX = 16 * 1024 * 1024
INITIAL_ESTIMATE_BYTES = 2 * 1024 * 1024
# Maximum concurrent calls, because large responses may follow small ones. Writes wait for the disks, so they need more
# concurrency.
READS_MAX, WRITES_MAX = 24, 256


class Reservation:
    """The response memory reserved for one call."""

    __slots__ = ("bytes", "lock_acquisition", "memory")

    def __init__(self, memory: ResponseMemory):
        self.memory, self.bytes = memory, 0
        self.lock_acquisition: asyncio.Task[bool] | None = None  # the task that acquires the paging lock


_CALL: ContextVar[Reservation | None] = ContextVar("call", default=None)


class ResponseMemory:
    def __init__(self, calls_max: int):
        self.bytes = 0
        self.paging_lock = asyncio.Lock()
        self._estimate, self._estimate_min = INITIAL_ESTIMATE_BYTES, BYTES_MAX // calls_max
        self._waiting: deque[tuple[Reservation, asyncio.Future[None]]] = deque()

    async def acquire(self, call: Reservation) -> None:
        """Wait until memory for a response of the estimated size is reserved for `call`.

        Call this in the call's own task. `release` must follow, even after a cancellation.
        """
        _CALL.set(call)
        if self._waiting or not self._try_reserve(call):
            granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append((call, granted))
            try:
                await granted
            except asyncio.CancelledError:
                if (call, granted) in self._waiting:
                    self._waiting.remove((call, granted))
                raise

    def _try_reserve(self, call: Reservation) -> bool:
        if self.bytes and self.bytes + self._estimate > BYTES_MAX:
            return False
        call.bytes = self._estimate
        self.bytes += call.bytes
        return True

    def resize(self, call: Reservation, size: int) -> None:
        """Set the reservation to the response's actual size, and update the estimate for later calls."""
        self._estimate = max(min(size, INITIAL_ESTIMATE_BYTES), self._estimate * 7 // 8, self._estimate_min)
        self.bytes += size - call.bytes
        call.bytes = size

    def release(self, call: Reservation) -> None:
        self.bytes -= call.bytes
        if call.lock_acquisition and not call.lock_acquisition.cancel() and not call.lock_acquisition.cancelled():
            self.paging_lock.release()
        while self._waiting:
            waiting, granted = self._waiting[0]
            if not granted.cancelled():
                if not self._try_reserve(waiting):
                    return
                granted.set_result(None)
            self._waiting.popleft()


async def acquire_paging_lock() -> None:
    """Wait for the lock that lets only one call per connection read a multi-page range at a time.

    Await this before reading beyond the first page. Several tasks of one call may do so. The lock is held until the
    call's response has been sent. Calls without a memory reservation, as in HTTP/1, return at once.
    """
    if call := _CALL.get():
        # An empty context, because this one refers to the call, which would form a cycle.
        call.lock_acquisition = call.lock_acquisition or asyncio.create_task(
            call.memory.paging_lock.acquire(), context=Context()
        )
        await asyncio.shield(call.lock_acquisition)
