"""Time for tasks: an event loop whose clock jumps to the next timer, and waits that no busy machine cuts short."""

from __future__ import annotations

import asyncio
import selectors

from support.waiting import HANG_TIMEOUT_S


class Clock(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "all tasks wait for each other"
        self.now += timeout
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """Without sockets and threads."""

    def __init__(self):
        self._clock = Clock()
        super().__init__(self._clock)

    def time(self):
        return self._clock.now


def now():
    return asyncio.get_running_loop().time()


async def settled():
    """Lets all other tasks go as far as they can without a timer, socket or thread."""
    for _ in range(200):
        await asyncio.sleep(0)


async def until(found):
    """As `eventually`, while the other tasks go on."""
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not found():
            await asyncio.sleep(0.001)
