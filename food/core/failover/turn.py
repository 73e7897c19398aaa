"""Decide whose turn it is to take over, so that the best node tries first, and alone (protocol.md, O3 and O4)."""

from __future__ import annotations

from food.core.environment import Promotability
from food.core.failover.silence import Silence
from food.core.failover.takeover import Takeover
from food.core.raft.messages import Member, PollReply, TakeoverFlag
from food.core.raft.replica_state import ReplicaState
from food.core.two_nodes.peer_checks import PeerChecks
from food.shared.wire.roles import Role

STAGGER_MS = 300  # between the attempts of two backup nodes, and between two attempts of one
# If no peer takes the role, a primary that cannot write must at least serve reads. It tries again soon at first,
# because a peer may have lost its score only for a moment.
YIELD_INTERVAL_MS_MIN = 2_000
YIELD_INTERVAL_MS_MAX = 30_000
YIELD_INTERVAL_FACTOR = 4


class Turn:
    """When this node may next campaign by itself, or step down so that a peer can."""

    def __init__(self, local: ReplicaState, checks: PeerChecks, silence: Silence, takeover: Takeover, now_ms: int):
        self._local = local
        self._checks = checks
        self._silence = silence
        self._takeover = takeover
        self.next_attempt_ms = now_ms  # the earliest time for another election
        # A node that could campaign still waits for its turn, so that better peers can try first.
        self._could_campaign_since_ms: int | None = None
        self._next_yield_ms = now_ms  # the earliest time at which an interim primary steps down for a peer
        self._yield_interval_ms = YIELD_INTERVAL_MS_MIN

    # --- Campaigning ---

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
        if not local.environment.takeover_ms or now_ms < self.next_attempt_ms:
            return False
        if self._silence.silent_ms(now_ms) < self._silence.required_silence_ms:
            return False
        if local.environment.promotability is not Promotability.ALLOWED or self._takeover.cluster_blocker():
            return False
        if self._takeover.is_peer_suspected and self._checks.could_continue_alone():
            return True
        if any(peer.reply.role != Role.BACKUP for peer in self._silence.recent_voters(now_ms).values()):
            return False
        return local.is_quorum({local.store, *self._silence.leaderless_voters(now_ms)})

    def _turn_ms(self, score: int, now_ms: int) -> int:
        """Return how long this node waits for better candidates: by disk space, score, log, and then name."""
        local = self._local
        own_rank = not local.environment.no_space, score, local.log.last
        better_peers = 0
        for member, reply, _ in self._silence.leaderless_voters(now_ms).values():
            rank = not reply.takeover & TakeoverFlag.NO_SPACE, reply.score or 0, reply.last
            is_better = rank > own_rank or (rank == own_rank and member.node < local.member.node)
            if is_better and reply.takeover & TakeoverFlag.WILLING:
                better_peers += 1
        # A node that would refuse writes gives even a slow peer enough time.
        extra_ms = local.environment.takeover_ms if local.environment.no_space else 0
        return better_peers * (STAGGER_MS + extra_ms)

    def accepts_pre_vote(self, sender: Member, reply: PollReply) -> bool:
        """Return whether a poll reply counts for this node's takeover.

        A takeover that counted a node which still hears the primary would depose a primary that works.
        """
        if not reply.takeover & TakeoverFlag.LEADERLESS:
            return False
        # Of two takeovers that began at the same moment, exactly one must go on, or both could keep failing.
        if reply.role == Role.CANDIDATE and sender.node < self._local.member.node:
            return False
        return not self._silence.is_pacemaker_at_work(self._silence.ticked_ms)

    def on_step_down(self) -> None:
        self.next_attempt_ms = self._silence.ticked_ms + STAGGER_MS
        self._could_campaign_since_ms = None

    def let_peers_try_first(self) -> None:
        """Delay the next attempt of a node that could not commit. With the newest log, it would always be first."""
        delay_ms = self._silence.required_silence_ms + len(self._local.voters) * STAGGER_MS
        self.next_attempt_ms = self._silence.ticked_ms + delay_ms

    # --- Yielding: an interim primary that cannot write steps down for a peer that can ---

    def may_yield(self, now_ms: int) -> bool:
        """Return whether a peer would take over if this interim primary stepped down."""
        if now_ms < self._next_yield_ms or self._takeover.cluster_blocker():
            return False
        replies = [peer.reply for peer in self._silence.recent_voters(now_ms).values()]
        # A peer may have lost its score since an older reply. This node would then only win again.
        if not any(reply.promise == self._local.promise and reply.takeover & TakeoverFlag.WILLING for reply in replies):
            return False
        # A peer that is not armed would not take over, so the step-down could leave the cluster without a primary.
        return all(reply.takeover & TakeoverFlag.ARMED for reply in replies)

    def on_yield(self) -> None:
        if self._silence.ticked_ms - self._next_yield_ms >= YIELD_INTERVAL_MS_MAX:
            self._yield_interval_ms = YIELD_INTERVAL_MS_MIN
        self._next_yield_ms = self._silence.ticked_ms + self._yield_interval_ms
        self._yield_interval_ms = min(self._yield_interval_ms * YIELD_INTERVAL_FACTOR, YIELD_INTERVAL_MS_MAX)
