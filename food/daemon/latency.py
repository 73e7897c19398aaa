"""Counts operations and their durations, for the metrics."""

from __future__ import annotations

from bisect import bisect_left

# The upper bounds of the buckets, from 0.25 ms to 8 s. From 1 ms on they are those of etcd's histograms.
BOUNDS_S = tuple(0.00025 * 2**power for power in range(16))


class Latency:
    """A histogram of durations since the start of the process."""

    __slots__ = ("counts", "seconds")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)  # the last bucket has no upper bound
        self.seconds = 0.0

    def observe(self, seconds: float) -> None:
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.seconds += seconds

    @property
    def total(self) -> tuple[int, float]:
        """Return the number of operations, and the seconds that they took together."""
        return sum(self.counts), self.seconds

    @property
    def buckets(self) -> tuple[tuple[float, int], ...]:
        """Return each bounded bucket's upper bound in seconds, and the number of operations in that bucket alone."""
        return tuple(zip(BOUNDS_S, self.counts, strict=False))
