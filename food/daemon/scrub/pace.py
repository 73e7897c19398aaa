"""How often the scrubber checks the data, and how much processor time it may use for that.

The shares of memory and disk add up to less than 2 % of a core. A store of 2 GiB gets a pass every 100 minutes.
"""

from __future__ import annotations

from food.core.memory_budget import MIB

SMALL_STORE_BYTES = 10 * MIB  # of keys and values
PERIOD_MS = 30_000  # between the beginnings of two passes over a small store; proportionally longer for a larger one
PERIOD_MS_MAX = 12 * 3_600_000
FIRST_PASS_MS = 10_000  # a start has just verified everything, and a node is busiest then
DISK_SHARE = 0.01
# Clients wait for a step in memory. A large store is almost always being checked, so it gets fewer steps.
SMALL_MEMORY_SHARE, LARGE_MEMORY_SHARE = 0.008, 0.004


def is_small(state_bytes: int) -> bool:
    return state_bytes <= SMALL_STORE_BYTES


def memory_share(state_bytes: int) -> float:
    return SMALL_MEMORY_SHARE if is_small(state_bytes) else LARGE_MEMORY_SHARE


def disk_share(state_bytes: int, *, is_memory_in_pass: bool) -> float:
    """Return the disk's share. A small store must meet its minute, so its disk also gets what memory leaves unused."""
    return DISK_SHARE + (SMALL_MEMORY_SHARE if is_small(state_bytes) and not is_memory_in_pass else 0)


class Pace:
    """The schedule of the passes over one copy, with a token bucket of processor time."""

    def __init__(self, burst_s: float, now_ms: int):
        self.is_in_pass = False
        self.credit_s = 0.0  # a step may run while this is positive, and its cost is then subtracted
        self._burst_s = burst_s
        self._earned_ms = now_ms
        self._first_pass_ms = now_ms + FIRST_PASS_MS
        self._began_ms: int | None = None

    def earn(self, share: float, now_ms: int) -> None:
        self.credit_s = min(self._burst_s, self.credit_s + share * (now_ms - self._earned_ms) / 1000)
        self._earned_ms = now_ms

    def begin_pass_if_due(self, state_bytes: int, now_ms: int) -> bool:
        period_ms = min(PERIOD_MS_MAX, max(PERIOD_MS, PERIOD_MS * state_bytes // SMALL_STORE_BYTES))
        if self.is_in_pass or now_ms < (self._first_pass_ms if self._began_ms is None else self._began_ms + period_ms):
            return False
        self.is_in_pass, self._began_ms = True, now_ms
        return True

    def begin_again(self, now_ms: int) -> None:
        """Schedule the next pass as after a start."""
        self._began_ms, self._first_pass_ms = None, now_ms + FIRST_PASS_MS
