"""Which promotion score this node should have: a table of cases over a `ScoreInputs`, and hysteresis against flapping.

Pacemaker promotes the node with the best score. A score is a hint: a wrong one costs availability, never an
acknowledged write.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from food.conditions.catalog import Code, Condition
from food.core import quorum
from food.core.bootstrap import HAD_STORE
from food.core.environment import Environment
from food.core.membership import join_command
from food.core.messages import START, Member, MemberList
from food.core.pair import FencingOutlook
from food.core.peers import Peer
from food.shared.roles import Role

SCORE_PRIMARY = 1000  # larger than any difference among backups: the role does not wander
SCORE_IN_SYNC = 100
SCORE_ELIGIBLE = 10

SETTLE_MS = 3_000  # a node that could be a candidate shows a score this long after its start or change of role
HOLD_MS = 1_000  # a better score must be deserved for this long; doubles with every loss, so that nothing flaps
HOLD_MS_MAX = 60_000
PEER_SILENT = {
    FencingOutlook.POSSIBLE: Code.PEER_SILENT,
    FencingOutlook.DISABLED: Code.PEER_SILENT_FENCING_DISABLED,
    FencingOutlook.FAILED: Code.PEER_SILENT_FENCING_FAILED,
    FencingOutlook.UNPROVEN: Code.PEER_SILENT_FENCING_UNPROVEN,
    FencingOutlook.LEFT: Code.PEER_SILENT_PACEMAKER_STOPPED,
}


class DesiredScore(NamedTuple):
    """The score this node should have, and why. None: Pacemaker must not promote it.

    `if_replaceable`: keep the score until another node shows one, and so can take over.
    """

    score: int | None
    reason: Condition
    if_replaceable: bool = False

    @property
    def why(self) -> str:
        return self.reason.text


class ScoreInputs(NamedTuple):
    """Everything that the score depends on, at one moment."""

    role: Role
    lost_role: Condition | None  # why this node does not lead although Pacemaker believes it promoted
    leads: bool  # it has sealed an epoch, and is not being demoted
    isolated: bool  # it leads, and has not reached a majority for `isolation_ms`
    indispensable: bool  # no majority is possible without it
    reaches_majority: bool  # enough members answer to elect a primary
    silent_peer: str  # the other one of two members, if it has stopped answering
    fencing: FencingOutlook  # why the end of that one may never be proven
    can_take_over: bool  # this one of two may go on alone once the other one's end is proven
    survives: bool  # an operator gave all others up
    leadership_blocker: Condition | None  # why a member whose list names no other must not lead yet
    handing_over: bool  # it was demoted a moment ago
    diverged: Condition | None  # why its state counts as wrong
    in_sync: bool
    foreign: Condition | None  # why its store seems to belong to another cluster
    member: Member
    members: MemberList | None  # None before the founding
    bootstrap_nodes: tuple[str, ...]
    peers: Mapping[str, Peer]  # by store: those that answered recently. Empty for a leader that is not isolated
    environment: Environment
    unpaired_reason: str = ""  # why this one of two members gave its pairing up
    refuses_bootstrap: bool = False  # this node had a store, and no operator has asked for a founding
    yield_reason: Condition | None = (
        None  # why this primary offers its role although it is not isolated (commit_stall.py)
    )
    has_yielded: bool = False  # it has given the role up for that, and nobody has taken it yet


def promotion_score(now: ScoreInputs) -> DesiredScore | None:
    """The first case that applies decides. None: the score stays as it is."""
    if now.lost_role:  # Pacemaker has to move the role
        return DesiredScore(None, now.lost_role)
    if now.leads and now.yield_reason:
        return DesiredScore(None, now.yield_reason, if_replaceable=True)
    if now.leads and not now.isolated:
        return DesiredScore(SCORE_PRIMARY, Code.PRIMARY())
    if now.leads and now.indispensable:  # giving the score up helps nobody: no other node could lead
        reason = _waiting_for_proof(now) if now.silent_peer else _missing_stores(now) or _waiting_in_doubt(now)
        return DesiredScore(SCORE_PRIMARY, (reason or Code.NO_MAJORITY()).stopping_writes())
    if now.leads:  # the others may have a majority without it
        return DesiredScore(None, (_missing_stores(now) or Code.NO_MAJORITY()).stopping_writes(), if_replaceable=True)
    if now.role == Role.CANDIDATE:  # it keeps the score that it was promoted for
        return None
    backup = _backup_score(now)
    if now.has_yielded and backup.score is not None:
        return DesiredScore(None, Code.YIELDING())
    if not now.environment.adopted:
        return DesiredScore(None, Code.NOT_ADOPTED().followed_by(backup.reason))
    if now.environment.agent_fault:  # a promote would fail, and Pacemaker would then stop this healthy daemon
        return DesiredScore(None, backup.reason)
    if now.handing_over and backup.score is not None:  # the new primary's score comes first: a tie keeps the old one
        return None
    return backup


def _backup_score(now: ScoreInputs) -> DesiredScore:
    """Eligible is a voter that knows the newest member list and reaches a majority. Being in sync only adds points:
    after a restart of all nodes somebody must be eligible although there is no primary to be in sync with."""
    if now.diverged:
        return DesiredScore(None, now.diverged)
    if now.survives:
        return DesiredScore(SCORE_ELIGIBLE, Code.SURVIVING())
    if now.members is None:
        return _founding_score(now)
    store, members = now.member.store, now.members
    if store not in members.stores:
        if now.member.node in members.away:
            silent = _silent_members(now, members)
            waiting = Code.PEER_NOT_SEEN(node=silent[0].node) if silent else Code.REJOINING()
            return DesiredScore(None, _missing_stores(now) or waiting)
        command = join_command(members, now.member.node)
        has_primary = any(peer.accepts_writes for peer in now.peers.values())
        return DesiredScore(None, Code.LEARNER(number=members.number, command=command, with_remedy=has_primary))
    if newer := next((peer for peer in now.peers.values() if _leads_with_newer_list(peer, members)), None):
        return DesiredScore(None, Code.MEMBER_LIST_OUTDATED(node=newer.member.node))
    if now.foreign:
        return DesiredScore(None, now.foreign)
    if now.leadership_blocker:
        return DesiredScore(None, now.leadership_blocker)
    if not now.reaches_majority:
        return _isolated_score(now, members)
    if now.in_sync:
        return DesiredScore(SCORE_IN_SYNC, Code.IN_SYNC())
    return DesiredScore(SCORE_ELIGIBLE, Code.CATCHING_UP())


def _isolated_score(now: ScoreInputs, members: MemberList) -> DesiredScore:
    """One of two members keeps its score when the other one dies: it holds every acknowledged write, and Pacemaker has
    to find somebody to promote."""
    if now.can_take_over and now.fencing:
        return DesiredScore(SCORE_IN_SYNC, _waiting_for_proof(now).preceded_by(Code.IN_SYNC()))
    if now.can_take_over:
        return DesiredScore(SCORE_IN_SYNC, Code.AWAITING_TAKEOVER(node=now.silent_peer))
    if now.silent_peer:
        return DesiredScore(None, _waiting_for_proof(now))
    if missing := _missing_stores(now):
        return DesiredScore(None, missing)
    silent = _nodes_to_start(now, members)
    if not silent:  # the store that is missing is one that this list removes
        return DesiredScore(None, Code.REMOVAL_PENDING(number=members.number))
    if len(members.members) == 2:
        return DesiredScore(None, _waiting_in_doubt(now) or Code.PEER_NOT_SEEN(node=silent[0]))
    return DesiredScore(None, Code.ISOLATED(nodes=", ".join(silent)))


def _silent_members(now: ScoreInputs, members: MemberList) -> list[Member]:
    """Return the members whose stores do not answer. Their nodes may answer with other stores."""
    return [member for member in members.members if member.store not in {now.member.store, *now.peers}]


def _replaced_members(now: ScoreInputs, members: MemberList) -> list[Member]:
    """Return the silent members whose nodes answer with other stores.

    A member whose name has left Corosync counts if a node with a new name does so, and no such node is silent.
    """
    answering = {now.member.node, *(peer.member.node for peer in now.peers.values())}
    with_new_store = {peer.member.node for peer in now.peers.values() if peer.member.store not in members.stores}
    new_names = _new_names(now, members)
    was_renamed = bool(new_names & with_new_store) and new_names <= answering
    return [
        member
        for member in _silent_members(now, members)
        if member.node in answering or (was_renamed and member.node not in now.environment.nodes)
    ]


def _nodes_to_start(now: ScoreInputs, members: MemberList) -> list[str]:
    """Return the silent nodes that may hold a member's store. A renamed node is known only by its new name."""
    replaced = _replaced_members(now, members)
    silent = [member.node for member in _silent_members(now, members) if member not in replaced]
    present = [node for node in silent if node in now.environment.nodes]
    renamed = _new_names(now, members) - {now.member.node, *(peer.member.node for peer in now.peers.values())}
    return [*present, *sorted(renamed)] if renamed and present != silent else silent


def _new_names(now: ScoreInputs, members: MemberList) -> set[str]:
    return {*now.environment.nodes} - {member.node for member in members.members}


def _missing_stores(now: ScoreInputs) -> Condition | None:
    """Return the condition for a majority that is impossible because nodes have come back with other stores.

    `foodctl member survive` is named only when it would be accepted, and with every store that could still help.
    """
    assert now.members is not None
    silent, replaced = _silent_members(now, now.members), _replaced_members(now, now.members)
    if quorum.has_majority(now.members.stores, {*now.members.stores} - {member.store for member in replaced}):
        return None
    nodes = ", ".join(member.node for member in replaced)
    if silent != replaced or any(peer.reply.last != START for peer in now.peers.values()):
        return Code.STORE_MISSING(nodes=nodes)
    # This node's member list may be outdated, so a node that it does not list may have every acknowledged write.
    unlisted = {*now.environment.nodes} - {now.member.node, *(peer.member.node for peer in now.peers.values())}
    code = Code.LAST_ANSWERING_STORE if unlisted else Code.LAST_STORE
    return code(nodes=nodes, here=now.member.node, silent=", ".join(sorted(unlisted)))


def _waiting_for_proof(now: ScoreInputs) -> Condition:
    return PEER_SILENT[now.fencing](node=now.silent_peer)


def _waiting_in_doubt(now: ScoreInputs) -> Condition | None:
    if not now.unpaired_reason or now.members is None:
        return None
    other = ", ".join(member.node for member in now.members.members if member != now.member)
    return Code.PAIRING_LOST(cause=now.unpaired_reason, node=other)


def _leads_with_newer_list(peer: Peer, members: MemberList) -> bool:
    """Whether a peer with a newer list than `members` could be promoted itself, so that this node may wait for it.

    An uncommitted list may be known only to members that it removes. They show no score, and nobody would ever send
    the list to this node.
    """
    answer = peer.reply
    return answer.membership_number > members.number and (answer.score is not None or answer.role_age_ms < SETTLE_MS)


def _founding_score(now: ScoreInputs) -> DesiredScore:
    """The founding needs every founding node, each with an empty store and the same list of founding nodes.

    An empty node that an operator left out of a founding with fewer still prevents it while it answers: its list is
    the longer one. All nodes are there then, and can found the cluster together.
    """
    peers, nodes = now.peers.values(), now.bootstrap_nodes
    if with_data := [peer for peer in peers if peer.reply.last != START]:
        may_lead = any(peer.reply.score is not None or peer.reply.role != Role.BACKUP for peer in with_data)
        code = Code.EMPTY_AWAITING_LOG if may_lead else Code.EMPTY_AWAITING_PRIMARY
        return DesiredScore(None, code(node=with_data[0].member.node))
    missing = ", ".join(sorted(set(nodes) - {now.member.node} - {peer.member.node for peer in peers}))
    if now.refuses_bootstrap:
        return DesiredScore(None, _after_loss(now, missing))
    if former := next((peer.member.node for peer in peers if peer.reply.nodes == HAD_STORE), None):
        return DesiredScore(None, Code.EMPTY_PEER_HAD_STORE(node=former))
    if missing:
        code = Code.BOOTSTRAP_NEEDS_ALL if nodes == now.environment.nodes else Code.BOOTSTRAP_NEEDS_NAMED
        return DesiredScore(None, code(nodes=", ".join(nodes), missing=missing))
    if other := next((peer for peer in peers if peer.reply.nodes != nodes), None):
        differing = Code.BOOTSTRAP_NODES_DIFFER(node=other.member.node, nodes=", ".join(other.reply.nodes))
        return DesiredScore(None, differing)
    return DesiredScore(SCORE_ELIGIBLE, Code.BOOTSTRAP_READY())


def _after_loss(now: ScoreInputs, missing: str) -> Condition:
    """A founding is suggested only once every node has said that it is empty: a silent one may hold all data."""
    if missing:
        return Code.EMPTY_AWAITING_PEERS(missing=missing)
    nodes = " ".join(now.bootstrap_nodes)
    return Code.ALL_STORES_LOST(node=now.member.node, recovery=now.environment.recovery_commands, nodes=nodes)


class Hysteresis:
    """The score that is shown: lowered at once, and raised only after a better one was deserved for a while."""

    def __init__(self) -> None:
        self.current = DesiredScore(None, Code.STARTING())
        self._better: tuple[DesiredScore, int] | None = None  # and since when it has been deserved
        self._hold_ms = 0  # a process shows its first score at once
        self._raised_ms = 0

    def update(self, desired: DesiredScore, now_ms: int, at_once: bool) -> None:
        """`at_once`: the score follows a change of role, which is no measurement that may flap."""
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
            self._better = (desired, self._better[1])  # the least of them has been deserved all the time
        if self._better and now_ms - self._better[1] >= self.hold_ms:
            self.current, self._better, self._raised_ms = self._better[0], None, now_ms

    @property
    def hold_ms(self) -> int:
        """For how long a better score must be deserved now."""
        return self._hold_ms if self.current.score is None else HOLD_MS


def _rank(desired: DesiredScore) -> int:
    return -1 if desired.score is None else desired.score
