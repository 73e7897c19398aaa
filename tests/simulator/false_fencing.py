"""Fencings that were reported although the process lives, and what each member can know of them.

This is the truth that the rules are checked against. It reads nothing of food's own evidence: only which looks and
answers have reached a node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from food.core.messages import Member, PollReply
from food.core.proof import PeerCheck

if TYPE_CHECKING:
    from simulator.node import Node


class BeyondAnyRule(Exception):
    """What follows loses writes, and no node could have known (deploy/handbook/two-nodes.md). The world ends here."""


class FalseFencing:
    def __init__(self, victim: Node, fencing: int) -> None:
        self.victim, self._incarnation = victim, victim.incarnation
        self._fencing = fencing
        self._seen: dict[tuple[str, int], int] = {}  # by observer's process: its last question before it saw the report
        self._events: dict[tuple[str, int], set[int]] = {}  # the fencings that it has seen with the report
        # Its last question before the last such look began, and the last one that the victim has answered:
        self._began: dict[tuple[str, int], int] = {}
        self._answered: dict[tuple[str, int], int] = {}
        self._refuted: set[tuple[str, int]] = set()  # observers to which the victim has answered a later one
        self.acted_on = False  # the other member has gone on without the victim
        self.warned_from: int | None = None  # the victim's last question before it learned that it had stood still
        self._reassured = False  # since then the other member has answered it, and did not know of the report yet
        self._told = False  # an answer has reached it that says that the other member has gone on

    def is_about(self, node: Node) -> bool:
        return node is self.victim and node.incarnation == self._incarnation

    def on_peer_check(self, observer: Node, look: PeerCheck) -> None:
        """The status may show the report before the history does, and beside an old event that looks new."""
        key = observer.name, observer.incarnation
        if look.node != self.victim.name or not (look.off or self._fencing in look.fenced):
            return
        self._began[key] = look.began.round if look.began else observer.running.peers.round
        events = self._events.setdefault(key, set())
        if not events.issuperset(look.fenced):
            events.update(look.fenced)
            self._seen[key] = observer.running.peers.round
            self._refuted.discard(key)

    def on_poll_reply(self, receiver: Node, sender: Member, answer: PollReply) -> None:
        own = receiver.running.local
        if answer.incarnation != own.incarnation:
            return
        if self.is_about(receiver):
            if self.acted_on and answer.alone:
                self._told = True
            elif self.warned_from is not None and answer.round > self.warned_from:
                self._reassured = True
        elif sender == self.victim.disk.member and answer.own_incarnation:
            key = receiver.name, receiver.incarnation
            self._answered[key] = max(self._answered.get(key, 0), answer.round)
            if answer.round > self._seen.get(key, answer.round):
                self._refuted.add(key)

    def misleads(self, observer: Node) -> bool:
        key = observer.name, observer.incarnation
        return key in self._seen and key not in self._refuted and self._answered.get(key, 0) <= self._began[key]

    @property
    def victim_cannot_know(self) -> bool:
        """Its clocks stood still with it; or it was cut off again before the other member had seen the report."""
        return not self._told and (self.warned_from is None or self._reassured)
