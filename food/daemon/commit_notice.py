"""Tells the backup nodes soon about the last commit of a burst, because their watches wait for it.

Rule W10. A backup node learns of a commit from the primary's next message. If a peer's poll reply says that it has had
a watch request within a minute, the primary sends a heartbeat 2 ms after the last commit of a burst. Otherwise, that
peer's watchers would wait up to 100 ms for the regular heartbeat, as its first watcher still may until the next poll.

Every message of the primary carries the commit index. So a writer without pauses needs no notice. For any other writer,
a notice doubles the number of messages, so none is sent unless a peer reports that its clients use watches.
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
        self._is_wanted = False

    def on_poll_reply(self) -> None:
        """Update whether any peer wants notices. Call this after the core has handled a poll reply."""
        self._is_wanted = any(peer.reply.is_watched for peer in self._replica.peers.known.values())
        if not self._is_wanted:
            self.due_ms = None

    def check(self, now_ms: int) -> None:
        """Start, cancel or fire the timer. Call this before and after an iteration's effects are carried out."""
        if not self._is_wanted:
            return
        primary = self._replica.raft.primary
        local = self._replica.local
        if not primary or not self.announced_commit < local.commit == local.log.last.index:
            self.due_ms = None
        elif self.due_ms is None:
            self.due_ms = now_ms + NOTICE_MS
        elif now_ms >= self.due_ms:
            primary.announce_commit(now_ms)
