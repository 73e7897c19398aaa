"""Would a failover work right now? For each member, why writes would stop if its node were lost.

Only the primary can tell: it knows how far everybody is, and each node's answer says what stands in that node's way.
Reads the core and changes nothing. The texts hold no numbers that change, because they become labels of a metric.
"""

from __future__ import annotations

from food.core import quorum
from food.core.membership import IN_SYNC_ENTRIES, admission_command
from food.core.messages import Member, MemberList
from food.core.peers import Peer
from food.core.primary import Primary
from food.core.replica import Replica


def obstacles(replica: Replica, now_ms: int) -> dict[str, str] | None:
    """By member's node: why its loss would stop writes, or "" if food sees no reason.

    None if this node is not the primary, or if the cluster is meant to have only one member.
    """
    primary, members = replica.primary, replica.durable.log.members
    if primary is None or not primary.serving or members is None or len(members.members) + len(members.away) < 2:
        return None
    if len(members.members) == 1:
        node, away = replica.durable.member.node, ", ".join(members.away)
        return {node: f"only {node} has the newest writes, until {away} is a member again"}
    outlook = Outlook(replica, primary, members, now_ms)
    stuck = replica.standstill.why if replica.standstill.explains else ""
    return {outlook.name(member): outlook.without(member) or stuck for member in members.members}


class Outlook:
    """What the primary of two or more members knows of them at one moment."""

    def __init__(self, replica: Replica, primary: Primary, members: MemberList, now_ms: int):
        self._replica = replica
        self._primary = primary
        self._members = members
        self._now_ms = now_ms
        self._own = replica.durable.store

    def name(self, member: Member) -> str:
        """What its node is called now. The member list keeps the former name of a node that was renamed."""
        if member.store == self._own:
            return self._replica.durable.member.node
        peer = self._replica.peers.known.get(member.store)
        return peer.member.node if peer else member.node

    def without(self, lost: Member) -> str:
        """Why the other members could not go on; "" if they could."""
        rest = {member: self._why_no_vote(member) for member in self._members.members if member != lost}
        voting = [member.store for member, why in rest.items() if not why]
        missing = "; ".join(filter(None, rest.values()))
        one_of_two = len(rest) == 1
        if one_of_two and (why := missing or self._why_never_alone(*rest)):
            return why
        if not one_of_two and not quorum.holds(self._members.stores, voting):
            return f"no majority would be left: {missing}"
        if lost.store != self._own:  # the primary stays, and of two it must be able to prove the other one's end
            return self._replica.obstacle(self._now_ms) if one_of_two else ""
        reasons = [_why_no_successor(self._replica.peers.known[store]) for store in voting]
        return "; ".join(dict.fromkeys(reasons)) if all(reasons) else ""

    def _why_never_alone(self, member: Member) -> str:
        """One of two members is paired only under the name that the member list has for it (food/core/pair.py)."""
        node = self.name(member)
        return f"{node} cannot go on alone while it is listed as {member.node}" if node != member.node else ""

    def _why_no_vote(self, member: Member) -> str:
        """Why this member would not help to acknowledge the next write."""
        if member.store == self._own:
            return ""
        replica, node = self._replica, self.name(member)
        peer = replica.peers.known.get(member.store)
        if peer is None or self._now_ms - peer.asked_ms > replica.environment.isolation_ms:
            return self._why_silent(node)
        if member.store in replica.peers.not_voting:
            return f"{node} does not vote, because its state differs: see its food-state"
        if not peer.answer.matched and self._primary.behind(member.store) > IN_SYNC_ENTRIES:
            return f"{node} is still catching up"
        return ""

    def _why_silent(self, node: str) -> str:
        replica = self._replica
        if node not in replica.durable.nodes:
            return f"{node} left Corosync, and counts until you run foodctl member remove {node}"
        others = (peer for store, peer in replica.peers.known.items() if store not in self._members.stores)
        if any(peer.member.node == node for peer in others):
            return f"{node} has a new store, which votes once you run {admission_command(self._members, node)}"
        return f"{node} does not answer"


def _why_no_successor(peer: Peer) -> str:
    """Why this backup could not take the primary's place. An older food names no obstacle: only its score tells."""
    if peer.answer.obstacle:
        return peer.answer.obstacle
    return f"{peer.member.node} has no promotion score: see its food-state" if peer.answer.score is None else ""
