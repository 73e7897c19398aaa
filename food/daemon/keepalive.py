"""Keep the peers from taking a long loop iteration for the loss of this node (protocol.md, O11).

While an iteration makes progress, the node repeats its last heartbeat or acknowledgment. To a peer, that is a duplicate
from the network: it promises and confirms nothing new. A node that hangs repeats nothing.

The exception is a single long call into SQLite, such as a VACUUM. A thread then repeats the message, while the loop's
thread waits and uses no socket (food/daemon/storage/defragmenter.py).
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
        self._repeats: deque[tuple[int, int]] = deque()  # when each was sent, and how long a silence it ended

    def take_due(self, replica: Replica, iteration_began_ms: int, now_ms: int) -> Heartbeat | Ack | None:
        """Return the message that the caller must repeat now, or None."""
        repeats = self._repeats
        silent_ms = now_ms - max(iteration_began_ms, repeats[-1][0] if repeats else 0)
        if silent_ms < REPEAT_MS or not self._has_same_role(replica):
            return None
        while repeats and now_ms - repeats[0][0] >= WINDOW_MS:
            repeats.popleft()
        if silent_ms + sum(covered_ms for _, covered_ms in repeats) > COVERED_MS_MAX:
            return None
        repeats.append((now_ms, silent_ms))
        return self.last_sent

    def _has_same_role(self, replica: Replica) -> bool:
        """Return whether the node still has the role and the epoch in which it sent its last message."""
        message = self.last_sent
        if isinstance(message, Ack):
            return replica.backup is not None and replica.backup.epoch == message.epoch and replica.raft.votes
        return message is not None and replica.primary is not None and replica.primary.epoch == message.epoch
