"""Transfer the leadership to a peer before a primary steps down, as with Raft's TimeoutNow (protocol.md, H1 to H5).

The primary keeps serving, and offers its role to one peer at a time. That peer asks Pacemaker whether it would be
promoted, and then starts an election. The winner is the *planned primary* until Pacemaker promotes a node.

Invariant: a transfer decides only when a node tries an ordinary election, and when a primary steps down. No write
depends on it.

This module only reads the state of the role. `Replica` changes it.
"""

from __future__ import annotations

from typing import NamedTuple

from food.core.failover.takeover import Takeover
from food.core.raft.membership import RESPONSIVE_MS
from food.core.raft.messages import Decline, ElectionNotice, Epoch, Member, Offer, PollReply, TakeoverFlag
from food.core.raft.peers import Peers
from food.core.raft.replica_state import ReplicaState
from food.core.roles.backup import Backup
from food.core.roles.primary import HEARTBEAT_MS, Primary
from food.core.roles.transitions import RoleMachine, RoleState
from food.core.two_nodes.pair import SILENT_MS
from food.shared.wire.roles import Role

ACCEPT_MS = 4_000  # for a peer to ask Pacemaker, whose tools are slow on a busy node; the primary serves meanwhile
OFFER_MS = ACCEPT_MS + 400  # and for its election
PRIMARY_HEARD_MS = 2 * HEARTBEAT_MS  # a candidate expects a short election if it has heard the primary this recently
QUERY_INTERVAL_MS = 1_500  # at which a planned primary asks Pacemaker
SLOW_QUERY_INTERVAL_MS = 10_000  # while it stays only for its peer, which may be away for days
IDLE_OUTLOOKS_MAX = 2  # in a row, because Pacemaker also looks idle between two actions
PLANNED_MS_MAX = 60_000  # after this long, operators are warned that the promote is missing


class Outlook(NamedTuple):
    """What one status of Pacemaker says about the Promoted role and this node."""

    requested_ms: int  # the status is at least that recent
    is_promotable: bool  # Pacemaker would promote this node, which is neither in standby nor shutting down
    is_idle: bool = False  # Pacemaker manages food, has nothing to do, and has promoted no node
    is_dependent: bool = False  # the role depends on a ticket or on another resource
    is_disabled: bool = False  # Pacemaker may promote no node, for example because of the target role


class ReceivedOffer(NamedTuple):
    primary: Member
    epoch: Epoch
    received_ms: int
    is_acceptable: bool | None = None  # None until Pacemaker has been asked
    is_forbidden: bool = False  # no node may accept it


class Transfer:
    """One node's part in a transfer of the leadership: as the primary that offers it, or as its successor."""

    def __init__(self, local: ReplicaState, peers: Peers, takeover: Takeover, role: RoleMachine):
        self._local, self._peers, self._takeover, self._role = local, peers, takeover, role
        self._offers_until_ms = 0
        self._offered_ms: dict[str, int] = {}  # by store: when that peer got its offer
        self._declined_stores: set[str] = set()
        # Whether the last promoted primary was demoted. H5 then also applies after a takeover from its successor.
        self._awaits_promote = False
        self._offer: ReceivedOffer | None = None
        self._accepted_ms = 0
        self._query_due_ms = 0
        self._idle_outlooks = 0
        self._is_dependent = False  # according to the last outlook

    @property
    def _is_supported(self) -> bool:
        """Whether the takeover is in effect, and all members that have replied support a transfer (H1)."""
        known = self._peers.known
        replies = (known[store].reply for store in self._local.voters if store in known)
        return self._takeover.is_in_effect and all(reply.takeover & TakeoverFlag.TRANSFER for reply in replies)

    @property
    def flags(self) -> TakeoverFlag:
        """This node's part of a poll reply."""
        if not self._local.environment.takeover_ms:  # version 0.7.0 takes any flag for the parameter
            return TakeoverFlag(0)
        return TakeoverFlag.TRANSFER | TakeoverFlag.AWAITS_PROMOTE if self._awaits_promote else TakeoverFlag.TRANSFER

    def on_poll_reply(self, reply: PollReply) -> None:
        if reply.role == Role.PRIMARY and reply.promise == self._local.promise:
            self._awaits_promote = bool(reply.takeover & TakeoverFlag.AWAITS_PROMOTE)

    def on_promote(self) -> None:
        self._awaits_promote = False

    # --- The primary ---

    def successors(self, primary: Primary, now_ms: int) -> list[Member]:
        """Return the peers that could lead at once, in the order in which Pacemaker would probably choose them."""
        if not self._is_supported or not primary.serving or self._local.members_pending:
            return []
        in_sync = primary.in_sync(now_ms - SILENT_MS)
        recent = self._peers.recent(now_ms, RESPONSIVE_MS).items()
        ranked = [(-peer.reply.score, peer.member) for store, peer in recent if store in in_sync and peer.reply.score]
        return [member for _, member in sorted(ranked)]

    def begin_offers(self, until_ms: int) -> None:
        self._offers_until_ms, self._offered_ms, self._declined_stores = until_ms, {}, set()
        self._awaits_promote = True

    def advance_offers(self, primary: Primary, now_ms: int) -> bool:
        """Offer the role to the next peer if none is considering it. Return whether a peer may still take it."""
        if now_ms >= self._offers_until_ms:
            return False
        # A peer that has an offer need not stay in sync: it may be busy for a moment, and a candidate catches up.
        awaited_stores = self._peers.recent(now_ms, RESPONSIVE_MS).keys() - self._declined_stores
        if any(store in awaited_stores and now_ms - at_ms < OFFER_MS for store, at_ms in self._offered_ms.items()):
            return True
        used_stores = {*self._offered_ms, *self._declined_stores}
        successor = next((one for one in self.successors(primary, now_ms) if one.store not in used_stores), None)
        if successor is None:
            return False
        self._offered_ms[successor.store] = now_ms
        self._local.outbox.send(successor.node, Offer(primary.epoch))
        self._local.outbox.log("notice", f"handover: offering the role to {successor.node}")
        return True

    def on_decline(self, peer: Member, decline: Decline) -> None:
        """Stop waiting for the peer, and for all others if they would decline for the same reason."""
        self.stop_waiting_for(peer)
        if decline.is_final and peer.store in self._local.voters:
            self._declined_stores.update(self._local.voters)

    def stop_waiting_for(self, peer: Member) -> None:
        """Record that a peer has declined the role, or has exited."""
        if peer.store in self._local.voters:
            self._declined_stores.add(peer.store)

    # --- The successor ---

    def on_offer(self, sender: Member, offer: Offer, now_ms: int) -> None:
        self._offer, self._query_due_ms = ReceivedOffer(sender, offer.epoch, now_ms), now_ms

    def decide_on_offer(self, backup: Backup | None, has_score: bool, now_ms: int) -> bool:
        """Decline a pending offer, or accept it once Pacemaker's status allows that. Return whether it is accepted."""
        offer = self._offer
        if offer is None:
            return False
        is_current = backup is not None and backup.epoch == offer.epoch and now_ms - offer.received_ms < ACCEPT_MS
        is_fit = is_current and has_score and self._role.state is RoleState.ARMED_BACKUP and self._is_supported
        if is_fit and offer.is_acceptable is None:
            return False
        self._offer = None
        if is_fit and offer.is_acceptable:
            self._accepted_ms, self._query_due_ms = now_ms, now_ms + QUERY_INTERVAL_MS
            self._awaits_promote = True
            self._local.outbox.log("notice", f"handover: taking the role from {offer.primary.node}")
            return True
        self._local.outbox.send(offer.primary.node, Decline(offer.epoch, offer.is_forbidden))
        cause = "Pacemaker may not promote this node" if is_fit else "this node is not ready in time"
        self._local.outbox.log("notice", f"handover: declined the role of {offer.primary.node}, because {cause}")
        return False

    def announce_election(self, backup: Backup | None, now_ms: int) -> bool:
        """Ask a working primary to hold new requests during this node's election. Return whether there is one."""
        if backup is None or now_ms - backup.received_ms > PRIMARY_HEARD_MS or not self._is_supported:
            return False
        self._local.outbox.send(backup.primary.node, ElectionNotice(backup.epoch))
        return True

    # --- Pacemaker's status ---

    @property
    def _leads_until_promote(self) -> bool:
        """Whether this node is a planned primary, or has taken over from one."""
        state = self._role.state
        return state is RoleState.PLANNED_PRIMARY or (state is RoleState.INTERIM_PRIMARY and self._awaits_promote)

    def start_due_query(self, now_ms: int) -> bool:
        """Return whether to ask Pacemaker now. The caller passes the result to `on_outlook`."""
        if not self._leads_until_promote:
            self._idle_outlooks = 0
        needs_outlook = self._offer is not None or self._leads_until_promote
        if not needs_outlook or now_ms < self._query_due_ms:
            return False
        is_settled = self._idle_outlooks >= IDLE_OUTLOOKS_MAX
        self._query_due_ms = now_ms + (SLOW_QUERY_INTERVAL_MS if is_settled else QUERY_INTERVAL_MS)
        return True

    def on_outlook(self, outlook: Outlook | None) -> None:
        """Record the result of a query, which is None if Pacemaker's tools have failed."""
        if outlook is None:
            if self._offer:
                self._offer = self._offer._replace(is_acceptable=False)
            return
        # An older status may lack the change for which Pacemaker demotes the primary.
        if self._offer and outlook.requested_ms >= self._offer.received_ms:
            is_forbidden = outlook.is_dependent or outlook.is_disabled
            is_acceptable = outlook.is_promotable and not is_forbidden
            self._offer = self._offer._replace(is_acceptable=is_acceptable, is_forbidden=is_forbidden)
        self._idle_outlooks = self._idle_outlooks + 1 if outlook.is_idle else 0
        self._is_dependent = outlook.is_dependent

    def is_unwanted(self) -> bool:
        """Return whether this interim primary must step down, because Pacemaker is promoting no node (H5)."""
        if not self._leads_until_promote or self._idle_outlooks < IDLE_OUTLOOKS_MAX:
            return False
        # A revoked ticket forbids writes, even if that leaves the peer without a way to rejoin.
        return self._is_dependent or not self._takeover.is_needed_for_rejoin

    def is_overdue(self, now_ms: int) -> bool:
        """Return whether this planned primary has waited for a promote for so long that operators should know."""
        return self._role.state is RoleState.PLANNED_PRIMARY and now_ms - self._accepted_ms >= PLANNED_MS_MAX
