"""Decide when a node goes on without waiting for Pacemaker: the parameter takeover_ms (protocol.md, O1 to O12).

A backup node whose primary has fallen silent starts an election by itself, and leads as the *interim primary* until
Pacemaker promotes a node. A promoted node that an interim primary has superseded has *lent* its role, and takes it
back. One of two members also drops a silent peer without proof of its termination.

Invariant: silence decides only when a node tries. A majority, or the claim at the witness, still decides who may
commit, so nothing in this module can lose a write.

This module only reads the state of the role. It supplies facts to policy.py, and `Leadership` changes that state.
"""

from __future__ import annotations

from food.conditions.catalog import Code, Condition
from food.core.environment import Promotability
from food.core.raft.messages import Epoch, Member, PollReply, TakeoverFlag
from food.core.raft.peers import POLL_INTERVAL_MS, Peer, Peers
from food.core.raft.replica_state import ReplicaState
from food.core.roles.backup import Backup
from food.core.roles.primary import HEARTBEAT_MS, Primary
from food.core.roles.transitions import Mandate, Phase, RoleMachine, RoleState
from food.core.two_nodes.fence_gate import FenceGate
from food.core.two_nodes.peer_checks import FencingOutlook, PeerChecks
from food.core.two_nodes.survivor import Survivor
from food.shared.wire.roles import Role

RECENT_REPLY_MS = 2 * POLL_INTERVAL_MS  # an older poll reply does not show what a peer hears now
STALL_MS = 2 * POLL_INTERVAL_MS  # even an idle node ticks more often than this
STAGGER_MS = 300  # between the attempts of two backup nodes, and between two attempts of one
CAUGHT_UP_MS = 2 * HEARTBEAT_MS  # a node takes its role back only if it had the whole log this recently
LENT_MS_MAX = 30_000  # then a node that could not take its role back counts as failed
# If no peer takes the role, a primary that cannot write must at least serve reads. It tries again soon at first,
# because a peer may have lost its score only for a moment.
YIELD_INTERVAL_MS_MIN = 2_000
YIELD_INTERVAL_MS_MAX = 30_000
YIELD_INTERVAL_FACTOR = 4
# Each election gives every lease its full TTL again (K2). So a node that this many takeovers have superseded backs off:
# each further one doubles the time for which it leaves its lent role to the interim primary.
FALSE_ALARMS_MAX = 3
DOUBLINGS_MAX = 6
TAKE_BACK_DELAY_MS = 10_000  # the first such time, which is enough for Pacemaker to move the role instead
CALM_MS = 600_000  # without a false alarm, after which they are forgotten
LOSS_NOTICED_MS = 30_000  # by then, Pacemaker knows whether a silent node is lost, and food stops assuming so


class Takeover:
    """One node's view of the silence of its primary, and of a role that differs from the one that Pacemaker knows."""

    def __init__(
        self,
        local: ReplicaState,
        peers: Peers,
        survivor: Survivor,
        checks: PeerChecks,
        gate: FenceGate,
        role: RoleMachine,
        now_ms: int,
    ):
        """Start as if a primary had just been heard, so that its silence counts from `now_ms`.

        In a *takeover*, a node campaigns without waiting for Pacemaker, and leads as the *interim* primary. The node
        that Pacemaker has promoted is then *superseded* by the higher epoch. It has *lent* its role, and takes it back
        later. An interim primary *yields* if it steps down because it cannot write and a peer could.
        """
        self._local = local
        self._peers = peers
        self._survivor = survivor
        self._checks = checks
        self._gate = gate
        self._role = role
        self._last_primary = local.member  # the last primary that this node has heard, or else itself
        # The last epoch whose primary or candidate is known to have been demoted, stopped or restarted.
        self._ended_epoch: Epoch | None = None
        self._now_ms = now_ms  # of the last tick
        self._heard_ms = now_ms  # when this node last heard a primary, or was one
        self._promise = local.promise  # the epoch that this node has last voted for, as of the last tick
        self._promised_ms = now_ms  # when that last changed
        self.has_just_heard_primary = False  # between the last two ticks
        self._next_attempt_ms = now_ms  # the earliest time for another election
        self._next_yield_ms = now_ms  # the earliest time at which an interim primary steps down for a peer
        self._yield_interval_ms = YIELD_INTERVAL_MS_MIN
        # A node that could campaign still waits for its turn, so that better peers can try first.
        self._could_campaign_since_ms: int | None = None
        self._running_since_ms = now_ms  # when this node's event loop last resumed after a stall
        self._lent_at_ms = now_ms  # when this promoted node last lent its role to an interim primary
        self._take_back_at_ms = now_ms  # the earliest time at which it takes that role back
        self._has_served = False  # whether it served clients before it lent the role
        self._was_superseded = False  # it was the primary, and does not know yet which node has superseded it
        self._false_alarms = 0  # takeovers that have superseded this node although it was running
        self._last_false_alarm_ms = now_ms
        self._exited_stores: set[str] = set()  # the peers whose last message was a goodbye
        self.is_peer_suspected = False  # the other of two members has been silent for so long that a takeover is due
        # An interim primary that Pacemaker would not promote must step down. If it is the only member, it first lets
        # its peer rejoin, or no node could lead. Meanwhile it is *suspended*, and serves no client (O5).
        self.is_suspended = False

    @property
    def is_interim(self) -> bool:
        """Whether this node leads, or tries to, although Pacemaker has not promoted it."""
        return self._role.state.is_interim

    @property
    def has_lent_role(self) -> bool:
        return self._role.state.mandate is Mandate.LENT

    @property
    def _takeover_ms(self) -> int:
        return self._local.environment.takeover_ms

    # --- Observations ---

    def tick(self, primary: Primary | None, backup: Backup | None, now_ms: int) -> None:
        """Record whom this node hears, and whether the other of two members is silent for too long."""
        if now_ms - self._now_ms >= STALL_MS:  # this node has stalled, so the silence until now is its own fault
            self._running_since_ms = now_ms
        self._now_ms = now_ms
        self._track_primary(primary, backup, now_ms)
        if self._local.promise != self._promise:
            self._promise = self._local.promise
            self._promised_ms = now_ms
        if now_ms - self._last_false_alarm_ms >= CALM_MS:
            self._false_alarms = 0
        self.is_peer_suspected = self._is_peer_suspected(primary, now_ms)
        self._update_suspension()

    def _track_primary(self, primary: Primary | None, backup: Backup | None, now_ms: int) -> None:
        self.has_just_heard_primary = False
        if primary:
            self._last_primary = self._local.member
            self._heard_ms = now_ms
        elif backup and backup.received_ms > self._heard_ms:
            self._last_primary = backup.primary
            self._heard_ms = backup.received_ms
            self.has_just_heard_primary = True
            if backup.epoch != self._ended_epoch:  # otherwise this is its last heartbeat, which has arrived late
                self._ended_epoch = None

    def on_poll_reply(self, sender: Member) -> None:
        """Learn from a recorded poll reply who has superseded this node, or that Pacemaker has ended an epoch."""
        self._exited_stores.discard(sender.store)
        peer = self._peers.known.get(sender.store)
        if peer is None or peer.reply.promise.number < self._local.promise.number:
            return
        reply = peer.reply
        owns_epoch = reply.promise.candidate == sender.store
        if reply.takeover & TakeoverFlag.EPOCH_ENDED or (owns_epoch and _has_resigned(reply)):
            self._ended_epoch = reply.promise
        elif owns_epoch and reply.role != Role.BACKUP:
            self._count_false_alarm(reply)
            if self._only_peer_has_space(reply):
                self._postpone_take_back(TAKE_BACK_DELAY_MS)

    def on_goodbye(self, sender: Member) -> None:
        self._exited_stores.add(sender.store)
        if sender.store == self._local.promise.candidate:
            self._ended_epoch = self._local.promise

    def on_promote(self) -> None:
        self.is_suspended = False

    def on_resign(self, epoch: Epoch) -> None:
        """Record that this node has left the role in `epoch` because of Pacemaker, and not because of a fault."""
        self._ended_epoch = epoch

    def has_reason_to_arm(self, now_ms: int) -> bool:
        """Return whether this unarmed backup node may take over again (O2)."""
        return self.has_just_heard_primary or bool(self._failed_nodes(now_ms))

    def is_pacemaker_at_work(self, now_ms: int) -> bool:
        """Return whether Pacemaker is at work, so that this node must leave the next election to it (O2)."""
        # After a fault, Pacemaker promotes no node until a fencing has ended.
        return self.has_epoch_ended and not self._failed_nodes(now_ms)

    @property
    def has_epoch_ended(self) -> bool:
        """Whether the last primary or candidate was demoted, stopped or restarted."""
        former = self._peers.known.get(self._last_primary.store)
        has_resigned = former is not None and former.polled_ms > self._heard_ms and _has_resigned(former.reply)
        ended = self._ended_epoch
        return has_resigned or (ended is not None and ended.number >= self._local.promise.number)

    def _failed_nodes(self, now_ms: int) -> set[str]:
        """Return the peers that have fallen silent without a goodbye, so recently that Pacemaker may not know it."""
        if not self._takeover_ms or now_ms - self._running_since_ms < self._takeover_ms:
            return set()  # a node that has stalled has asked its peers nothing
        return {
            peer.member.node
            for store, peer in self._peers.known.items()
            if store not in self._exited_stores and 0 <= now_ms - peer.polled_ms - self._takeover_ms < LOSS_NOTICED_MS
        }

    def has_lost_quorum(self, now_ms: int) -> bool:
        """Return whether so many voters have just failed that the others can neither commit nor elect."""
        failed = self._failed_nodes(now_ms)
        failed_stores = {store for store, peer in self._peers.known.items() if peer.member.node in failed}
        return not self._local.is_quorum({*self._local.voters, *self._local.extra_quorum_stores} - failed_stores)

    def nodes_assumed_lost(self, now_ms: int) -> set[str]:
        """Return the nodes whose loss the scheduler must assume when it decides whether this node may lead (O12)."""
        nodes = self._failed_nodes(now_ms)
        was_heard_recently = now_ms - self._heard_ms < self._takeover_ms + LOSS_NOTICED_MS
        if was_heard_recently and not self.has_epoch_ended:
            nodes.add(self._last_primary.node)
        return nodes - {self._local.member.node}

    def _only_peer_has_space(self, reply: PollReply) -> bool:
        """Return whether the sender has disk space, and this node has none."""
        return self._local.environment.no_space is not None and not reply.takeover & TakeoverFlag.NO_SPACE

    @property
    def required_silence_ms(self) -> int:
        """How long the primary must be silent before this backup node takes over."""
        # Of two members that lose each other, the primary gets a head start at the witness, so that no role moves.
        return self._takeover_ms * 3 // 2 if len(self._local.voters) == 2 else self._takeover_ms

    def _silent_ms(self, now_ms: int) -> int:
        """Return for how long this node has neither heard a primary nor voted. A candidate needs time, too."""
        active_ms = max(self._heard_ms, self._promised_ms)
        former = self._peers.known.get(self._last_primary.store)
        if former and former.reply.role != Role.BACKUP:
            active_ms = max(active_ms, former.polled_ms)
        return now_ms - active_ms

    def describe_silence(self, now_ms: int) -> str:
        former = self._peers.known.get(self._last_primary.store)
        if former and former.reply.role != Role.BACKUP:
            return f"{former.member.node} has been silent for {now_ms - max(self._heard_ms, former.polled_ms)} ms"
        return f"no node has led for {now_ms - self._heard_ms} ms"

    def _is_peer_suspected(self, primary: Primary | None, now_ms: int) -> bool:
        """Return whether the other of two members has been silent for so long that this one should go on alone.

        It then *claims* that right at the witness, which grants it to only one of the two, and for good. `primary` is
        None unless this node leads.
        """
        state = self._role.state
        # In the state BACKUP, and while a primary steps down, Pacemaker chooses the next primary. A claim would race
        # with its promote.
        waits_for_pacemaker = state is RoleState.BACKUP or state.is_leaving
        if not self._takeover_ms or waits_for_pacemaker:  # takeover_ms is 0 if takeovers are disabled
            return False
        if len(self._local.voters) > 2 or self._cluster_blocker():
            return False  # a majority decides instead, or the cluster is not set up for takeovers
        member = self._survivor.witnessed_peer()
        peer = self._peers.known.get(member.store) if member else None
        if peer is None:
            return False  # there is no witness, or the peer has never replied to this process
        if self._gate.has_peer_announced(TakeoverFlag.FENCING_DUE, now_ms):
            return False  # this node is about to be turned off, and its claim would lock the survivor out (O10)
        # The peer was alive at `peer.polled_ms`, when this node sent the last status request that it has answered.
        if primary is None:
            # A backup waits longer than takeover_ms, so that a primary that is still alive is first at the witness.
            return now_ms - max(self._heard_ms, peer.polled_ms) >= self.required_silence_ms
        # A primary counts the silence only since its own last stall, during which it sent the peer nothing to answer.
        # Otherwise, its claim would lock a healthy peer out.
        heard_ms = max(primary.last_ack_ms(peer.member.store), peer.polled_ms, self._running_since_ms)
        # A primary without disk space waits longer, so that a peer that could write is first at the witness.
        limit_ms = 2 * self._takeover_ms if self._only_peer_has_space(peer.reply) else self._takeover_ms
        return now_ms - heard_ms >= limit_ms

    # --- The back-off of a node that keeps falling silent (O8) ---

    @property
    def keeps_falling_silent(self) -> bool:
        return self._false_alarms >= FALSE_ALARMS_MAX

    def on_superseded(self) -> None:
        """Record that this primary loses its epoch to a newer one."""
        self._was_superseded = True

    def _count_false_alarm(self, successor: PollReply) -> None:
        """Count a false alarm if a takeover has superseded this node, which is running after all."""
        if self._was_superseded and successor.takeover & TakeoverFlag.INTERIM:
            self._false_alarms += 1
            self._last_false_alarm_ms = self._now_ms
            if self.keeps_falling_silent:
                doublings = min(self._false_alarms - FALSE_ALARMS_MAX, DOUBLINGS_MAX)
                self._postpone_take_back(TAKE_BACK_DELAY_MS * 2**doublings)
                text = f"this node has fallen silent {self._false_alarms} times as the primary"
                self._local.outbox.log_change(
                    "warning", f"takeover: {text}, and leaves the role to other nodes for now"
                )
        self._was_superseded = False

    def _postpone_take_back(self, delay_ms: int) -> None:
        if self._has_served:  # otherwise the promote action is still waiting, and would fail
            self._take_back_at_ms = max(self._take_back_at_ms, self._now_ms + delay_ms)

    # --- What the peers learn ---

    def flags(self, score: int | None, now_ms: int) -> TakeoverFlag:
        """Return the flags with which a poll reply shows whether this node would start or support a takeover.

        In a *takeover*, a node campaigns without waiting for Pacemaker, and leads as the *interim* primary. `score` is
        this node's promotion score, or None if it has none.
        """
        state = self._role.state
        environment = self._local.environment
        flags = TakeoverFlag.INTERIM if self.is_interim else TakeoverFlag(0)
        if not self._takeover_ms:  # takeovers are disabled
            return flags
        flags |= TakeoverFlag.ENABLED | self._gate.flags(now_ms)
        if score is not None and environment.promotability is Promotability.ALLOWED:
            flags |= TakeoverFlag.WILLING  # Pacemaker would promote it
        may_give_pre_vote = state.phase is Phase.FOLLOWING or state is RoleState.INTERIM_PRE_CANDIDATE
        if may_give_pre_vote and self._is_leaderless(now_ms):
            flags |= TakeoverFlag.LEADERLESS  # it hears no primary, which counts as its pre-vote
        # A *mandate* is the right to lead or to take over, and a demote ends it. So if this node still has one but has
        # stopped leading, its peers know that a fault was the cause.
        if state.mandate is not Mandate.NONE:
            flags |= TakeoverFlag.ARMED
        if environment.no_space:
            flags |= TakeoverFlag.NO_SPACE
        if self._ended_epoch == self._local.promise:  # the promise is the last epoch that this node has voted for
            flags |= TakeoverFlag.EPOCH_ENDED  # Pacemaker has ended the last epoch, so no takeover is needed
        return flags

    def _is_leaderless(self, now_ms: int) -> bool:
        # Half of takeover_ms, so that the peers know it by the time at which they would take over.
        return now_ms - self._heard_ms >= max(self._takeover_ms // 2, POLL_INTERVAL_MS)

    def is_near(self, now_ms: int) -> bool:
        """Return whether the primary has been silent for half of the time after which this node would take over."""
        is_armed = self._role.state in (RoleState.ARMED_BACKUP, RoleState.INTERIM_PRE_CANDIDATE)
        return bool(self._takeover_ms) and is_armed and self._silent_ms(now_ms) >= self._takeover_ms // 2

    def _recent_voters(self, now_ms: int) -> dict[str, Peer]:
        recent = self._peers.recent(now_ms, RECENT_REPLY_MS)
        return {store: peer for store, peer in recent.items() if store in self._local.voters}

    def _leaderless_voters(self, now_ms: int) -> dict[str, Peer]:
        recent = self._recent_voters(now_ms)
        return {store: peer for store, peer in recent.items() if peer.reply.takeover & TakeoverFlag.LEADERLESS}

    # --- Whether a takeover is possible ---

    def _cluster_blocker(self) -> Condition | None:
        """Return why the takeover has no effect among the current members, or None (O1)."""
        local = self._local
        known = self._peers.known
        peers = (known[store] for store in local.voters if store in known)
        if without := [peer.member.node for peer in peers if not peer.reply.takeover & TakeoverFlag.ENABLED]:
            return Code.TAKEOVER_NOT_ENABLED(nodes=", ".join(without))
        members = local.log.members
        if members is None or len(members.members) != 2:
            return None
        if not members.witness:
            return Code.TAKEOVER_NEEDS_WITNESS()
        if self._checks.fencing == FencingOutlook.DISABLED:  # Pacemaker would promote both nodes
            return Code.BLOCKED_FENCING_DISABLED(with_remedy=False)
        return None

    @property
    def is_in_effect(self) -> bool:
        return bool(self._takeover_ms) and not self._cluster_blocker()

    def blocker(self, now_ms: int) -> Condition | None:
        """Return why no backup node would take over from this primary, apart from what blocks any failover."""
        if blocker := self._cluster_blocker():
            return blocker
        voters = self._peers.recent(now_ms, self._local.environment.isolation_ms).items()
        if any(store in self._local.voters and peer.reply.takeover & TakeoverFlag.WILLING for store, peer in voters):
            return None
        return Code.TAKEOVER_NO_CANDIDATE()

    # --- The interim primary ---

    def is_own_turn(self, score: int | None, now_ms: int) -> bool:
        """Return whether this armed backup node could take over, and has waited for better candidates (O2, O3)."""
        if score is None or not self._is_possible(now_ms):
            return False
        waited_ms = 0 if self._could_campaign_since_ms is None else now_ms - self._could_campaign_since_ms
        return waited_ms >= self._turn_ms(score, now_ms)

    def track_turn(self, score: int | None, now_ms: int) -> None:
        """Record since when this armed backup node could take over."""
        if score is None or not self._is_possible(now_ms):
            self._could_campaign_since_ms = None
        elif self._could_campaign_since_ms is None:
            self._could_campaign_since_ms = now_ms

    def _is_possible(self, now_ms: int) -> bool:
        local = self._local
        if (
            not self._takeover_ms
            or self._silent_ms(now_ms) < self.required_silence_ms
            or now_ms < self._next_attempt_ms
        ):
            return False
        if local.environment.promotability is not Promotability.ALLOWED or self._cluster_blocker():
            return False
        if self.is_peer_suspected and self._checks.could_continue_alone():
            return True
        if any(peer.reply.role != Role.BACKUP for peer in self._recent_voters(now_ms).values()):
            return False
        return local.is_quorum({local.store, *self._leaderless_voters(now_ms)})

    def _turn_ms(self, score: int, now_ms: int) -> int:
        """Return how long this node waits for better candidates: by disk space, score, log, and then name."""
        local = self._local
        own_rank = not local.environment.no_space, score, local.log.last
        better_peers = 0
        for member, reply, _ in self._leaderless_voters(now_ms).values():
            rank = not reply.takeover & TakeoverFlag.NO_SPACE, reply.score or 0, reply.last
            is_better = rank > own_rank or (rank == own_rank and member.node < local.member.node)
            if is_better and reply.takeover & TakeoverFlag.WILLING:
                better_peers += 1
        # A node that would refuse writes gives even a slow peer enough time.
        return better_peers * (self._takeover_ms + STAGGER_MS if local.environment.no_space else STAGGER_MS)

    def is_former_primary_back(self, now_ms: int) -> bool:
        return self._silent_ms(now_ms) < self._takeover_ms

    def accepts_pre_vote(self, sender: Member, reply: PollReply) -> bool:
        """Return whether a poll reply counts for this candidate.

        A takeover that counted a node which still hears the primary would depose a primary that works.
        """
        if self._role.state is RoleState.PLANNED_PRE_CANDIDATE:  # it must not outbid the node that Pacemaker promotes
            return reply.promise == self._local.promise and reply.role != Role.CANDIDATE
        is_leaderless = bool(reply.takeover & TakeoverFlag.LEADERLESS)
        if self._role.state.phase is Phase.PRE_VOTING:
            # Of two takeovers that began at the same moment, exactly one must go on, or both could keep failing.
            must_leave_it_to_sender = reply.role == Role.CANDIDATE and sender.node < self._local.member.node
            return is_leaderless and not must_leave_it_to_sender and not self.is_pacemaker_at_work(self._now_ms)
        if self.has_lent_role and self._now_ms < self._take_back_at_ms:
            return is_leaderless
        return True

    @property
    def is_refused_by_pacemaker(self) -> bool:
        """Whether Pacemaker's last answer was that it would not promote this interim primary (O5)."""
        return self.is_suspended or self._local.environment.promotability is Promotability.REFUSED

    def _update_suspension(self) -> None:
        """Suspend an interim primary that Pacemaker would not promote, but that cannot step down yet (O5).

        A missing answer changes nothing, or a failed tool would let this node serve again without its ticket.
        """
        promotability = self._local.environment.promotability
        outbox = self._local.outbox
        if not self.is_interim:
            self.is_suspended = False
        elif self.is_suspended and promotability is Promotability.ALLOWED:
            self.is_suspended = False
            outbox.log_change("notice", "takeover resumed: Pacemaker would promote this node again")
        elif not self.is_suspended and promotability is Promotability.REFUSED and self.is_needed_for_rejoin:
            self.is_suspended = True
            outbox.log_change(
                "warning", "takeover suspended: Pacemaker would not promote this node, so it serves no client"
            )

    @property
    def is_needed_for_rejoin(self) -> bool:
        """Whether this primary has yet to readmit its peer. If it stepped down before, no other node could lead."""
        return len(self._local.voters) == 1 or self._local.members_pending

    def may_yield(self, now_ms: int) -> bool:
        """Return whether a peer would take over if this interim primary stepped down."""
        if now_ms < self._next_yield_ms or self._cluster_blocker():
            return False
        replies = [peer.reply for peer in self._recent_voters(now_ms).values()]
        # A peer may have lost its score since an older reply. This node would then only win again.
        if not any(reply.promise == self._local.promise and reply.takeover & TakeoverFlag.WILLING for reply in replies):
            return False
        # Version 0.7.0 lacks this flag, and would mistake the step-down for a demote.
        return all(reply.takeover & TakeoverFlag.ARMED for reply in replies)

    def on_yield(self) -> None:
        if self._now_ms - self._next_yield_ms >= YIELD_INTERVAL_MS_MAX:
            self._yield_interval_ms = YIELD_INTERVAL_MS_MIN
        self._next_yield_ms = self._now_ms + self._yield_interval_ms
        self._yield_interval_ms = min(self._yield_interval_ms * YIELD_INTERVAL_FACTOR, YIELD_INTERVAL_MS_MAX)

    def on_step_down(self) -> None:
        self._next_attempt_ms = self._now_ms + STAGGER_MS
        self._could_campaign_since_ms = None

    def let_peers_try_first(self) -> None:
        """Delay the next attempt of a node that could not commit. With the newest log, it would always be first."""
        self._next_attempt_ms = self._now_ms + self.required_silence_ms + len(self._local.voters) * STAGGER_MS

    # --- The promoted node ---

    @property
    def is_enabled_anywhere(self) -> bool:
        """Whether any node may take over. While an operator removes the parameter, a peer may still have it."""
        return bool(self._takeover_ms) or any(peer.reply.takeover for peer in self._peers.known.values())

    def is_dropped_by_interim(self, now_ms: int) -> bool:
        """Return whether an interim primary serves alone, so that this node cannot lead before it has rejoined."""
        replies = (peer.reply for peer in self._peers.recent(now_ms, RECENT_REPLY_MS).values())
        return any(
            reply.alone and reply.role == Role.PRIMARY and reply.takeover & TakeoverFlag.INTERIM for reply in replies
        )

    def on_role_lent(self, *, has_served: bool) -> None:
        self._has_served = has_served
        self._lent_at_ms = self._take_back_at_ms = self._now_ms

    def lent_ms(self, now_ms: int) -> int:
        return now_ms - self._lent_at_ms

    def is_role_lost(self, now_ms: int) -> bool:
        """Return whether a lent role is lost: for too long, or to a node that Pacemaker has promoted."""
        if now_ms - self._take_back_at_ms >= LENT_MS_MAX:
            return True
        replies = (peer.reply for peer in self._peers.known.values() if peer.polled_ms > self._lent_at_ms)
        return any(
            reply.role != Role.BACKUP
            and reply.promise.number >= self._local.promise.number
            and not reply.takeover & TakeoverFlag.INTERIM
            for reply in replies
        )

    def may_take_role_back(self, backup: Backup | None, caught_up_ms: int, now_ms: int) -> bool:
        """Return whether this promoted node should start an election to end an interim primary's epoch."""
        local = self._local
        if not local.is_voter or now_ms < self._next_attempt_ms:
            return False
        if self._is_leaderless(now_ms):  # the takeover has failed, or the interim primary is gone too
            is_alone = self._survivor.is_peer_gone(now_ms) and self._checks.could_continue_alone()
            return is_alone or local.is_quorum({local.store, *self._leaderless_voters(now_ms)})
        leader = self._peers.known.get(backup.primary.store) if backup else None
        if leader is None or not leader.reply.takeover & TakeoverFlag.INTERIM:
            return False
        if now_ms < self._take_back_at_ms:  # it would refuse writes, or probably fall silent again (O8)
            return False
        return not local.members_pending and now_ms - caught_up_ms <= CAUGHT_UP_MS


def _has_resigned(reply: PollReply) -> bool:
    """Return whether a former primary or candidate was demoted or restarted, as opposed to losing to a fault."""
    return reply.role == Role.BACKUP and not reply.takeover & TakeoverFlag.ARMED
