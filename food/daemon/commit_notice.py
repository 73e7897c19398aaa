"""Tells the backup nodes soon about the last commit of a burst, because their watches wait for it.

Every message of the primary carries the commit index. So a steady writer needs no notice, and pays for none.
"""

from __future__ import annotations

from food.core.replica import Replica

NOTICE_MS = 2


class CommitNotice:
    """Makes a heartbeat due once the whole log has been committed for NOTICE_MS, unless one has announced that."""

    def __init__(self, replica: Replica):
        self._replica = replica
        self.announced_commit = 0  # the daemon sets it for each heartbeat
        self.due_ms: int | None = None  # the loop must run by then

    def check(self, now_ms: int) -> None:
        """Start, cancel or fire the timer. Call this before and after an iteration's effects are carried out."""
        primary = self._replica.raft.primary
        local = self._replica.local
        if not primary or not self.announced_commit < local.commit == local.log.last.index:
            self.due_ms = None
        elif self.due_ms is None:
            self.due_ms = now_ms + NOTICE_MS
        elif now_ms >= self.due_ms:
            primary.announce_commit(now_ms)
