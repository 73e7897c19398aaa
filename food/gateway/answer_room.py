"""The memory for the answers that one connection has asked for and not read."""

from __future__ import annotations

import asyncio
from collections import deque

BYTES_MAX = 16 * 1024 * 1024
FIRST_GUESS_BYTES = 2 * 1024 * 1024
GUESS_BYTES_MIN = 16 * 1024  # so at most 1,024 calls run at a time


class AnswerRoom:
    """An answer's size is known only when it is there. So a call begins if there is room for one as large as the recent
    ones, or if it is the only one. Calls wait in the order in which they came, and none is refused."""

    def __init__(self) -> None:
        self.bytes = 0
        self._guess = FIRST_GUESS_BYTES
        self._waiting: deque[asyncio.Future[int]] = deque()

    def take(self) -> int:
        """Returns how much room the call has got; 0: it must `wait`."""
        return 0 if self._waiting else self._take()

    def _take(self) -> int:
        if self.bytes and self.bytes + self._guess > BYTES_MAX:
            return 0
        self.bytes += self._guess
        return self._guess

    async def wait(self) -> int:
        given: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._waiting.append(given)
        try:
            return await given
        except asyncio.CancelledError:
            if not given.cancelled():
                self.release(given.result())
            elif given in self._waiting:
                self._waiting.remove(given)
            raise

    def resize(self, room: int, size: int) -> int:
        """The answer is there. Returns the room that the call has from here on."""
        self._guess = max(size, self._guess * 7 // 8, GUESS_BYTES_MIN)
        self.bytes += size - room
        return size

    def release(self, room: int) -> None:
        self.bytes -= room
        while self._waiting:
            if not self._waiting[0].cancelled():
                if not (given := self._take()):
                    return
                self._waiting[0].set_result(given)
            self._waiting.popleft()
