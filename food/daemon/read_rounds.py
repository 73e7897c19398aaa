"""Who gets a read's heartbeat at once. While reads follow one another closely, only as many backups as make a majority.

The others get the newest one within HELD_MS, so a read waits that much longer at most if one of the first has stalled.
To the core this is a network that delays and loses messages: what confirms a read is decided there alone.
"""

from __future__ import annotations

from collections.abc import Sequence

from food.core import quorum
from food.core.messages import Ack, Heartbeat, Member, Message
from food.core.replica_state import ReplicaState

HELD_MS = 10


class ReadRounds:
    def __init__(self, local: ReplicaState):
        self._local = local
        self.held: Heartbeat | None = None  # to be published at `due_ms`
        self.due_ms = 0
        self._published: Heartbeat | None = None  # if that was the last message to all
        self._quickest: list[str] = []  # the nodes that have echoed it first
        self._missing = 0  # of those, for a majority

    def receivers(self, message: Message, now_ms: int) -> Sequence[str]:
        """Of a message that the core publishes: the only nodes that get it now. Empty if all do."""
        last = self._published
        if type(message) is not Heartbeat:
            self._published = None
            return ()
        if last and not self._missing and now_ms < self.due_ms and message[:3] == last[:3]:  # only its round is new
            self.held = message
            return self._quickest
        voters = self._local.voters
        self.held, self.due_ms = None, now_ms + HELD_MS
        self._published = message if len(voters) > 2 else None
        self._quickest, self._missing = [], quorum.majority(voters) - 1
        return ()

    def on_ack(self, sender: Member, ack: Ack) -> None:
        last = self._published
        if not self._missing or not last or ack != (last.epoch, last.last.index, last.round):
            return
        if sender.store in self._local.voters and sender.node not in self._quickest:
            self._quickest.append(sender.node)
            self._missing -= 1
