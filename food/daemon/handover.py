"""Whether a primary that is to be demoted should serve a little longer, because its only successor is not ready.

Pacemaker takes the end of a start for "ready". But only a primary can take the other one of two members back in, and
that one goes on alone only once it is paired (food/core/pair.py). If the primary stepped down before, nobody could
follow it. Reads the core and changes nothing; the caller bounds the wait.
"""

from __future__ import annotations

from food.core.membership import RESPONSIVE_MS
from food.core.replica import Replica

# A node whose start has just ended answers within this time: food/daemon/net/transport.py connects every 500 ms.
FIRST_REPLY_MS = 1_500
# A member asks as often as it is asked, and one answer pairs it. Counted in questions, because it may be slow.
PAIRING_ROUNDS = 4


class Handover:
    """For one demote."""

    def __init__(self, replica: Replica, now_ms: int) -> None:
        self._replica = replica
        self._began_ms = now_ms
        self._member_round: int | None = None  # the first question that the other one answered as a member

    def awaited_node(self, now_ms: int) -> str:
        """The node that could soon follow this primary, but not yet; "" if there is no reason to wait."""
        replica, members = self._replica, self._replica.local.log.members
        if not replica.primary or replica.primary.draining or members is None or len(members.members) > 2:
            return ""
        answering = replica.peers.recent(now_ms, RESPONSIVE_MS)
        if len(members.members) == 1:
            returned = [peer.member.node for peer in answering.values() if peer.member.node in members.away]
            return ", ".join(returned or (members.away if now_ms - self._began_ms < FIRST_REPLY_MS else ()))
        peer = next((answering[store] for store in members.stores if store in answering), None)
        if peer is None:
            return ""
        answer = peer.reply
        if answer.membership_number != members.number or answer.commit < replica.local.log.members_index:
            return peer.member.node
        if self._member_round is None:
            self._member_round = answer.round
        # Its obstacle may be that it is not paired yet, or one that no waiting removes.
        pairing = answer.failover_blocker and answer.round < self._member_round + PAIRING_ROUNDS
        return peer.member.node if pairing else ""
