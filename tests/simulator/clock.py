"""A node's monotonic clock, which has its own origin and speed, and can jump forward.

The real clock (food/daemon/clock.py) counts a pause as at most ITERATION_MS_MAX. Here the jumps are longer, and the
speeds differ more than on any real machine.
"""

from __future__ import annotations

SPEEDS = (0.5, 0.9, 1.0, 1.1, 2.0)


class Clock:
    def __init__(self, zero_ms: int = 0) -> None:
        self._base_ms, self._since_ms = zero_ms, 0
        self._speed = 1.0

    def read(self, sim_ms: int) -> int:
        return self._base_ms + int((sim_ms - self._since_ms) * self._speed)

    def change(self, sim_ms: int, *, speed: float = 1.0, leap_ms: int = 0) -> None:
        """Jump forward by `leap_ms`, then run at `speed`."""
        self._base_ms, self._since_ms = self.read(sim_ms) + leap_ms, sim_ms
        self._speed = speed
