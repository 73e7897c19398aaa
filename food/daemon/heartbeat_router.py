"""Sends the heartbeats that confirm reads to only a majority while reads arrive in quick succession.

The other backups get the newest heartbeat within HELD_MS, so a stalled backup delays a read by at most that long. To
the core this looks like a network that delays and drops messages; the core alone decides when a read is confirmed.
"""

from __future__ import annotations

from collections.abc import Sequence

from food.core.raft import quorum
from food.core.raft.messages import Ack, Heartbeat, Member, Message
from food.core.raft.replica_state import ReplicaState

HELD_MS = 10


class HeartbeatRouter:
    """Sends the heartbeats that confirm linearizable reads to the fastest majority first, to save messages.

    The newest such heartbeat is kept in `held`, for the daemon to broadcast to all backups at `due_ms`.
    """

    def __init__(self, local: ReplicaState):
        self._local = local
        self.held: Heartbeat | None = None  # to be published at `due_ms`
        self.due_ms = 0
        self._last_broadcast: Heartbeat | None = None  # the last broadcast, if it was a heartbeat
        self._fastest: list[str] = []  # the nodes that acknowledged it first
        self._missing_acks = 0  # how many more acknowledgments make a majority

    def route_broadcast(self, message: Message, now_ms: int) -> Sequence[str]:
        """Return the nodes to which to send a broadcast message now; an empty result means all nodes.

        Only a heartbeat that merely confirms more reads is limited, to the fastest majority. It is then kept in `held`
        for a later broadcast.
        """
        last = self._last_broadcast
        if type(message) is not Heartbeat:
            self._last_broadcast = None
            return ()
        # With the same epoch, last position and commit index as the last broadcast, only the read round is new.
        if last and not self._missing_acks and now_ms < self.due_ms and message[:3] == last[:3]:
            self.held = message
            return self._fastest
        self.held = self._last_broadcast = None
        if len(voters := self._local.voters) > 2:
            self._last_broadcast, self.due_ms = message, now_ms + HELD_MS
            self._fastest, self._missing_acks = [], quorum.majority(voters) - 1
        return ()

    def record_if_among_fastest(self, sender: Member, ack: Ack) -> None:
        last = self._last_broadcast
        if not self._missing_acks or not last or ack != (last.epoch, last.last.index, last.round):
            return
        if sender.store in self._local.voters and sender.node not in self._fastest:
            self._fastest.append(sender.node)
            self._missing_acks -= 1
