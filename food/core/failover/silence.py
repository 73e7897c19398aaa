"""Track the silence of the primary and of the other peers, and whether a fault or Pacemaker is its cause.

A node takes over only after a fault (protocol.md, O2). If Pacemaker has demoted or stopped the primary, it is about to
promote another node, and an election would compete with its choice.
"""

from __future__ import annotations

from food.core.raft.messages import Epoch, Member, PollReply, TakeoverFlag
from food.core.raft.peers import POLL_INTERVAL_MS, Peer, Peers
from food.core.raft.replica_state import ReplicaState
from food.core.roles.backup import Backup
from food.core.roles.primary import Primary
from food.shared.wire.roles import Role

RECENT_REPLY_MS = 2 * POLL_INTERVAL_MS  # an older poll reply does not show what a peer hears now
TICK_GAP_MS_MAX = 2 * POLL_INTERVAL_MS  # even an idle node ticks more often, so after this long it has stalled
LOSS_NOTICED_MS = 30_000  # by then, Pacemaker knows whether a silent node is lost, and food stops assuming so


class Silence:
    """When this node last heard a primary, and which peers have fallen silent."""

    def __init__(self, local: ReplicaState, peers: Peers, now_ms: int):
        """Start as if a primary had just been heard, so that its silence counts from `now_ms`."""
        self._local = local
        self._peers = peers
        self._last_primary = local.member  # the last primary that this node has heard, or else itself
        # The last epoch whose primary or candidate is known to have been demoted, stopped or restarted.
        self._ended_epoch: Epoch | None = None
        self.ticked_ms = now_ms  # the time of the last tick
        self.heard_ms = now_ms  # when this node last heard a primary, or was one
        self.running_since_ms = now_ms  # when this node's event loop last resumed after a stall
        self._promise = local.promise  # the epoch that this node has last voted for, as of the last tick
        self._promised_ms = now_ms  # when that last changed
        self.has_just_heard_primary = False  # between the last two ticks
        self._exited_stores: set[str] = set()  # the peers whose last message was a goodbye
        self.down_peer: Member | None = None  # the subject of a verdict (probe.py)

    @property
    def _takeover_ms(self) -> int:
        return self._local.environment.takeover_ms

    @property
    def longest_wait_ms(self) -> int:
        """The longest silence that any rule of the takeover asks for."""
        return 2 * self._takeover_ms

    def credit_ms(self, peer: Member) -> int:
        """Return how much to add to a peer's silence, so that no rule waits for a peer that is down (O17)."""
        return self.longest_wait_ms if peer == self.down_peer else 0

    # --- Observations ---

    def set_down_peer(self, peer: Member | None) -> None:
        self.down_peer = peer

    def tick(self, primary: Primary | None, backup: Backup | None, now_ms: int) -> None:
        """Record whom this node hears, and whether it has stalled or voted."""
        if now_ms - self.ticked_ms >= TICK_GAP_MS_MAX:  # the silence until now is this node's own fault
            self.running_since_ms = now_ms
        self.ticked_ms = now_ms
        self._track_primary(primary, backup, now_ms)
        if self._local.promise != self._promise:
            self._promise = self._local.promise
            self._promised_ms = now_ms

    def _track_primary(self, primary: Primary | None, backup: Backup | None, now_ms: int) -> None:
        self.has_just_heard_primary = False
        if primary:
            self._last_primary = self._local.member
            self.heard_ms = now_ms
        elif backup and backup.received_ms > self.heard_ms:
            self._last_primary = backup.primary
            self.heard_ms = backup.received_ms
            self.has_just_heard_primary = True
            if backup.epoch != self._ended_epoch:  # otherwise this is its last heartbeat, which has arrived late
                self._ended_epoch = None

    def on_poll_reply(self, sender: Member) -> None:
        """Learn from a recorded poll reply whether Pacemaker has ended an epoch."""
        self._exited_stores.discard(sender.store)
        peer = self._peers.known.get(sender.store)
        if peer and peer.reply.promise.number >= self._local.promise.number and reports_ended_epoch(peer):
            self._ended_epoch = peer.reply.promise

    def on_goodbye(self, sender: Member) -> None:
        self._exited_stores.add(sender.store)
        if sender.store == self._local.promise.candidate:
            self._ended_epoch = self._local.promise

    def has_said_goodbye(self, peer: Member) -> bool:
        return peer.store in self._exited_stores

    def on_resign(self, epoch: Epoch) -> None:
        """Record that this node has left the role in `epoch` because of Pacemaker, and not because of a fault."""
        self._ended_epoch = epoch

    # --- A fault, or Pacemaker's action ---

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
        has_resigned = former is not None and former.polled_ms > self.heard_ms and _is_unarmed_backup(former.reply)
        ended = self._ended_epoch
        return has_resigned or (ended is not None and ended.number >= self._local.promise.number)

    @property
    def has_promised_epoch_ended(self) -> bool:
        """Whether Pacemaker has ended the last epoch that this node has voted for."""
        return self._ended_epoch == self._local.promise

    def _failed_nodes(self, now_ms: int) -> set[str]:
        """Return the peers that have fallen silent without a goodbye, so recently that Pacemaker may not know it."""
        if not self._takeover_ms or now_ms - self.running_since_ms < self._takeover_ms:
            return set()  # a node that has stalled has asked its peers nothing
        return {
            peer.member.node
            for store, peer in self._peers.known.items()
            if store not in self._exited_stores
            and 0 <= now_ms - peer.polled_ms + self.credit_ms(peer.member) - self._takeover_ms < LOSS_NOTICED_MS
        }

    def has_lost_quorum(self, now_ms: int) -> bool:
        """Return whether so many voters have just failed that the others can neither commit nor elect."""
        failed = self._failed_nodes(now_ms)
        failed_stores = {store for store, peer in self._peers.known.items() if peer.member.node in failed}
        return not self._local.is_quorum({*self._local.voters, *self._local.extra_quorum_stores} - failed_stores)

    def nodes_assumed_lost(self, now_ms: int) -> set[str]:
        """Return the nodes whose loss the scheduler must assume when it decides whether this node may lead (O12)."""
        nodes = self._failed_nodes(now_ms)
        was_heard_recently = now_ms - self.heard_ms < self._takeover_ms + LOSS_NOTICED_MS
        if was_heard_recently and not self.has_epoch_ended:
            nodes.add(self._last_primary.node)
        return nodes - {self._local.member.node}

    # --- How long the primary has been silent ---

    @property
    def required_silence_ms(self) -> int:
        """How long the primary must be silent before this backup node takes over."""
        # Of two members that lose each other, the primary gets a head start at the witness, so that no role moves.
        return self._takeover_ms * 3 // 2 if len(self._local.voters) == 2 else self._takeover_ms

    def silent_ms(self, now_ms: int) -> int:
        """Return for how long this node has neither heard a primary nor voted. A candidate needs time, too."""
        active_ms = self.heard_ms
        former = self._peers.known.get(self._last_primary.store)
        if former and former.reply.role != Role.BACKUP:
            active_ms = max(active_ms, former.polled_ms)
        return min(now_ms - active_ms + self.credit_ms(self._last_primary), now_ms - self._promised_ms)

    def describe(self, now_ms: int) -> str:
        if self._last_primary == self.down_peer:
            return f"{self._last_primary.node} is down"
        former = self._peers.known.get(self._last_primary.store)
        if former and former.reply.role != Role.BACKUP:
            return f"{former.member.node} has been silent for {now_ms - max(self.heard_ms, former.polled_ms)} ms"
        return f"no node has led for {now_ms - self.heard_ms} ms"

    def is_former_primary_back(self, now_ms: int) -> bool:
        return self.silent_ms(now_ms) < self._takeover_ms

    def is_leaderless(self, now_ms: int) -> bool:
        # Half of takeover_ms, so that the peers know it by the time at which they would take over.
        limit_ms = max(self._takeover_ms // 2, POLL_INTERVAL_MS)
        return now_ms - self.heard_ms + self.credit_ms(self._last_primary) >= limit_ms

    def recent_voters(self, now_ms: int) -> dict[str, Peer]:
        recent = self._peers.recent(now_ms, RECENT_REPLY_MS)
        # The last reply of a primary that is down would hold a takeover up for as long as it counts as recent.
        voters = self._local.voters
        return {store: peer for store, peer in recent.items() if store in voters and peer.member != self.down_peer}

    def leaderless_voters(self, now_ms: int) -> dict[str, Peer]:
        recent = self.recent_voters(now_ms)
        return {store: peer for store, peer in recent.items() if peer.reply.takeover & TakeoverFlag.LEADERLESS}


def reports_ended_epoch(peer: Peer) -> bool:
    """Return whether a peer's last reply shows that Pacemaker has ended the epoch that the peer has promised."""
    reply = peer.reply
    owns_epoch = reply.promise.candidate == peer.member.store
    return bool(reply.takeover & TakeoverFlag.EPOCH_ENDED) or (owns_epoch and _is_unarmed_backup(reply))


def _is_unarmed_backup(reply: PollReply) -> bool:
    """Return whether a former primary or candidate was demoted or restarted, as opposed to losing to a fault."""
    return reply.role == Role.BACKUP and not reply.takeover & TakeoverFlag.ARMED
