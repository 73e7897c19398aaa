"""Decides how much memory the daemon's parts may use, and stops the store from growing while memory is low.

The quota counts keys, but real usage can be higher: memory freed by many small keys cannot be reused for large ones.
"""

from __future__ import annotations

import weakref

from food.conditions.quota import format_mib
from food.core.memory_budget import MIB, MemoryBudget
from food.core.raft.replica_state import ReplicaState
from food.core.state import growth
from food.core.state.machine import State
from food.daemon.memory.meter import MemoryMeter
from food.shared.logger import Logger
from food.shared.wire.guardian_packets import Settings

MARGIN_STEPS = 8  # the safety margin is divided into this many steps
STEPS_MAX = 16 * MARGIN_STEPS  # with swap or cgroup's memory.high, the free memory can be negative
GROWTH_STEP_DIVISOR = 4  # the store counts as growing once it has gained this part of a step
LOW_MEMORY_MS = 600_000  # how long history and log stay small after a shortage, so that they do not cause another


class MemoryControl:
    """Turns the settings and the measured memory into a budget and a low-memory quota, and logs shortages."""

    def __init__(self, settings: Settings, logger: Logger):
        self.pressure = MemoryPressure()
        self.is_low = False  # memory is low, or was within LOW_MEMORY_MS
        self._low_until_ms = 0
        self._logger = logger
        self.configure(settings)

    def configure(self, settings: Settings) -> None:
        """Compute `full_budget` from the settings and the process's current limits."""
        self._meter = MemoryMeter()
        self._history_mib = settings.get("history_mib")
        self.full_budget = MemoryBudget.of(self._meter.limits.memory, settings.get("quota_mib"), self._history_mib)
        self._warn_below_history_mib = float("inf")

    def measure(self, local: ReplicaState, now_ms: int) -> int:
        """Update `pressure` and `is_low` from a new measurement, and return by how much the process can still grow."""
        headroom_bytes = self._meter.read_headroom_bytes(now_ms)
        former_quota = self.pressure.quota
        self.pressure.update(local, headroom_bytes)
        if (quota := self.pressure.quota) is not None:
            self._low_until_ms = now_ms + LOW_MEMORY_MS
            if former_quota is None:
                text = f"{max(0, headroom_bytes) // MIB} of {local.budget.memory // MIB} MiB are left"
                self._logger.warning(f"low memory: {text}; the store may not grow beyond {format_mib(quota)}")
        elif former_quota is not None:
            self._logger.notice("low memory cleared: this node has enough memory again")
        self.is_low = now_ms < self._low_until_ms
        return headroom_bytes

    def current_budget(self, state: State, *, defragmenting: bool) -> MemoryBudget:
        """Return `full_budget`, with less history and log as far as the node's situation requires.

        Warn if that leaves less than `history_mib`, and again each time that the history has halved.
        """
        budget = self.full_budget.for_state_size(growth.size(state))
        if self.is_low:
            budget = budget.for_low_memory()
        if defragmenting:
            budget = budget.for_defragmenting()
        allowed_mib = budget.history // MIB
        if allowed_mib < min(self._history_mib or 0, self._warn_below_history_mib):
            self._warn_below_history_mib = allowed_mib / 2
            text = f"history_mib is {self._history_mib}, but this node's memory allows only {allowed_mib}"
            self._logger.warning(f"{text}: keeping less history; lower history_mib, or give this node more memory")
        return budget

    def warn_if_quota_exceeds_memory(self) -> None:
        budget = self.full_budget
        if budget.quota > budget.default_quota:
            text = f"quota_mib is {budget.quota // MIB}, but this node's memory allows {budget.default_quota // MIB}"
            self._logger.warning(f"{text}: food may run out of memory; lower quota_mib, or add memory")


class MemoryPressure:
    """Computes a temporary limit on the store's size while memory is low.

    Each step by which the free memory falls below the margin sets a limit, which lasts until that memory is back. The
    limit is the size to which the store last grew. A process keeps and reuses the memory of deleted keys, so after a
    deletion the store may grow back to that size, unless that makes the process grow by another step.
    """

    def __init__(self) -> None:
        self._limits: list[int] = []  # one for each step below the margin; never rising
        self._size_at_last_growth = self._smallest_size_since = 0  # of the store
        self._state: weakref.ref[State] | None = None  # weak, so that a snapshot can free the state that it replaces

    @property
    def quota(self) -> int | None:
        """The limit on the store's size, or None if there is enough memory."""
        return self._limits[-1] if self._limits else None

    def update(self, local: ReplicaState, headroom_bytes: int) -> None:
        """Set, change or lift the limit on the store's size, given by how much the process can still grow.

        `_limits` is a stack whose top applies. It has one limit for each step by which the headroom is below a margin.
        """
        margin, size, limits = local.budget.spare // 2, growth.size(local.state), self._limits
        step = max(1, margin // MARGIN_STEPS)
        if not self._state or self._state() is not local.state:  # the first call, or a snapshot was installed
            self._state = weakref.ref(local.state)
            self._size_at_last_growth = self._smallest_size_since = size
            limits.clear()
        self._smallest_size_since = min(self._smallest_size_since, size)
        if size - self._smallest_size_since >= step // GROWTH_STEP_DIVISOR:
            self._size_at_last_growth = self._smallest_size_since = size
        steps_below_margin = min(STEPS_MAX, (margin - headroom_bytes + step - 1) // step)  # rounded up
        has_recovered = headroom_bytes > margin + step  # the first limit lasts a step longer, to avoid flapping
        del limits[0 if has_recovered else max(1, steps_below_margin) :]
        while len(limits) < steps_below_margin:
            is_last_step = len(limits) >= MARGIN_STEPS - 1  # no memory is left for finding out whether the store fits
            limit = size if is_last_step else max(size, self._size_at_last_growth)
            limits.append(min(limit, limits[-1]) if limits else limit)
