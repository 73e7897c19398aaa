"""Notices that this machine stood still: the other one of two nodes may have fenced it meanwhile, with an agent that
takes a suspended machine for off (PROTOCOL.md, T9).

It is the guardian's job, because a daemon that waits for its disk is no suspended node.
"""

import time

Clocks = tuple[float, ...]


def read_clocks() -> Clocks:
    """Which of them goes on, or is set forward afterwards, depends on the hypervisor and on the kind of suspension."""
    return time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME), time.time()


class Pauses:
    def __init__(self, clocks: Clocks) -> None:
        self._clocks = clocks

    def since_last(self, clocks: Clocks) -> float:
        """The greatest step forward that any clock has made since the last call, in seconds."""
        before, self._clocks = self._clocks, clocks
        return max(now - then for now, then in zip(clocks, before, strict=True))
