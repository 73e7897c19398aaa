"""Keep the peers from taking a long loop iteration for the loss of this node (protocol.md, O11).

While an iteration makes progress, the node repeats its last heartbeat or acknowledgment. To a peer, that is a duplicate
from the network: it promises and confirms nothing new. A node that hangs repeats nothing.

The exception is a single long call into SQLite, such as a checkpoint or a VACUUM. A thread then repeats the message
for a limited time, while the loop's thread waits and uses no socket (food/daemon/storage/sync_progress.py).
"""

from __future__ import annotations

from collections import deque

from food.core.raft.messages import Ack, Heartbeat
from food.core.replica import Replica

REPEAT_MS = 200
# Repetitions may cover this much of any WINDOW_MS of real time. Otherwise a crawling node would keep its role for good.
COVERED_MS_MAX, WINDOW_MS = 3_000, 60_000


class Keepalive:
    """Decides when the daemon repeats a message. Its times are real, unlike those of the core's clock."""

    def __init__(self) -> None:
        self.last_sent: Heartbeat | Ack | None = None
        self._repeated_ms = 0
        self._covered: deque[tuple[int, int]] = deque()  # when each counted silence ended, and how long it was

    def take_due(
        self, replica: Replica, iteration_began_ms: int, now_ms: int, *, is_excused: bool = False
    ) -> Heartbeat | Ack | None:
        """Return the message that the caller must repeat now, or None.

        With `is_excused`, the repetition does not count against COVERED_MS_MAX, because the delay is no failure.
        """
        silent_ms = now_ms - max(iteration_began_ms, self._repeated_ms)
        if silent_ms < REPEAT_MS or not self._has_same_role(replica):
            return None
        if not is_excused and not self._try_to_cover(silent_ms, now_ms):
            return None
        self._repeated_ms = now_ms
        return self.last_sent

    def _try_to_cover(self, silent_ms: int, now_ms: int) -> bool:
        """Count a silence against COVERED_MS_MAX if it still fits, and return whether it did."""
        covered = self._covered
        while covered and now_ms - covered[0][0] >= WINDOW_MS:
            covered.popleft()
        if silent_ms + sum(covered_ms for _, covered_ms in covered) > COVERED_MS_MAX:
            return False
        covered.append((now_ms, silent_ms))
        return True

    def _has_same_role(self, replica: Replica) -> bool:
        """Return whether the node still has the role and the epoch in which it sent its last message."""
        message = self.last_sent
        if isinstance(message, Ack):
            return replica.backup is not None and replica.backup.epoch == message.epoch and replica.raft.votes
        return message is not None and replica.primary is not None and replica.primary.epoch == message.epoch
