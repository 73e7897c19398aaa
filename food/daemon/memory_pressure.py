"""Stops the store from growing while the process is near its memory limit, regardless of the quota.

The quota counts keys, but real usage can be higher: memory freed by many small keys cannot be reused for large ones.
"""

from __future__ import annotations

from food.core.replica_state import ReplicaState
from food.core.state import growth

STEPS = 8  # the safety margin is divided into this many steps
LOW_MEMORY_MS = 600_000  # how long history and log stay small after a shortage, so that they do not cause another


class MemoryPressure:
    """Computes a temporary limit on the store's size while memory is low.

    `size` is that limit, or None if there is enough memory. It is the store's size when memory ran low. A process keeps
    and reuses the memory of deleted keys, so after a deletion the store may grow back to that size, unless the
    process's usage keeps rising.
    """

    def __init__(self) -> None:
        self.size: int | None = None
        self.low_memory_until_ms = 0
        self._left = 0  # the free memory when `size` was set
        self._state = 0  # id() of the measured state; a reference would keep it alive after a snapshot replaced it

    def check(self, local: ReplicaState, left: int, now_ms: int = 0) -> None:
        """Set, lower or lift the limit on the store's size, given that the process can still grow by `left` bytes."""
        margin, state = local.budget.spare // 2, local.state
        step = margin // STEPS
        if left > margin + step:
            self.size = None
        elif self.size is None or id(state) != self._state:
            self.size = growth.size(state) if left < margin else None
            self._left, self._state = left, id(state)
        elif left < self._left - step:
            self.size, self._left = min(self.size, growth.size(state)), left
        if self.size is not None:
            self.low_memory_until_ms = now_ms + LOW_MEMORY_MS
