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
        """The number of operations and their total duration in seconds."""
        return sum(self.counts), self.seconds

    @property
    def buckets(self) -> tuple[tuple[float, int], ...]:
        """Each bounded bucket's upper bound in seconds, with its own (not cumulative) count."""
        return tuple(zip(BOUNDS_S, self.counts, strict=False))
