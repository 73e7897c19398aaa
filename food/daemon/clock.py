"""The monotonic clock that the daemon passes to the core."""

from __future__ import annotations

import time

from food.core.state.leases import ITERATION_MS_MAX


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class Clock:
    """A monotonic clock that skips long pauses: it advances by at most ITERATION_MS_MAX between two reads.

    After a pause (a slow disk, a suspended VM), the peers' messages are still waiting in the sockets. Measured in real
    time, those peers would appear silent. The guardian's watchdog and the agent use real time.
    """

    def __init__(self) -> None:
        self.real_ms = self.now_ms = monotonic_ms()  # both as of the last read

    def read(self) -> int:
        """Advance the clock by the elapsed time, but at most ITERATION_MS_MAX, and return it in milliseconds."""
        real_ms = monotonic_ms()
        elapsed_ms = real_ms - self.real_ms
        self.now_ms += elapsed_ms if elapsed_ms < ITERATION_MS_MAX else ITERATION_MS_MAX
        self.real_ms = real_ms
        return self.now_ms
