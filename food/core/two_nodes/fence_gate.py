"""The core's part of the fence gate, which lets the witness decide the fence race of two nodes (protocol.md, O9, O10).

No write depends on this module. A mistake here turns off the only node that could serve, or both.
"""

from __future__ import annotations

from food.core.raft.messages import PollReply, TakeoverFlag
from food.core.raft.peers import Peer, Peers
from food.core.raft.replica_state import ReplicaState
from food.core.two_nodes.fencing_hold import FencingHold
from food.core.two_nodes.pair import Pair, PairObserver
from food.core.two_nodes.proof import PeerCheck
from food.core.two_nodes.record_history import RecordActivity
from food.core.two_nodes.witness import Witness
from food.shared.wire.roles import Role

ANNOUNCED_FENCING_MS = 30_000  # how long a peer that has fallen silent may still need for a fencing that it announced


class FenceGate(PairObserver):
    """Whether this node may fence its peer at once, and whether such a fencing keeps the membership as it is."""

    def __init__(self, local: ReplicaState, peers: Peers, pair: Pair, witness: Witness):
        self._local = local
        self._peers = peers
        self._pair = pair
        self._witness = witness
        self._hold = FencingHold()
        self._is_off: dict[str, bool] = {}  # by node: whether its last peer check showed it as fenced
        self._lone_primary: tuple[int, int] | None = None  # (membership number, time) when the peer last served alone
        self._peer_not_fencing_ms: int | None = None  # when the peer last replied without a pending fencing
        pair.add_observer(self)

    def gated_node(self) -> str:
        """Return the other of two nodes if the witness decides their fence race, else ""."""
        local = self._local
        members = local.committed_members
        if not local.environment.takeover_ms or members is None or not members.witness or len(local.nodes) != 2:
            return ""
        return next(node for node in local.nodes if node != local.member.node)

    # --- Observations ---

    def on_peer_check(self, check: PeerCheck, began_ms: int) -> None:
        """Update the hold, and save how long its entries have been pending, so that no restart begins that anew."""
        self._is_off[check.node] = check.off
        metadata = self._local.metadata
        self._hold.on_peer_check(check, began_ms, metadata.pending_fencings)
        ages = self._hold.entries.ages(began_ms)
        if ages != metadata.pending_fencings and self.gated_node():
            self._local.save_metadata(metadata._replace(pending_fencings=ages))

    def on_peer_check_failed(self) -> None:
        self._is_off.clear()

    def on_peer_fenced(self, peer: Peer) -> None:
        self._hold.on_fenced()

    def on_poll_reply(self, reply: PollReply, now_ms: int) -> None:
        if reply.alone and reply.role == Role.PRIMARY:
            self._lone_primary = (reply.membership_number, now_ms)
        if not reply.takeover & TakeoverFlag.FENCING:
            self._peer_not_fencing_ms = now_ms

    # --- The gate's requests ---

    def permit_fencing(self, node: str, hold_ms: int, now_ms: int) -> bool:
        """Return whether this member may fence `node` at once, because only this one can continue (O9).

        If so, the membership stays as it is for at least `hold_ms`. Otherwise the peer could claim the next one, and
        fence this node while its own fencing is under way.
        """
        if not self._has_sole_right(node):
            return False
        if hold_ms:  # a quorum device's heuristic also asks, without any fencing
            self._hold.on_gate_request(now_ms)
            self._hold.on_permission(now_ms + hold_ms)
        return True

    def _has_sole_right(self, node: str) -> bool:
        """Return whether this member is alone without `node`, or that node has renounced their membership."""
        latest = self._local.log.members
        if latest is None or self._witness.may_lack_writes(latest):
            return False  # the peer may be the only node that can serve
        committed = self._local.committed_members
        if committed is None or not committed.witness:
            return False
        if self._pair.is_alone_without(node):
            return True
        if self._local.members_pending:
            return False  # the peer may claim the next membership, which it has not renounced
        peer = self._pair.other_member()
        return peer is not None and peer.node == node and self._witness.has_peer_renounced(committed)

    def on_gate_waiting(self, now_ms: int, *, is_due: bool) -> RecordActivity:
        """Record that this node's gate waits without permission, and return the facts that decide its wait (O10)."""
        self._hold.on_gate_waiting(now_ms, is_due=is_due)
        activity = self._witness.activity(now_ms)._replace(is_peer_off=self._is_off.get(self.gated_node()))
        if self._lone_primary:
            number, replied_ms = self._lone_primary
            activity = activity.with_lone_primary(number, now_ms - replied_ms)
        if self._peer_not_fencing_ms is not None:
            activity = activity._replace(peer_gate_age_ms_max=now_ms - self._peer_not_fencing_ms)
        if self.has_peer_announced(TakeoverFlag.FENCING, now_ms):  # both devices could act at the same moment
            activity = activity._replace(can_survive_peer=False)
        return activity

    # --- What the two nodes tell each other ---

    def flags(self, now_ms: int) -> TakeoverFlag:
        """Return what this node's poll replies announce about its fencing of the peer."""
        if not self._hold.is_pending(now_ms) or not self.gated_node():
            return TakeoverFlag(0)
        if self._hold.is_due:
            return TakeoverFlag.FENCING | TakeoverFlag.FENCING_DUE
        return TakeoverFlag.FENCING

    def has_peer_announced(self, flag: TakeoverFlag, now_ms: int) -> bool:
        return any(peer.reply.takeover & flag for peer in self._peers.recent(now_ms, ANNOUNCED_FENCING_MS).values())

    # --- The hold on the membership ---

    def is_fencing_peer(self, now_ms: int) -> bool:
        return bool(self.gated_node()) and self._hold.is_active(now_ms)

    def wants_peer_check(self, now_ms: int) -> bool:
        """Return whether a peer check must show if a fencing of the peer is pending."""
        return self._hold.wants_peer_check(now_ms) and bool(self.gated_node())

    def request_rejoin(self, now_ms: int) -> bool:
        """Return whether no fencing keeps the peer from rejoining now, and ask for a peer check if that needs one."""
        return not self.gated_node() or self._hold.request_change(now_ms)

    def request_renewal(self, now_ms: int) -> bool:
        """Return whether the pair may renew its membership now, and ask for a peer check if that needs one."""
        members = self._local.committed_members
        assert members is not None
        # If the right to continue is the peer's, only the renewal lets this node survive that peer's fencing.
        if not self.gated_node() or not self._witness.permits(members):
            return True
        return self._hold.request_change(now_ms)
