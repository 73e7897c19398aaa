"""Compute this node's Pacemaker promotion score, with hysteresis against flapping.

Pacemaker promotes the node with the highest score. A score is only a hint: a wrong one costs availability, never an
acknowledged write.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from food.conditions.catalog import Code, Condition
from food.core.environment import Environment
from food.core.raft import quorum
from food.core.raft.bootstrap import HAD_STORE
from food.core.raft.membership import join_command
from food.core.raft.messages import START, Member, MemberList
from food.core.raft.peers import Peer
from food.core.two_nodes.pair import FencingOutlook
from food.shared.wire.roles import Role

SCORE_PRIMARY = 1000  # larger than any difference among backups, so that the role stays put
SCORE_IN_SYNC = 100
SCORE_ELIGIBLE = 10

SETTLE_MS = 3_000  # a node that could be a candidate shows a score this long after its start or change of role
HOLD_MS = 1_000  # a score rises only after this long; doubles each time the score is lost, to prevent flapping
HOLD_MS_MAX = 60_000
PEER_SILENT = {
    FencingOutlook.POSSIBLE: Code.PEER_SILENT,
    FencingOutlook.DISABLED: Code.PEER_SILENT_FENCING_DISABLED,
    FencingOutlook.FAILED: Code.PEER_SILENT_FENCING_FAILED,
    FencingOutlook.UNPROVEN: Code.PEER_SILENT_FENCING_UNPROVEN,
    FencingOutlook.LEFT: Code.PEER_SILENT_PACEMAKER_STOPPED,
}


class DesiredScore(NamedTuple):
    """The promotion score that this node should have, and why; a score of None means that it must not be promoted.

    If `if_replaceable` is set, this node keeps its current score until another node has published a score, which shows
    that the other node could take over.
    """

    score: int | None
    reason: Condition
    if_replaceable: bool = False

    @property
    def why(self) -> str:
        return self.reason.text


class ScoreInputs(NamedTuple):
    """A point-in-time view of everything that the promotion score depends on."""

    role: Role
    lost_role: Condition | None  # why this node does not lead although Pacemaker believes it promoted
    leads: bool  # it has won an epoch, and is not being demoted
    isolated: bool  # it leads, and has not reached a majority for `isolation_ms`
    indispensable: bool  # no majority is possible without it
    reaches_majority: bool  # enough members answer to elect a primary
    silent_peer: str  # the peer in a two-member cluster, if it has stopped replying
    fencing: FencingOutlook  # whether fencing can prove that peer's termination
    can_take_over: bool  # this member may continue alone once the peer's termination is proven
    survives: bool  # an operator ran `foodctl member survive`
    leadership_blocker: Condition | None  # why a member whose list names no other must not lead yet
    handing_over: bool  # it was demoted a moment ago
    diverged: Condition | None  # why its state counts as wrong
    in_sync: bool
    foreign: Condition | None  # set if its store is another node's or cluster's, or after a split brain
    member: Member
    members: MemberList | None  # None before bootstrap
    bootstrap_nodes: tuple[str, ...]
    peers: Mapping[str, Peer]  # by store: those that replied recently. Empty for a primary that is not isolated
    environment: Environment
    unpaired_reason: str = ""  # why this member lost its pairing
    refuses_bootstrap: bool = False  # this node had a store, and no operator has requested a bootstrap
    yield_reason: Condition | None = None  # why this primary offers its role although not isolated (commit_stall.py)
    has_yielded: bool = False  # it gave up the role after a commit stall, and no other node has taken it yet


def promotion_score(inputs: ScoreInputs) -> DesiredScore | None:
    """Return the promotion score that this node should have, or None to leave the current score unchanged."""
    if inputs.lost_role:  # Pacemaker has to move the role
        return DesiredScore(None, inputs.lost_role)
    if inputs.leads and inputs.yield_reason:
        return DesiredScore(None, inputs.yield_reason, if_replaceable=True)
    if inputs.leads and not inputs.isolated:
        return DesiredScore(SCORE_PRIMARY, Code.PRIMARY())
    if inputs.leads and inputs.indispensable:  # giving the score up helps nobody: no other node could lead
        reason = _waiting_for_proof(inputs) if inputs.silent_peer else _missing_stores(inputs) or _pairing_lost(inputs)
        return DesiredScore(SCORE_PRIMARY, (reason or Code.NO_MAJORITY()).stopping_writes())
    if inputs.leads:  # the others may have a majority without it
        return DesiredScore(
            None, (_missing_stores(inputs) or Code.NO_MAJORITY()).stopping_writes(), if_replaceable=True
        )
    if inputs.role == Role.CANDIDATE:  # it keeps the score that it was promoted for
        return None
    backup = _backup_score(inputs)
    if inputs.has_yielded and backup.score is not None:
        return DesiredScore(None, Code.YIELDING())
    if not inputs.environment.adopted:
        return DesiredScore(None, Code.NOT_ADOPTED().followed_by(backup.reason))
    if inputs.environment.agent_fault:  # a promote would fail, and Pacemaker would then stop this healthy daemon
        return DesiredScore(None, backup.reason)
    if inputs.handing_over and backup.score is not None:  # keep the score during a handover: see HANDOVER_MS
        return None
    return backup


def _backup_score(inputs: ScoreInputs) -> DesiredScore:
    """Return the promotion score of a node that is neither primary nor candidate.

    A voter gets a score if it knows the newest membership and reaches a majority. Being in sync with the primary raises
    the score, but is not required. After all nodes have restarted there is no primary, so that requirement would leave
    Pacemaker with no node to promote.
    """
    if inputs.diverged:
        return DesiredScore(None, inputs.diverged)
    if inputs.survives:
        return DesiredScore(SCORE_ELIGIBLE, Code.SURVIVING())
    if inputs.members is None:
        return _bootstrap_score(inputs)
    store, members = inputs.member.store, inputs.members
    if store not in members.stores:
        if inputs.member.node in members.away:
            silent = _silent_members(inputs, members)
            waiting = Code.PEER_NOT_SEEN(node=silent[0].node) if silent else Code.REJOINING()
            return DesiredScore(None, _missing_stores(inputs) or waiting)
        command = join_command(members, inputs.member.node)
        has_primary = any(peer.accepts_writes for peer in inputs.peers.values())
        return DesiredScore(None, Code.LEARNER(number=members.number, command=command, with_remedy=has_primary))
    if newer := next((peer for peer in inputs.peers.values() if _leads_with_newer_list(peer, members)), None):
        return DesiredScore(None, Code.MEMBER_LIST_OUTDATED(node=newer.member.node))
    if inputs.foreign:
        return DesiredScore(None, inputs.foreign)
    if inputs.leadership_blocker:
        return DesiredScore(None, inputs.leadership_blocker)
    if not inputs.reaches_majority:
        return _isolated_score(inputs, members)
    if inputs.in_sync:
        return DesiredScore(SCORE_IN_SYNC, Code.IN_SYNC())
    return DesiredScore(SCORE_ELIGIBLE, Code.CATCHING_UP())


def _isolated_score(inputs: ScoreInputs, members: MemberList) -> DesiredScore:
    """Return the promotion score of a backup that cannot reach a majority.

    Such a backup normally has no score. In a two-member cluster it keeps its score if it could continue alone once the
    peer is fenced, or Pacemaker would have no node to promote. Both members hold every acknowledged write.
    """
    if inputs.can_take_over and inputs.fencing:
        return DesiredScore(SCORE_IN_SYNC, _waiting_for_proof(inputs).preceded_by(Code.IN_SYNC()))
    if inputs.can_take_over:
        return DesiredScore(SCORE_IN_SYNC, Code.AWAITING_TAKEOVER(node=inputs.silent_peer))
    if inputs.silent_peer:
        return DesiredScore(None, _waiting_for_proof(inputs))
    if missing := _missing_stores(inputs):
        return DesiredScore(None, missing)
    silent = _nodes_to_start(inputs, members)
    if not silent:  # the store that is missing is one that this list removes
        return DesiredScore(None, Code.REMOVAL_PENDING(number=members.number))
    if len(members.members) == 2:
        return DesiredScore(None, _pairing_lost(inputs) or Code.PEER_NOT_SEEN(node=silent[0]))
    return DesiredScore(None, Code.ISOLATED(nodes=", ".join(silent)))


def _silent_members(inputs: ScoreInputs, members: MemberList) -> list[Member]:
    """Return the other members that have not replied to recent polls.

    This includes a member whose node replies with another store ID, as after a disk replacement.
    """
    return [member for member in members.members if member.store not in {inputs.member.store, *inputs.peers}]


def _replaced_members(inputs: ScoreInputs, members: MemberList) -> list[Member]:
    """Return the members whose data is gone: their node replies with another store ID, as after a disk replacement.

    A node may also have been renamed at the same time, so that the member's name is no longer in Corosync's node list.
    Such a member is included if all nodes with new names reply, and one of them has an unknown store ID.
    """
    responsive = {inputs.member.node, *(peer.member.node for peer in inputs.peers.values())}
    with_new_store = {peer.member.node for peer in inputs.peers.values() if peer.member.store not in members.stores}
    new_names = _new_names(inputs, members)
    was_renamed = bool(new_names & with_new_store) and new_names <= responsive
    return [
        member
        for member in _silent_members(inputs, members)
        if member.node in responsive or (was_renamed and member.node not in inputs.environment.nodes)
    ]


def _nodes_to_start(inputs: ScoreInputs, members: MemberList) -> list[str]:
    """Return the names of the unresponsive nodes that an operator should start, because they may hold member data.

    A renamed node is listed under its new name.
    """
    replaced = _replaced_members(inputs, members)
    silent = [member.node for member in _silent_members(inputs, members) if member not in replaced]
    present = [node for node in silent if node in inputs.environment.nodes]
    renamed = _new_names(inputs, members) - {inputs.member.node, *(peer.member.node for peer in inputs.peers.values())}
    return [*present, *sorted(renamed)] if renamed and present != silent else silent


def _new_names(inputs: ScoreInputs, members: MemberList) -> set[str]:
    return {*inputs.environment.nodes} - {member.node for member in members.members}


def _missing_stores(inputs: ScoreInputs) -> Condition | None:
    """Return a health condition if so many members have lost their data that no majority is possible, else None.

    A member has lost its data if its node replies with another store ID. The condition suggests `foodctl member
    survive` only when that would be accepted, and names every node that could still have data.
    """
    assert inputs.members is not None
    silent, replaced = _silent_members(inputs, inputs.members), _replaced_members(inputs, inputs.members)
    if quorum.has_majority(inputs.members.stores, {*inputs.members.stores} - {member.store for member in replaced}):
        return None
    nodes = ", ".join(member.node for member in replaced)
    if silent != replaced or any(peer.reply.last != START for peer in inputs.peers.values()):
        return Code.STORE_MISSING(nodes=nodes)
    # This node's member list may be outdated, so a node that it does not list may have every acknowledged write.
    unlisted = {*inputs.environment.nodes} - {inputs.member.node, *(peer.member.node for peer in inputs.peers.values())}
    code = Code.LAST_ANSWERING_STORE if unlisted else Code.LAST_STORE
    return code(nodes=nodes, here=inputs.member.node, silent=", ".join(sorted(unlisted)))


def _waiting_for_proof(inputs: ScoreInputs) -> Condition:
    return PEER_SILENT[inputs.fencing](node=inputs.silent_peer)


def _pairing_lost(inputs: ScoreInputs) -> Condition | None:
    if not inputs.unpaired_reason or inputs.members is None:
        return None
    other = ", ".join(member.node for member in inputs.members.members if member != inputs.member)
    return Code.PAIRING_LOST(cause=inputs.unpaired_reason, node=other)


def _leads_with_newer_list(peer: Peer, members: MemberList) -> bool:
    """Return whether a peer has a newer membership than `members` and could be promoted in this node's place.

    This node should defer only to such a peer. An uncommitted membership may be known only to the members that it
    removes. Those have no promotion score, so they never become primary and never replicate it. If this node deferred
    to them too, it would wait forever.
    """
    reply = peer.reply
    return reply.membership_number > members.number and (reply.score is not None or reply.role_age_ms < SETTLE_MS)


def _bootstrap_score(inputs: ScoreInputs) -> DesiredScore:
    """Return the promotion score of an empty node before bootstrap.

    The node gets a score only if all nodes that are to form the cluster reply, are empty, and report the same list of
    such nodes. If an operator has shortened that list, an omitted empty node that replies anyway blocks the bootstrap,
    because it reports the full list. Omitting it is then unnecessary: it is running, and can take part.
    """
    peers, nodes = inputs.peers.values(), inputs.bootstrap_nodes
    if with_data := [peer for peer in peers if peer.reply.last != START]:
        may_lead = any(peer.reply.score is not None or peer.reply.role != Role.BACKUP for peer in with_data)
        code = Code.EMPTY_AWAITING_LOG if may_lead else Code.EMPTY_AWAITING_PRIMARY
        return DesiredScore(None, code(node=with_data[0].member.node))
    missing = ", ".join(sorted(set(nodes) - {inputs.member.node} - {peer.member.node for peer in peers}))
    if inputs.refuses_bootstrap:
        return DesiredScore(None, _data_loss_condition(inputs, missing))
    if former := next((peer.member.node for peer in peers if peer.reply.nodes == HAD_STORE), None):
        return DesiredScore(None, Code.EMPTY_PEER_HAD_STORE(node=former))
    if missing:
        code = Code.BOOTSTRAP_NEEDS_ALL if nodes == inputs.environment.nodes else Code.BOOTSTRAP_NEEDS_NAMED
        return DesiredScore(None, code(nodes=", ".join(nodes), missing=missing))
    if other := next((peer for peer in peers if peer.reply.nodes != nodes), None):
        differing = Code.BOOTSTRAP_NODES_DIFFER(node=other.member.node, nodes=", ".join(other.reply.nodes))
        return DesiredScore(None, differing)
    return DesiredScore(SCORE_ELIGIBLE, Code.BOOTSTRAP_READY())


def _data_loss_condition(inputs: ScoreInputs, missing: str) -> Condition:
    """Return the health condition that tells an operator what to do about a node that has lost its data.

    The condition suggests bootstrapping a new cluster only once every node has reported that it is empty, because a
    node that does not reply may still hold all the data. `missing` names the nodes that do not reply.
    """
    if missing:
        return Code.EMPTY_AWAITING_PEERS(missing=missing)
    nodes = " ".join(inputs.bootstrap_nodes)
    return Code.ALL_STORES_LOST(node=inputs.member.node, recovery=inputs.environment.recovery_commands, nodes=nodes)


class Hysteresis:
    """The published promotion score, which drops immediately and rises only after a hold time."""

    def __init__(self) -> None:
        self.current = DesiredScore(None, Code.STARTING())
        self._better: tuple[DesiredScore, int] | None = None  # a pending higher score, and since when
        self._hold_ms = 0  # a process shows its first score at once
        self._raised_ms = 0

    def update(self, desired: DesiredScore, now_ms: int, at_once: bool) -> None:
        """Publish the score `desired`: immediately if it is lower, and after a hold time if it is higher.

        `at_once` skips the hold time, as after a role change. If the node loses its score soon after gaining it, the
        hold time doubles, so that an unstable node does not keep changing its score.
        """
        current = self.current
        if desired.score == current.score and desired.if_replaceable == current.if_replaceable:
            self.current, self._better = desired, None
        elif at_once or _rank(desired) < _rank(current):
            if current.score is not None and desired.score is None and not at_once:
                flapping = now_ms - self._raised_ms < HOLD_MS_MAX
                self._hold_ms = min(max(self._hold_ms * 2, HOLD_MS), HOLD_MS_MAX) if flapping else HOLD_MS
            self.current, self._better = desired, None
        elif self._better is None:
            self._better = (desired, now_ms)
        elif _rank(desired) <= _rank(self._better[0]):
            self._better = (desired, self._better[1])  # only the lowest has applied for the whole hold time
        if self._better and now_ms - self._better[1] >= self.hold_ms:
            self.current, self._better, self._raised_ms = self._better[0], None, now_ms

    @property
    def hold_ms(self) -> int:
        """How long the desired score must stay higher than the published one before it is published."""
        return self._hold_ms if self.current.score is None else HOLD_MS


def _rank(desired: DesiredScore) -> int:
    return -1 if desired.score is None else desired.score
