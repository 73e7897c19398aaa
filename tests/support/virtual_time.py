"""An asyncio event loop whose clock jumps to the next timer, and other helpers for tests with asyncio."""

from __future__ import annotations

import asyncio
import functools
import selectors

from support.waiting import HANG_TIMEOUT_S


class Clock(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "all tasks wait for each other"
        self.now += timeout
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop in virtual time. It supports neither sockets nor threads."""

    def __init__(self):
        self._clock = Clock()
        super().__init__(self._clock)

    def time(self):
        return self._clock.now


def running(test):
    """Wrap a coroutine function as a synchronous test that runs in real time, and fails instead of hanging."""

    async def limited(**fixtures):
        async with asyncio.timeout(2 * HANG_TIMEOUT_S):
            await test(**fixtures)

    return functools.wraps(test)(lambda **fixtures: asyncio.run(limited(**fixtures)))


def virtually(test):
    """Wrap a coroutine function as a synchronous test that runs in virtual time."""

    @functools.wraps(test)
    def run(**fixtures):
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(test(**fixtures))

    return run


def now():
    return asyncio.get_running_loop().time()


async def settled():
    """Let all other tasks run until they block on a timer, socket or thread."""
    for _ in range(200):
        await asyncio.sleep(0)


async def until(found):
    """Wait until `found()` is true, letting other tasks run. This is the async version of `eventually`."""
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not found():
            await asyncio.sleep(0.001)
