"""An event loop whose clock jumps to the next timer, so that tasks can sleep for minutes in no time."""

from __future__ import annotations

import asyncio
import selectors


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
