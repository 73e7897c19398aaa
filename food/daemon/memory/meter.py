"""Measures how much memory the daemon may use, and how much of it is left."""

from __future__ import annotations

import os

from food.shared.host import memory

OTHERS_EVERY_MS = 1_000


class MemoryMeter:
    """Measures the process against the limits that it had when this meter was created."""

    def __init__(self) -> None:
        self.limits = memory.limits()
        self._guardian_pid = os.getppid()
        self._others_bytes = 0  # used by food's other processes: the guardian, the gateway and their children
        self._others_due_ms = 0

    def read_headroom_bytes(self, now_ms: int) -> int:
        """Return by how much the process can still grow, which is negative above a limit."""
        if now_ms >= self._others_due_ms:
            self._others_bytes = memory.used_by_process_tree(self._guardian_pid)
            self._others_due_ms = now_ms + OTHERS_EVERY_MS
        return self.limits.headroom(memory.current_usage(), self._others_bytes)
