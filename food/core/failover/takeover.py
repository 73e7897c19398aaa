"""Decide when a node goes on without waiting for Pacemaker: the parameter takeover_ms (protocol.md, O1 to O9).

A backup node whose primary has fallen silent starts an election by itself, and leads as the *interim primary* until
Pacemaker promotes a node. A promoted node that an interim primary has superseded has *lent* its role, and takes it
back. One of two members also drops a silent peer without proof of its termination.

Invariant: silence decides only when a node tries. A majority, or the claim at the witness, still decides who may
commit, so nothing in this module can lose a write.
"""

from __future__ import annotations

from typing import NamedTuple

from food.conditions.catalog import Code, Condition
from food.core.environment import Promotability
from food.core.raft.messages import Epoch, Member, PollReply, TakeoverFlag
from food.core.raft.peers import POLL_INTERVAL_MS, Peer, Peers
from food.core.raft.replica_state import ReplicaState
from food.core.roles.backup import Backup
from food.core.roles.primary import HEARTBEAT_MS, Primary
from food.core.two_nodes.pair import FencingOutlook, Pair
from food.shared.wire.roles import Role

RECENT_REPLY_MS = 2 * POLL_INTERVAL_MS  # an older poll reply does not show what a peer hears now
STALL_MS = 2 * POLL_INTERVAL_MS  # even an idle node ticks more often than this
STAGGER_MS = 300  # between the attempts of two backup nodes, and between two attempts of one
CAUGHT_UP_MS = 2 * HEARTBEAT_MS  # a node takes its role back only if it had the whole log this recently
LENT_MS_MAX = 30_000  # then a node that could not take its role back counts as failed
# Each election gives every lease its full TTL again (K2). So after this many takeovers from a primary that then
# returned, each further one doubles the silence that the next one needs.
FALSE_ALARMS_MAX = 3
DOUBLINGS_MAX = 6
CALM_MS = 600_000  # without a long silence, after which the false alarms are forgotten


class Silence(NamedTuple):
    """A primary's process that has been silent for takeover_ms, and this node's promise at that time."""

    store: str
    incarnation: str
    promise: Epoch


class Takeover:
    """One node's view of the silence of its primary, and of a role that differs from the one that Pacemaker knows."""

    def __init__(self, local: ReplicaState, peers: Peers, pair: Pair, now_ms: int):
        self._local, self._peers, self._pair = local, peers, pair
        self.is_interim = False  # this node leads, or tries to, although Pacemaker has not promoted it
        self._lent_since_ms: int | None = None  # since when this promoted node has been superseded
        self.is_polling = False  # the election of a takeover has begun, and has not opened its epoch yet
        self._followed: Member | None = None  # the last primary, unless it is known to have given up its role
        self._ended_epoch: Epoch | None = None  # its primary has said goodbye
        self._now_ms = self._heard_ms = now_ms  # the second: when this node last heard a primary, or was one
        self._promise, self._promised_ms = local.promise, now_ms
        self._next_attempt_ms = now_ms
        self._running_since_ms = now_ms  # since this node last stalled
        self._silence: Silence | None = None
        self._false_alarms, self._silent_at_ms = 0, now_ms

    # --- Observations ---

    def tick(self, primary: Primary | None, backup: Backup | None, now_ms: int) -> None:
        """Record whom this node hears, and tell `Pair` whether the other of two members is silent for too long."""
        if now_ms - self._now_ms >= STALL_MS:
            self._running_since_ms = now_ms
        self._now_ms = now_ms
        if primary:
            self._followed, self._heard_ms = None, now_ms
        elif backup and backup.received_ms > self._heard_ms:
            self._heard_ms = backup.received_ms
            # The last heartbeat may arrive together with the goodbye, or after it.
            self._followed = None if backup.epoch == self._ended_epoch else backup.primary
        if self._local.promise != self._promise:
            self._promise, self._promised_ms = self._local.promise, now_ms
        if not self._limit_ms:
            self._pair.is_peer_suspected = False
            return
        self._record_silence(now_ms)
        self._pair.is_peer_suspected = self._is_peer_suspected(primary, now_ms)

    def on_poll_reply(self, sender: Member, reply: PollReply) -> None:
        """Learn from a recorded poll reply that the former primary has given up its role, or that it is back."""
        peer = self._peers.known.get(sender.store)
        if peer is None:
            return
        if sender == self._followed and peer.reply.role == Role.BACKUP and peer.polled_ms > self._heard_ms:
            self._followed = None  # it was demoted or restarted, so Pacemaker is at work (O2)
        silence = self._silence
        if silence and silence.store == sender.store:
            self._silence = None
            if reply.own_incarnation == silence.incarnation and self._local.promise != silence.promise:
                self._false_alarms += 1

    def on_goodbye(self, sender: Member) -> None:
        if sender.store == self._local.promise.candidate:
            self._ended_epoch = self._local.promise
        if sender == self._followed:
            self._followed = None

    def _record_silence(self, now_ms: int) -> None:
        if (former := self._former_primary()) and self._silent_ms(now_ms) >= self._limit_ms:
            self._silent_at_ms = now_ms
            if self._silence is None or self._silence.store != former.member.store:
                self._silence = Silence(former.member.store, former.reply.own_incarnation, self._local.promise)
        elif now_ms - self._silent_at_ms >= CALM_MS:
            self._false_alarms = 0

    @property
    def _limit_ms(self) -> int:
        return self._local.environment.takeover_ms

    @property
    def required_silence_ms(self) -> int:
        """How long the primary must be silent before this backup node takes over (O8)."""
        doublings = min(max(0, self._false_alarms - FALSE_ALARMS_MAX + 1), DOUBLINGS_MAX)
        # Of two members that lose each other, the primary gets a head start at the witness, so that no role moves.
        limit_ms = self._limit_ms * 3 // 2 if len(self._local.voters) == 2 else self._limit_ms
        return limit_ms << doublings

    def _former_primary(self) -> Peer | None:
        return self._peers.known.get(self._followed.store) if self._followed else None

    def _silent_ms(self, now_ms: int) -> int:
        """Return for how long the primary that this node followed has been silent, or 0 if there is none."""
        former = self._former_primary()
        return now_ms - max(self._heard_ms, former.polled_ms) if former else 0

    def _is_peer_suspected(self, primary: Primary | None, now_ms: int) -> bool:
        if len(self._local.voters) > 2 or self._cluster_blocker():
            return False
        if primary is None:
            return self._silent_ms(now_ms) >= self.required_silence_ms
        member = self._pair.witnessed_peer()
        if member is None or primary.draining:
            return False
        peer = self._peers.known.get(member.store)
        if peer is None:
            return False
        # A primary that has stalled has asked its peer nothing, and its claim would lock that healthy peer out.
        heard_ms = max(primary.last_ack_ms(member.store), peer.polled_ms, self._running_since_ms)
        return now_ms - heard_ms >= self._limit_ms

    # --- What the peers learn ---

    def flags(self, role: Role, has_score: bool, now_ms: int) -> TakeoverFlag:
        """Return this node's part of a poll reply."""
        flags = TakeoverFlag.INTERIM if self.is_interim else TakeoverFlag(0)
        if not self._limit_ms:
            return flags
        flags |= TakeoverFlag.ENABLED
        if has_score and self._local.environment.promotability is Promotability.ALLOWED:
            flags |= TakeoverFlag.WILLING
        if role == Role.BACKUP and self._is_leaderless(now_ms):
            flags |= TakeoverFlag.LEADERLESS
        return flags

    def _is_leaderless(self, now_ms: int) -> bool:
        # Half of the limit, so that the peers know it by the time at which they would take over.
        return now_ms - self._heard_ms >= max(self._limit_ms // 2, POLL_INTERVAL_MS)

    def is_near(self, now_ms: int) -> bool:
        """Return whether the primary has been silent for half of the time after which this node would take over."""
        return bool(self._limit_ms) and self._silent_ms(now_ms) >= self._limit_ms // 2

    def _recent_voters(self, now_ms: int) -> dict[str, Peer]:
        recent = self._peers.recent(now_ms, RECENT_REPLY_MS)
        return {store: peer for store, peer in recent.items() if store in self._local.voters}

    def _leaderless_voters(self, now_ms: int) -> dict[str, Peer]:
        recent = self._recent_voters(now_ms)
        return {store: peer for store, peer in recent.items() if peer.reply.takeover & TakeoverFlag.LEADERLESS}

    # --- Whether a takeover is possible ---

    def _cluster_blocker(self) -> Condition | None:
        """Return why the takeover has no effect among the current members, or None (O1)."""
        local, known = self._local, self._peers.known
        peers = (known[store] for store in local.voters if store in known)
        if without := [peer.member.node for peer in peers if not peer.reply.takeover & TakeoverFlag.ENABLED]:
            return Code.TAKEOVER_NOT_ENABLED(nodes=", ".join(without))
        members = local.log.members
        if members is None or len(members.members) != 2:
            return None
        if not members.witness:
            return Code.TAKEOVER_NEEDS_WITNESS()
        if self._pair.fencing == FencingOutlook.DISABLED:  # Pacemaker would promote both nodes
            return Code.BLOCKED_FENCING_DISABLED(with_remedy=False)
        return None

    def blocker(self, now_ms: int) -> Condition | None:
        """Return why no backup node would take over from this primary, apart from what blocks any failover."""
        if blocker := self._cluster_blocker():
            return blocker
        voters = self._peers.recent(now_ms, self._local.environment.isolation_ms).items()
        if any(store in self._local.voters and peer.reply.takeover & TakeoverFlag.WILLING for store, peer in voters):
            return None
        return Code.TAKEOVER_NO_CANDIDATE()

    # --- The interim primary ---

    def is_due(self, has_score: bool, now_ms: int) -> bool:
        """Return whether this unpromoted backup node should start an election now (O2, O3)."""
        local, silent_ms = self._local, self._silent_ms(now_ms)
        if not self._limit_ms or silent_ms < self.required_silence_ms or now_ms < self._next_attempt_ms:
            return False
        if now_ms - self._promised_ms < self._limit_ms:  # the candidate that got this node's vote needs time
            return False
        if not has_score or local.environment.promotability is not Promotability.ALLOWED or self._cluster_blocker():
            return False
        if len(local.voters) == 2:
            return self._pair.can_take_over()
        if any(peer.reply.role != Role.BACKUP for peer in self._recent_voters(now_ms).values()):
            return False
        agreeing = self._leaderless_voters(now_ms)
        rank = sum(self._tries_earlier(peer) for peer in agreeing.values())
        return local.is_quorum({local.store, *agreeing}) and silent_ms >= self.required_silence_ms + rank * STAGGER_MS

    def _tries_earlier(self, peer: Peer) -> bool:
        """Return whether a peer would take over, and has a better log, or the same log and a smaller name."""
        if not peer.reply.takeover & TakeoverFlag.WILLING:
            return False
        return (peer.reply.last, self._local.member.node) > (self._local.log.last, peer.member.node)

    def begin(self, now_ms: int) -> None:
        """Record that this node starts an election without a promote."""
        assert self._followed
        self.is_interim = self.is_polling = True
        text = f"takeover: {self._followed.node} has been silent for {self._silent_ms(now_ms)} ms"
        self._local.outbox.log("warning", f"{text}, so this node tries to become the interim primary")

    def is_refuted(self, now_ms: int) -> bool:
        """Return whether a takeover that has promised nothing yet must end, because its primary is back."""
        return self.is_polling and self._silent_ms(now_ms) < self._limit_ms

    def accepts_pre_vote(self, reply: PollReply) -> bool:
        """Return whether a poll reply counts for this candidate.

        A takeover that counted a node which still hears the primary would depose a primary that works.
        """
        return not self.is_polling or bool(reply.takeover & TakeoverFlag.LEADERLESS)

    def must_give_way(self) -> bool:
        """Return whether this interim primary must step down, because Pacemaker would never promote it (O5)."""
        local, promotability = self._local, self._local.environment.promotability
        if not self.is_interim or promotability not in (Promotability.BANNED, Promotability.DISABLED):
            return False
        # Only a primary lets its peer rejoin. If a banned member stepped down before that, no node could ever lead.
        is_needed = len(local.voters) == 1 or local.members_pending
        return promotability is Promotability.DISABLED or not is_needed

    def on_step_down(self) -> None:
        self.is_interim = self.is_polling = False
        self._next_attempt_ms = self._now_ms + STAGGER_MS

    def end(self) -> None:
        """Report the real role to Pacemaker again: after a promote or a demote, or once a lent role is back or lost."""
        self.is_interim, self.is_polling, self._lent_since_ms = False, False, None

    # --- The promoted node ---

    @property
    def has_lent_role(self) -> bool:
        return self._lent_since_ms is not None

    def lent_ms(self, now_ms: int) -> int | None:
        return None if self._lent_since_ms is None else now_ms - self._lent_since_ms

    def lend_role(self) -> None:
        """Record that another node has superseded this promoted one, perhaps only as an interim primary (O6)."""
        # While an operator removes the parameter, a peer may still have it.
        may_be_takeover = self._limit_ms or any(peer.reply.takeover for peer in self._peers.known.values())
        if may_be_takeover and self._lent_since_ms is None:
            self._lent_since_ms = self._now_ms

    def is_role_lost(self, now_ms: int) -> bool:
        """Return whether a lent role is lost: for too long, or to a node that Pacemaker has promoted."""
        assert self._lent_since_ms is not None
        if now_ms - self._lent_since_ms >= LENT_MS_MAX:
            return True
        replies = (peer.reply for peer in self._peers.known.values() if peer.polled_ms > self._lent_since_ms)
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
            is_alone = self._pair.is_peer_gone(now_ms) and self._pair.can_take_over()
            return is_alone or local.is_quorum({local.store, *self._leaderless_voters(now_ms)})
        leader = self._peers.known.get(backup.primary.store) if backup else None
        if leader is None or not leader.reply.takeover & TakeoverFlag.INTERIM:
            return False
        return not local.members_pending and now_ms - caught_up_ms <= CAUGHT_UP_MS
