"""Decides whether a primary should delay its demotion or its stop, because its successor is not ready.

Pacemaker considers a node ready as soon as its start action returns. But in a two-node cluster, only a primary can let
the peer rejoin, and the peer can continue alone only once it is paired (food/core/two_nodes/pair.py). If the primary
stepped down earlier, no node could lead. The handover (food/core/failover/handover.py) begins after this wait.
"""

from __future__ import annotations

from food.core.raft.membership import RESPONSIVE_MS
from food.core.raft.peers import Peer
from food.core.replica import Replica
from food.core.roles.probation import LIMPING_REPLY_MS_MAX
from food.core.roles.transitions import RoleState

# A node that has just started replies within this time, because food/daemon/net/transport.py keeps reconnecting.
FIRST_REPLY_MS = 1_500
# A member polls as often as it is polled, and one reply pairs it. Counted in polls, not time, because it may be slow.
PAIRING_ROUNDS = 4
INTERIM_STOP_MS_MAX = 3_000  # the guardian allows for this: food/guardian/controllers/watchdog.py
REDIRECT_MS = 100  # a former primary names its successor to clients for this long before it exits


class SuccessorWait:
    """Tracks, during one demote or stop of a two-node cluster's primary, whether the peer is ready to lead."""

    def __init__(self, replica: Replica, now_ms: int) -> None:
        self._replica = replica
        self._started_ms = now_ms
        self._redirects_until_ms = now_ms
        self._has_ended_probation = False
        self._first_round_as_member: int | None = None  # the first poll round in which the peer replied as a member

    def advance_stop(self, now_ms: int) -> bool:
        """Let an interim primary hand its role over, and return whether the daemon must keep running for that.

        Pacemaker stops an interim primary without a demote, and systemd stops any daemon that way.
        """
        replica, remaining_ms = self._replica, self._started_ms + INTERIM_STOP_MS_MAX - now_ms
        if remaining_ms <= 0:
            return False
        awaited_node = self.awaited_node(now_ms)
        if awaited_node and (replica.takeover.is_interim or self._has_ended_probation):
            return True
        replica.leadership.offer_role_before_exit(now_ms, remaining_ms)
        is_offering = replica.leadership.state in (RoleState.INTERIM_OFFERING, RoleState.SUSPENDED_OFFERING)
        if is_offering or replica.hold.is_active:
            self._redirects_until_ms = now_ms + REDIRECT_MS
        return now_ms < self._redirects_until_ms

    def awaited_node(self, now_ms: int) -> str:
        """Return the node that will soon be able to lead but cannot yet, or "" if there is no reason to wait.

        This ends a probation of that node, which would leave the only copy of the data on a node that goes away (O15).
        """
        self._has_ended_probation |= self._replica.probation.waive(now_ms)
        replica, members = self._replica, self._replica.local.log.members
        if not replica.primary or replica.leadership.state.is_leaving or members is None or len(members.members) > 2:
            return ""
        responsive = self._responsive_peers(now_ms)
        if len(members.members) == 1:
            returned = [peer.member.node for peer in responsive.values() if peer.member.node in members.away]
            may_still_reply = members.away if now_ms - self._started_ms < FIRST_REPLY_MS else ()
            return ", ".join(returned or may_still_reply)
        peer = next((responsive[store] for store in members.stores if store in responsive), None)
        if peer is None:
            return ""
        reply = peer.reply
        if reply.membership_number != members.number or reply.commit < replica.local.log.members_index:
            return peer.member.node
        if self._first_round_as_member is None:
            self._first_round_as_member = reply.round
        # The peer's blocker may be that it is not paired yet, or a permanent one, so wait only a few rounds.
        may_be_pairing = reply.failover_blocker and reply.round < self._first_round_as_member + PAIRING_ROUNDS
        return peer.member.node if may_be_pairing else ""

    def _responsive_peers(self, now_ms: int) -> dict[str, Peer]:
        """Return the peers that seem to run, by store. One that limps replies late, but is still worth the wait."""
        limit_ms = LIMPING_REPLY_MS_MAX if self._has_ended_probation else RESPONSIVE_MS
        return self._replica.peers.recent(now_ms, limit_ms + self._replica.probation.successor_allowance_ms(now_ms))
