"""Compute this node's Pacemaker promotion score, with hysteresis against flapping.

Pacemaker promotes the node with the highest score. A score is only a hint: a wrong one costs availability, never an
acknowledged write. food/daemon/health/score_reason.py explains a score to operators.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

from food.conditions.catalog import Code, Condition
from food.core.catch_up.in_sync import IN_SYNC_MS
from food.core.environment import Environment
from food.core.failover.commit_stall import YIELD_MS, CommitStall
from food.core.failover.slow_disk import SlowDisk
from food.core.raft import quorum
from food.core.raft.bootstrap import Evidence
from food.core.raft.membership import RESPONSIVE_MS, is_learners_copy
from food.core.raft.messages import START, Member, MemberList, TakeoverFlag
from food.core.raft.peers import Peer, Peers
from food.core.raft_node import RaftNode
from food.core.roles.backup import Backup
from food.core.two_nodes.pair import Pair
from food.core.two_nodes.peer_checks import FencingOutlook, PeerChecks
from food.core.two_nodes.survivor import Survivor
from food.shared.wire.roles import Role

# An interim primary outbids a promoted node that Pacemaker reaches but food does not. A sticky resource can outbid any
# score, so that node also withdraws its own once it sees this one (protocol.md, O4).
SCORE_INTERIM = 2000
SCORE_PRIMARY = 1000  # larger than any difference among backups, so that the role stays put
SCORE_IN_SYNC = 100
SCORE_ELIGIBLE = 10

# A demoted node keeps its score for this long. If the score changed between demote and promote, Pacemaker would plan
# the move again. With an old failure in the node's history, that plan can restart the node during the move (seen with
# Pacemaker 2.1.5).
HANDOVER_MS = 1_000
# For this long after a takeover no score changes, so that a promoted node can return without a move of the role.
TAKEOVER_QUIET_MS = 3_000
SETTLE_MS = 3_000  # a node that could be a candidate shows a score this long after its start or change of role
# A replaced primary shows no score for this long after the last sign of its successor. By then, a call to the witness
# has failed or has shown the successor's claim, so the node gets no score as a backup either.
REPLACED_MS = 15_000
HOLD_MS = 1_000  # a score rises only after this long; doubles each time the score is lost, to prevent flapping
HOLD_MS_MAX = 60_000


class Obstacle(Enum):
    """What keeps a node from leading or committing, in the cases whose root cause takes a diagnosis."""

    PRIMARY_ISOLATED = auto()
    BACKUP_ISOLATED = auto()
    NOT_VOTER = auto()
    NOT_ADOPTED = auto()  # started outside Pacemaker, and no resource manages the daemon
    CANNOT_BOOTSTRAP = auto()


class Blocked(NamedTuple):
    """An obstacle, with the facts from which the daemon diagnoses it."""

    obstacle: Obstacle
    inputs: ScoreInputs


class DesiredScore(NamedTuple):
    """The promotion score that this node should have, and why; a score of None means that it must not be promoted.

    If `if_replaceable` is set, this node keeps its current score until another node has published a score, which shows
    that the other node could take over.
    """

    score: int | None
    reason: Condition | Blocked
    if_replaceable: bool = False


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
    could_continue_alone: bool  # this member may continue alone once the peer's termination is proven
    survive_requested: bool  # an operator ran `foodctl member survive`
    leadership_blocker: Condition | None  # why a member whose list names no other must not lead yet
    was_just_demoted: bool
    diverged: Condition | None  # why its state counts as wrong
    in_sync: bool
    store_conflict: Condition | None  # set if its store is another node's or cluster's, or after a split brain
    member: Member
    members: MemberList | None  # None before bootstrap
    bootstrap_nodes: tuple[str, ...]
    peers: Mapping[str, Peer]  # by store: those that replied recently. Empty for a primary that is not isolated
    environment: Environment
    unpaired_reason: str = ""  # why this member lost its pairing
    refuses_bootstrap: Evidence | None = None  # shows that there was data, unless an operator has requested a bootstrap
    awaited_record: Evidence | None = None  # this node must read it before it may bootstrap
    yield_reason: Condition | None = None  # why this primary offers its role although not isolated
    has_yielded: bool = False  # it gave up the role because it could not write, and no other node has taken it yet
    witness_refusal: Condition | None = None  # why the witness would not let this member continue alone
    copies: frozenset[str] = frozenset()  # the stores in `peers` that are learners with a part of this member's log
    not_voting: frozenset[str] = frozenset()  # the nodes that reply, but are not in `peers` because they do not vote
    interim_ms: int | None = None  # for how long this node has had its role without a promote (takeover.py)
    is_planned: bool = False  # the former primary has offered it that role (handover.py)
    lent_ms: int | None = None  # for how long an interim primary has had the role of this promoted node
    has_slow_disk: bool = False  # a majority of the others has long had much faster disks
    is_replaced: bool = False  # Pacemaker shows its peer as the interim primary, and would promote that peer

    @property
    def responsive_nodes(self) -> set[str]:
        """The names of this node and of those in `peers`."""
        return {self.member.node, *(peer.member.node for peer in self.peers.values())}


def promotion_score(inputs: ScoreInputs) -> DesiredScore | None:
    """Return the promotion score that this node should have, or None to leave the current score unchanged.

    In contrast, `DesiredScore(None, ...)` withdraws the score, so that Pacemaker does not promote this node. With
    `if_replaceable`, that happens only once another node has a score.
    """
    desired = _score_of_role(inputs)
    if desired and inputs.is_replaced:  # with any score, a sticky resource could keep the role on this node
        return DesiredScore(None, desired.reason)
    return desired


def _score_of_role(inputs: ScoreInputs) -> DesiredScore | None:
    if inputs.lost_role:  # it is still promoted, but has stopped leading for good, so Pacemaker has to move the role
        return DesiredScore(None, inputs.lost_role)
    # This node is still promoted, but has lent its role: `lent_ms` ago, a peer took over without Pacemaker.
    if inputs.lent_ms is not None and inputs.role != Role.PRIMARY:
        if inputs.lent_ms < TAKEOVER_QUIET_MS and not inputs.diverged:  # it will probably take the role back
            return DesiredScore(SCORE_PRIMARY, Code.ROLE_LENT())
        return DesiredScore(None, Code.ROLE_LENT(), if_replaceable=True)
    if inputs.leads:  # it has won an election, and is not being demoted
        return _primary_score(inputs)
    if inputs.role == Role.CANDIDATE:  # it keeps the score that it was promoted for
        return None

    as_backup = backup_score(inputs)
    is_eligible = as_backup.score is not None
    if inputs.has_yielded and is_eligible:  # with any score, it could get back the role that it has just given up
        return DesiredScore(None, Code.YIELDING())
    if not inputs.environment.adopted:  # no Pacemaker resource manages this daemon
        return DesiredScore(None, Blocked(Obstacle.NOT_ADOPTED, inputs))
    if inputs.environment.agent_broken:  # a promote would fail, and Pacemaker would then stop this healthy daemon
        return DesiredScore(None, as_backup.reason)
    if inputs.was_just_demoted and is_eligible:  # a change would make Pacemaker plan the move again
        return None
    return as_backup


def _primary_score(inputs: ScoreInputs) -> DesiredScore:
    """Return the promotion score of a node that leads. Pacemaker promotes the node with the highest score.

    The scores rise from SCORE_IN_SYNC, a backup's, to SCORE_PRIMARY and SCORE_INTERIM. A score of None withdraws the
    score. With `if_replaceable`, that happens only once another node has a score.

    An *interim* primary has won an election without being promoted, `inputs.interim_ms` ago.
    """
    if inputs.yield_reason:  # it cannot write
        return DesiredScore(None, inputs.yield_reason, if_replaceable=True)
    if inputs.isolated:
        blocked = Blocked(Obstacle.PRIMARY_ISOLATED, inputs)
        if inputs.indispensable:  # giving the score up helps nobody: no other node could lead
            return DesiredScore(SCORE_PRIMARY, blocked)
        return DesiredScore(None, blocked, if_replaceable=True)  # the others may have a majority without it
    if inputs.is_planned:
        # The former primary has handed the role over during its demote. Pacemaker has already planned whom to promote
        # next, and a changed score would make it plan again, so keep the score that this node had as a backup.
        return DesiredScore(SCORE_IN_SYNC, Code.PRIMARY())
    if inputs.interim_ms is None:  # Pacemaker has promoted it
        return DesiredScore(SCORE_PRIMARY, Code.PRIMARY())
    # This node has taken over from the promoted node, which gets TAKEOVER_QUIET_MS to return before it is outscored.
    # A higher score is published only after a delay of HOLD_MS, so ask for it that much earlier.
    if inputs.interim_ms < TAKEOVER_QUIET_MS - HOLD_MS:
        return DesiredScore(SCORE_IN_SYNC, Code.PRIMARY())
    return DesiredScore(SCORE_INTERIM, Code.PRIMARY())


def backup_score(inputs: ScoreInputs) -> DesiredScore:
    """Return the promotion score of a node that is neither primary nor candidate.

    A voter gets a score if it knows the newest membership and reaches a majority. Being in sync with the primary raises
    the score, but is not required. After all nodes have restarted there is no primary, so that requirement would leave
    Pacemaker with no node to promote.
    """
    if inputs.diverged:
        return DesiredScore(None, inputs.diverged)
    if inputs.survive_requested:  # an operator has given up the other members
        return DesiredScore(SCORE_ELIGIBLE, Code.SURVIVING())
    if inputs.members is None:  # the store is empty
        if _may_bootstrap(inputs):
            return DesiredScore(SCORE_ELIGIBLE, Code.BOOTSTRAP_READY())
        return DesiredScore(None, Blocked(Obstacle.CANNOT_BOOTSTRAP, inputs))
    if inputs.member.store not in inputs.members.stores:
        return DesiredScore(None, inputs.store_conflict or Blocked(Obstacle.NOT_VOTER, inputs))
    for peer in inputs.peers.values():
        if _leads_with_newer_list(peer, inputs.members):
            return DesiredScore(None, Code.MEMBER_LIST_OUTDATED(node=peer.member.node))
    if inputs.store_conflict:
        return DesiredScore(None, inputs.store_conflict)
    if inputs.leadership_blocker:  # it started as the only member, and another node may have newer data
        return DesiredScore(None, inputs.leadership_blocker)
    if not inputs.reaches_majority:
        # One of two members keeps its score if it could continue alone once the peer is fenced, or Pacemaker would have
        # no node to promote. Both members hold every acknowledged write.
        return DesiredScore(
            SCORE_IN_SYNC if inputs.could_continue_alone else None, Blocked(Obstacle.BACKUP_ISOLATED, inputs)
        )
    if inputs.in_sync:
        # As primary, it would refuse or delay writes, so any other node that is in sync must come first.
        has_bad_disk = inputs.environment.no_space or inputs.has_slow_disk
        return DesiredScore(SCORE_ELIGIBLE if has_bad_disk else SCORE_IN_SYNC, Code.IN_SYNC())
    return DesiredScore(SCORE_ELIGIBLE, Code.CATCHING_UP())


def _leads_with_newer_list(peer: Peer, members: MemberList) -> bool:
    """Return whether a peer has a newer membership than `members` and could be promoted in this node's place.

    This node should defer only to such a peer. An uncommitted membership may be known only to the members that it
    removes. Those have no promotion score, so they never become primary and never replicate it. If this node deferred
    to them too, it would wait forever.
    """
    reply = peer.reply
    return reply.membership_number > members.number and (reply.score is not None or reply.role_age_ms < SETTLE_MS)


def _may_bootstrap(inputs: ScoreInputs) -> bool:
    """Return whether all nodes that are to form the cluster reply, are empty, and report the same list of such nodes.

    If an operator has shortened that list, an omitted empty node that replies anyway blocks the bootstrap, because it
    reports the full list. Omitting it is then unnecessary: it is running, and can take part.
    """
    if inputs.refuses_bootstrap or inputs.awaited_record:
        return False
    all_agree = all(
        peer.reply.last == START and peer.reply.nodes == inputs.bootstrap_nodes for peer in inputs.peers.values()
    )
    return all_agree and {*inputs.bootstrap_nodes} <= inputs.responsive_nodes


class ScoreKeeper:
    """Gathers the facts that this node's promotion score depends on, and keeps the published score up to date."""

    def __init__(
        self,
        raft: RaftNode,
        peers: Peers,
        pair: Pair,
        survivor: Survivor,
        checks: PeerChecks,
        stall: CommitStall,
        now_ms: int,
    ):
        self._raft = raft
        self._local = raft.local
        self._peers = peers
        self._pair = pair
        self._survivor = survivor
        self._checks = checks
        self._stall = stall
        self._slow_disk = SlowDisk(raft.local, peers)
        self.hysteresis = Hysteresis()
        self._demoted_ms = now_ms - YIELD_MS
        self._was_adopted = True  # `Environment.adopted` when a backup's score was last computed
        self._replaced_number = 0  # the membership in which an interim primary has replaced this node
        self._replaced_ms = now_ms - REPLACED_MS  # when Pacemaker last showed that

    @property
    def desired(self) -> DesiredScore:
        return self.hysteresis.current

    def on_demote(self, now_ms: int) -> None:
        self._demoted_ms = now_ms
        if self._should_yield_to_faster_disk(now_ms):
            self._slow_disk.on_yield(now_ms)

    @property
    def is_isolated_and_indispensable(self) -> bool:
        """Whether this primary keeps its score although it is isolated, because no majority exists without it.

        One of two members may have been replaced nevertheless, by a peer that has claimed at the witness.
        """
        reason = self.desired.reason
        is_isolated = isinstance(reason, Blocked) and reason.obstacle is Obstacle.PRIMARY_ISOLATED
        return is_isolated and not self.desired.if_replaceable

    def on_replaced(self, node: str, now_ms: int) -> None:
        """Withdraw the score of this isolated primary, because `node` has taken over and Pacemaker would promote it."""
        if not self.is_isolated_and_indispensable:
            return  # the answer is late, and this node may have rejoined since
        if self.desired.score is not None:
            text = f"takeover: {node} is the interim primary, so this node withdraws its promotion score"
            self._local.outbox.log_change("warning", text)
        self._replaced_number = self._local.log.members_number
        self._replaced_ms = now_ms

    def _is_replaced(self, now_ms: int) -> bool:
        is_recent = now_ms - self._replaced_ms < REPLACED_MS
        return is_recent and self._local.log.members_number == self._replaced_number

    def update(self, inputs: ScoreInputs, now_ms: int, role_changed: bool) -> None:
        """Publish the score for `inputs`. A change of role or of adoption cannot flap, so it skips the hold time."""
        self._slow_disk.tick(now_ms, is_primary=inputs.leads)
        score = promotion_score(inputs)
        if score is None:
            return
        at_once = bool(inputs.lost_role) or (role_changed and not inputs.isolated)
        is_backup = not inputs.lost_role and not inputs.leads
        if is_backup and inputs.environment.adopted != self._was_adopted:
            at_once = True
            self._was_adopted = inputs.environment.adopted
        self.hysteresis.update(score, now_ms, at_once)

    def could_lead_as_member(self, now_ms: int) -> bool:
        """Return whether this backup's store and membership earn it a score, even if Pacemaker cannot promote it."""
        inputs = self.gather(None, now_ms)
        # After `foodctl member survive`, the next election abandons the other members, so only a promote may start it.
        return not inputs.survive_requested and backup_score(inputs).score is not None

    def gather(self, lost_role: Condition | None, now_ms: int, *, as_backup: bool = False) -> ScoreInputs:
        """Return the facts that the promotion score depends on. `ScoreInputs` describes each.

        `lost_role` is why this node does not lead although Pacemaker considers it promoted, or None. `as_backup` is
        for a node that leads but serves no client: its score must not attract the Promoted role.
        """
        local = self._local
        raft = self._raft
        primary = raft.primary
        leads = primary is not None and not primary.draining and not as_backup
        # If every quorum needs this node, no other can lead without it. That is uncertain while the membership is
        # uncommitted, because the others may not have it, and may elect a primary under the former one.
        quorum_needs_every_voter = not local.members_pending and quorum.majority(local.voters) == len(local.voters)
        isolated = primary is not None and leads and primary.is_isolated(now_ms)
        # Collect the peers that have replied recently, except for a healthy primary, whose score does not use them.
        peers = {} if leads and not isolated else self._countable_peers(now_ms)
        is_empty = local.log.members is None
        return ScoreInputs(
            role=Role.BACKUP if as_backup else raft.role,
            lost_role=lost_role,
            leads=leads,
            isolated=isolated,
            # A change from a membership of two also needs both former members, which are the `extra_quorum_stores`.
            indispensable=quorum_needs_every_voter or local.store in local.extra_quorum_stores,
            reaches_majority=local.is_quorum({local.store, *peers}),
            silent_peer=self._silent_peer_node(now_ms),
            fencing=self._checks.fencing,
            could_continue_alone=self._checks.could_continue_alone(),
            survive_requested=self._survivor.forced_membership is not None,
            leadership_blocker=self._survivor.leadership_blocker(self._checks.absence_cutoff_ms(now_ms)),
            was_just_demoted=self.hysteresis.current.score == SCORE_PRIMARY and now_ms - self._demoted_ms < HANDOVER_MS,
            diverged=raft.log_fault or local.damage or raft.divergence.reason,
            in_sync=self._is_in_sync(raft.backup, raft.caught_up_ms, peers, now_ms),
            store_conflict=raft.store_conflict(now_ms),
            member=local.member,
            members=local.log.members,
            bootstrap_nodes=local.bootstrap.nodes,
            refuses_bootstrap=local.bootstrap.evidence if is_empty and local.bootstrap.refused else None,
            awaited_record=local.bootstrap.awaited_record if is_empty else None,
            peers=peers,
            environment=local.environment,
            unpaired_reason=self._pair.unpaired_reason,
            yield_reason=self.yield_reason(now_ms),
            has_yielded=raft.backup is None and self._has_yielded(now_ms),
            has_slow_disk=self._slow_disk.is_lasting(now_ms),
            is_replaced=self._is_replaced(now_ms) and (isolated or not leads),
            witness_refusal=self._survivor.witness_refusal(),
            not_voting=self._peers.nodes_not_voting(now_ms, local.environment.isolation_ms),
            # These are the non-voting peers that hold nothing but a part of this node's log.
            copies=frozenset(store for store, peer in peers.items() if is_learners_copy(local, store, peer.reply)),
        )

    def _countable_peers(self, now_ms: int) -> dict[str, Peer]:
        """Return the peers that have replied recently, and that a promotion could count on."""
        peers = self._peers.recent(now_ms, self._local.environment.isolation_ms)
        if self._peers.awaits_peer_process_id:
            # No score yet: if the peer stopped now, Pacemaker would promote this node, and the promotion would fail.
            return {store: peer for store, peer in peers.items() if store not in self._local.voters}
        return peers

    def _silent_peer_node(self, now_ms: int) -> str:
        if silent := self._pair.silent_peer(now_ms):
            return silent.member.node
        missing = self._survivor.missing_peer()
        return missing.node if missing else ""

    def yield_reason(self, now_ms: int) -> Condition | None:
        """Return why this node, if it is primary, should offer its role: damaged memory, a bad disk or a stall."""
        damage = self._local.damage
        # A silent peer may still have a score in the CIB. After a demote, neither node could continue alone.
        if damage and not self._pair.silent_peer(now_ms):
            return damage.stopping_writes()
        if self._local.environment.no_space and self.has_peer_with_space(now_ms):
            return Code.NO_SPACE()
        if self._stall.offers_primary_role:
            return self._stall.why
        return Code.DISK_SLOWER_THAN_PEERS() if self._should_yield_to_faster_disk(now_ms) else None

    def _should_yield_to_faster_disk(self, now_ms: int) -> bool:
        primary = self._raft.primary
        is_due = primary is not None and self._slow_disk.should_yield(primary.started_ms, now_ms)
        return is_due and self.has_peer_with_space(now_ms)

    def has_peer_with_space(self, now_ms: int) -> bool:
        """Return whether a member with takeover_ms is in sync, has disk space, and would be promoted."""
        local = self._local
        if local.members_pending:
            return False
        responsive = self._peers.recent(now_ms, RESPONSIVE_MS)
        replies = (responsive[store].reply for store in local.voters if store in responsive)
        return any(
            reply.score == SCORE_IN_SYNC
            and reply.takeover & TakeoverFlag.WILLING
            and not reply.takeover & TakeoverFlag.NO_SPACE
            for reply in replies
        )

    def _has_yielded(self, now_ms: int) -> bool:
        """Return whether this node was just demoted for not writing. With any score, it could be promoted again."""
        has_bad_disk = self._local.environment.no_space or self._slow_disk.is_lasting(now_ms)
        if has_bad_disk and now_ms - self._demoted_ms < YIELD_MS:
            return self.has_peer_with_space(now_ms)
        return self._stall.has_yielded(now_ms)

    def _is_in_sync(self, backup: Backup | None, caught_up_ms: int, peers: Mapping[str, Peer], now_ms: int) -> bool:
        """Return whether this backup is in sync with the primary or, without one, has all that its peers have.

        Each change of a score makes Pacemaker plan again. So a backup keeps its score for IN_SYNC_MS after it last had
        all of the primary's entries, which covers a burst of writes. It also keeps it when its primary stops
        responding, or the score would drop and rise again during the failover.
        """
        if backup and now_ms - backup.received_ms <= self._local.environment.isolation_ms:
            return backup.is_in_sync(peers) or now_ms - caught_up_ms <= IN_SYNC_MS
        return all(peer.reply.last <= self._local.log.last for peer in peers.values())


class Hysteresis:
    """The published promotion score, which drops immediately and rises only after a hold time."""

    def __init__(self) -> None:
        self.current = DesiredScore(None, Code.STARTING())
        self._pending: DesiredScore | None = None  # a higher score that waits for the hold time
        self._pending_since_ms = 0
        self._hold_ms = 0  # a process shows its first score at once
        self._raised_ms = 0

    def update(self, desired: DesiredScore, now_ms: int, at_once: bool) -> None:
        """Publish the score `desired`: immediately if it is lower or `at_once` is set, and else after a hold time."""
        current = self.current
        is_unchanged = desired.score == current.score and desired.if_replaceable == current.if_replaceable
        if is_unchanged or at_once:
            self._publish(desired)  # even with the same score, the reason may be new
        elif _rank(desired) < _rank(current):
            if desired.score is None:
                self._adapt_hold_time(now_ms)
            self._publish(desired)
        else:
            self._raise_after_hold_time(desired, now_ms)

    def _publish(self, desired: DesiredScore) -> None:
        self.current = desired
        self._pending = None

    def _adapt_hold_time(self, now_ms: int) -> None:
        """Double the hold time if the score is lost soon after it rose, so that an unstable node stops flapping."""
        is_flapping = now_ms - self._raised_ms < HOLD_MS_MAX
        self._hold_ms = min(max(self._hold_ms * 2, HOLD_MS), HOLD_MS_MAX) if is_flapping else HOLD_MS

    def _raise_after_hold_time(self, desired: DesiredScore, now_ms: int) -> None:
        if self._pending is None:
            self._pending = desired
            self._pending_since_ms = now_ms
        elif _rank(desired) <= _rank(self._pending):
            self._pending = desired  # only the lowest has applied for the whole hold time
        hold_ms = self._hold_ms if self.current.score is None else HOLD_MS
        if now_ms - self._pending_since_ms >= hold_ms:
            self._publish(self._pending)
            self._raised_ms = now_ms


def _rank(desired: DesiredScore) -> int:
    return -1 if desired.score is None else desired.score
