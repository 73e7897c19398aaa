"""The time that the core sees."""

from __future__ import annotations

import time

from food.core.environment import ITERATION_MS_MAX


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class Clock:
    """Monotonic time in which a pause of this process counts for ITERATION_MS_MAX at most.

    After a pause (a slow disk, a stopped virtual machine) the messages that other nodes sent meanwhile are still in the
    sockets. Measured in real time, those nodes would seem silent. The guardian's watchdog and the agent use real time.
    """

    def __init__(self) -> None:
        self._real_ms = self.now_ms = monotonic_ms()

    def read(self) -> int:
        real_ms = monotonic_ms()
        self.now_ms += min(real_ms - self._real_ms, ITERATION_MS_MAX)
        self._real_ms = real_ms
        return self.now_ms
