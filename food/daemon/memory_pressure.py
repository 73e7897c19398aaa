"""Stops the store from growing while the process is near its memory limit, regardless of the quota.

The quota counts keys, but real usage can be higher: memory freed by many small keys cannot be reused for large ones.
"""

from __future__ import annotations

import os
import weakref

from food.core.raft.replica_state import ReplicaState
from food.core.state import growth
from food.core.state.machine import State
from food.shared.host import memory

STEPS = 8  # the safety margin is divided into this many steps
STEPS_MAX = 16 * STEPS  # with swap or cgroup's memory.high, the free memory can be negative
GROWTH_PART = 4  # the store counts as growing once it has gained this part of a step
LOW_MEMORY_MS = 600_000  # how long history and log stay small after a shortage, so that they do not cause another
OTHERS_EVERY_MS = 1_000


class OtherProcesses:
    """Measures the memory of food's other processes on this node: the guardian, the gateway and their children."""

    def __init__(self) -> None:
        self._guardian = os.getppid()
        self._bytes = self._due_ms = 0

    def used_bytes(self, now_ms: int) -> int:
        if now_ms >= self._due_ms:
            self._bytes, self._due_ms = memory.used_by_process_tree(self._guardian), now_ms + OTHERS_EVERY_MS
        return self._bytes


class MemoryPressure:
    """Computes a temporary limit on the store's size while memory is low.

    Each step by which the free memory falls below the margin sets a limit, which lasts until that memory is back. The
    limit is the size to which the store last grew. A process keeps and reuses the memory of deleted keys, so after a
    deletion the store may grow back to that size, unless that makes the process grow by another step.
    """

    def __init__(self) -> None:
        self.low_memory_until_ms = 0
        self._limits: list[int] = []  # one for each step below the margin; never rising
        self._grown_to = self._shrunk_to = 0  # the store's size when it last grew, and its smallest size since
        self._state: weakref.ref[State] | None = None  # weak, so that a snapshot can free the state that it replaces

    @property
    def size(self) -> int | None:
        """The limit on the store's size, or None if there is enough memory."""
        return self._limits[-1] if self._limits else None

    def check(self, local: ReplicaState, left: int, now_ms: int = 0) -> None:
        """Set, change or lift the limit on the store's size, given that the process can still grow by `left` bytes."""
        margin, size = local.budget.spare // 2, growth.size(local.state)
        step, limits = max(1, margin // STEPS), self._limits
        if not self._state or self._state() is not local.state:
            self._state, self._grown_to, self._shrunk_to = weakref.ref(local.state), size, size
            limits.clear()
        self._shrunk_to = min(self._shrunk_to, size)
        if size - self._shrunk_to >= step // GROWTH_PART:
            self._grown_to = self._shrunk_to = size
        steps = min(STEPS_MAX, (margin - left + step - 1) // step)
        del limits[0 if left > margin + step else max(1, steps) :]  # the first limit lasts a step longer: no flapping
        while len(limits) < steps:
            is_last_step = len(limits) >= STEPS - 1  # no memory is left for finding out whether the store fits
            limits.append(min([size if is_last_step else max(size, self._grown_to), *limits[-1:]]))
        if limits:
            self.low_memory_until_ms = now_ms + LOW_MEMORY_MS
