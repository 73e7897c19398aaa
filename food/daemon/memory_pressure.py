"""Stops the store's growth while this process is near its limit of memory, whatever the quota says.

The quota counts keys. Real memory may be more: what many small keys have left behind is of no use for large ones.
"""

from __future__ import annotations

from food.core.replica_state import ReplicaState
from food.core.state import growth

STEPS = 8  # of the margin
LEAN_MS = 600_000  # for so long after a shortage, history and log stay small: they would cause the next one


class MemoryPressure:
    """`size` is what the store may grow to here; None while there is memory enough.

    It is the store's size at the moment when memory ran short. A process keeps the memory of deleted keys, and uses it
    again. So after a deletion the store may grow back to that size, unless the process then takes still more.
    """

    def __init__(self) -> None:
        self.size: int | None = None
        self.low_memory_until_ms = 0
        self._left = 0  # when the size was set
        self._state = 0  # the id of the state that had it: a reference would keep that in memory after a snapshot

    def check(self, local: ReplicaState, left: int, now_ms: int = 0) -> None:
        """`left`: by how many bytes the process can still grow."""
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
            self.low_memory_until_ms = now_ms + LEAN_MS
