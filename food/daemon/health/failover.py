"""Assesses failover readiness: for each member, whether and why writes would stop if its node were lost.

Only the primary can do this, because it knows every member's progress and each poll reply carries the sender's failover
blocker. The core is only read. The texts contain no changing numbers, because they become metric labels.
"""

from __future__ import annotations

from collections.abc import Iterator

from food.conditions.catalog import Code, Condition
from food.core.raft import quorum
from food.core.raft.messages import Member, MemberList
from food.core.raft.peers import Peer
from food.core.replica import Replica
from food.core.roles.primary import Primary
from food.daemon.health.food_state import NodeHealth
from food.daemon.health.score_reason import join_command
from food.shared.wire.roles import Role


def failover_blockers(replica: Replica, health: NodeHealth, now_ms: int) -> dict[str, list[Condition]]:
    """Map each member's node to all reasons why its loss would stop writes.

    The map is empty if this node is not a serving primary, or if the cluster is meant to have only one member.
    """
    primary, members = replica.primary, replica.local.log.members
    if primary is None or not primary.serving or members is None or len(members.members) + len(members.away) < 2:
        return {}
    if len(members.members) == 1:
        node = replica.local.member.node
        return {node: [Code.BLOCKED_ALONE(node=node, peers=", ".join(members.away))]}
    assessment = FailoverAssessment(replica, health, primary, members, now_ms)
    return {assessment.name(member): assessment.blockers(member) for member in members.members}


def is_indispensable(replica: Replica, now_ms: int) -> bool:
    """Return whether the other members have reported that they could not continue if this daemon died now.

    Their promotion scores do not show that, because they can still take the role over while this daemon votes.
    """
    local = replica.local
    members, recent = local.log.members, replica.peers.recent(now_ms, replica.environment.isolation_ms)
    replies = [recent[store].reply for store in local.voters if store in recent]
    # Without a majority, this node may be the one that is cut off, and knows nothing about the rest.
    if members is None or not replies or not local.is_quorum({local.store, *recent}):
        return False
    if len(members.members) == 2:
        return bool(members.witness) and any(reply.witness != members.witness for reply in replies)
    return replica.primary is not None and not any(reply.independent for reply in replies)


def is_bypassable(replica: Replica) -> bool:
    """Return whether this is a backup node without which the primary would continue, if it merely fell silent."""
    members = replica.local.log.members
    primary = replica.peers.known.get(replica.backup.primary.store) if replica.backup else None
    if members is None or primary is None or primary.reply.role != Role.PRIMARY or replica.candidate:
        return False
    if replica.local.member.node in members.away:  # the primary's last reply may be older than that membership
        return True
    if primary.reply.independent:  # it has a majority without this node
        return True
    # Without the takeover, one of two members waits for the proof that its peer has terminated, which takes the kill.
    return len(members.members) == 2 and replica.takeover.is_in_effect and primary.reply.witness == members.witness


class FailoverAssessment:
    """The primary's assessment, at one moment, of which member losses a cluster of two or more would survive."""

    def __init__(self, replica: Replica, health: NodeHealth, primary: Primary, members: MemberList, now_ms: int):
        self._health, self._replica = health, replica
        self._primary = primary
        self._members = members
        self._now_ms = now_ms
        self._own_store = replica.local.store

    def name(self, member: Member) -> str:
        """Return the member's current node name. The membership keeps the former name of a renamed node."""
        if member.store == self._own_store:
            return self._replica.local.member.node
        peer = self._replica.peers.known.get(member.store)
        return peer.member.node if peer else member.node

    def blockers(self, lost: Member) -> list[Condition]:
        """Return all reasons why writes would stop if the member `lost` failed.

        Summaries and the doctor go by the first, so those that allow a takeover come last.
        """
        stall = self._replica.commit_stall
        found = [
            self.loss_blocker(lost),
            stall.why if stall.has_specific_cause else None,
            self.silent_peer_blocker(lost),
            self.score_blocker(lost),
            self.witness_host_blocker(lost),
            *self.fencing_blockers(lost),
            self.follower_blocker(lost),
        ]
        return [*dict.fromkeys(filter(None, found))]

    def loss_blocker(self, lost: Member) -> Condition | None:
        """Return why writes would stop if the member `lost` failed, or None if the remaining members could continue."""
        vote_blockers = {member: self._vote_blocker(member) for member in self._members.members if member != lost}
        voting_stores = [member.store for member, blocker in vote_blockers.items() if not blocker]
        if len(vote_blockers) == 1:  # one of two members
            (survivor,) = vote_blockers
            if blocker := vote_blockers[survivor] or self._rename_blocker(survivor):
                return blocker
            if survivor.store == self._own_store:  # it must be able to prove that the peer terminated
                return self._health.failover_blocker()
        elif not quorum.has_majority(self._members.stores, voting_stores):
            causes = [blocker.text for blocker in vote_blockers.values() if blocker]
            return Code.BLOCKED_NO_MAJORITY(causes="; ".join(causes))
        if lost.store != self._own_store:
            return None
        # The primary is lost. One backup that can take over is enough.
        peers = self._replica.peers.known
        first, *others = dict.fromkeys(_promotion_blocker(peers[store]) for store in voting_stores)
        return first.followed_by(*others) if first and all(others) else None

    def silent_peer_blocker(self, lost: Member) -> Condition | None:
        """Return a failover blocker if this member of a pair is silent.

        It cannot report that its fence device has failed or that it hosts the witness, so its loss may stop writes.
        """
        is_silent_peer = len(self._members.members) == 2 and lost.store != self._own_store and self._is_silent(lost)
        return self._silence_blocker(self.name(lost)) if is_silent_peer else None

    def score_blocker(self, lost: Member) -> Condition | None:
        """Return a failover blocker if `lost` is this primary, and no backup node that votes has a promotion score.

        A backup node names only one reason. That may be an outage of the witness, which some commands tolerate.
        """
        peers = self._voting_peers()
        if lost.store != self._own_store or not peers or any(peer.reply.score is not None for peer in peers):
            return None
        return Code.BLOCKED_NO_SCORE(node=peers[0].member.node)

    def _voting_peers(self) -> list[Peer]:
        others = (member for member in self._members.members if member.store != self._own_store)
        return [self._replica.peers.known[member.store] for member in others if not self._vote_blocker(member)]

    def fencing_blockers(self, lost: Member) -> Iterator[Condition]:
        """Yield each known fault of this member's fencing, if writes would wait for that fencing."""
        if lost.store != self._own_store and len(self._members.members) > 2:
            return  # a majority continues without a backup, whether or not that is fenced
        node, codes = self.name(lost), self._reported_codes(lost)
        of_others = [self._reported_codes(member) for member in self._members.members if member != lost]
        if any(Code.QUORUM_NEEDS_PEER in other for other in of_others):  # without quorum, it could not fence
            yield Code.BLOCKED_QUORUM()
        if Code.GATE_WITHOUT_DEVICE in codes:
            yield Code.BLOCKED_GATE_WITHOUT_DEVICE(node=node)
        if Code.FENCING_WOULD_FAIL in codes or all(Code.PEER_UNKNOWN_TO_DEVICES in other for other in of_others):
            yield Code.BLOCKED_FENCING_WOULD_FAIL(node=node)
        if Code.FENCE_RACE_UNSAFE in codes.union(*of_others):
            yield Code.BLOCKED_FENCE_RACE()
        if Code.DRILL_FAILED in codes:
            yield Code.BLOCKED_DRILL_FAILED(node=node)

    def follower_blocker(self, lost: Member) -> Condition | None:
        """Return a failover blocker if no backup node could take over with all resources that follow the primary.

        One that could is enough, because Pacemaker prefers it.
        """
        if lost.store != self._own_store:
            return None
        successors = [peer for peer in self._voting_peers() if not _promotion_blocker(peer)]
        if not successors or not all(peer.reply.stranded for peer in successors):
            return None
        first = successors[0]
        return Code.BLOCKED_FOLLOWER_STRANDED(resources=", ".join(first.reply.stranded), node=first.member.node)

    def _reported_codes(self, member: Member) -> set[Code]:
        if member.store == self._own_store:
            return {condition.code for condition in self._health.problems}
        peer = self._replica.peers.known.get(member.store)
        return {*map(Code.parse, peer.reply.condition_codes)} if peer else set()

    def witness_host_blocker(self, lost: Member) -> Condition | None:
        """Return a failover blocker if this node, or the member itself, has found that the witness runs on its node."""
        node = self.name(lost)
        is_reported = lost.store != self._own_store and Code.WITNESS_ON_MEMBER in self._reported_codes(lost)
        return Code.WITNESS_ON_MEMBER(node=node) if is_reported or self._health.member_with_witness == node else None

    def _rename_blocker(self, member: Member) -> Condition | None:
        """Return a failover blocker if this member of a two-node cluster has a renamed node, otherwise None.

        In a two-node cluster, a member may take over only under the name that the membership lists
        (food/core/two_nodes/pair.py).
        """
        node = self.name(member)
        return Code.BLOCKED_RENAMED(node=node, former=member.node) if node != member.node else None

    def _vote_blocker(self, member: Member) -> Condition | None:
        """Return why this member would not acknowledge the next write (silent, diverged or lagging), or None."""
        if member.store == self._own_store:
            return None
        replica, node = self._replica, self.name(member)
        if self._is_silent(member):
            return self._silence_blocker(node)
        if member.store in replica.peers.not_voting:
            return Code.BLOCKED_DIVERGED(node=node)
        if self._primary.is_far_behind(member.store):
            return Code.BLOCKED_CATCHING_UP(node=node)
        return None

    def _is_silent(self, member: Member) -> bool:
        peer = self._replica.peers.known.get(member.store)
        return peer is None or self._now_ms - peer.polled_ms > self._replica.environment.isolation_ms

    def _silence_blocker(self, node: str) -> Condition:
        replica, can_commit = self._replica, not self._health.write_stall_condition()
        if node not in replica.local.nodes:
            return Code.BLOCKED_DEPARTED(node=node, with_remedy=can_commit)
        others = (peer for store, peer in replica.peers.known.items() if store not in self._members.stores)
        if new_stores := [peer for peer in others if peer.member.node == node]:
            has_caught_up = any(peer.reply.matched for peer in new_stores)
            command = join_command(self._members, node)
            return Code.BLOCKED_NEW_STORE(node=node, command=command, with_remedy=can_commit and has_caught_up)
        return Code.BLOCKED_SILENT(node=node)


def _promotion_blocker(peer: Peer) -> Condition | None:
    """Return why this backup could not replace the primary, or None if it could."""
    if peer.reply.failover_blocker:
        return Condition.parse(peer.reply.failover_blocker_code, peer.reply.failover_blocker)
    return Code.BLOCKED_NO_SCORE(node=peer.member.node) if peer.reply.score is None else None
