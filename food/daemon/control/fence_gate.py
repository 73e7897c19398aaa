"""Answer the fence gate, which asks whether this node may fence another one at once (protocol.md, O9 and O10).

This module does no I/O. food/daemon/fence_gate_command.py is the other side.
"""

from __future__ import annotations

from food.conditions.catalog import Code
from food.core.replica import Replica
from food.core.two_nodes.pair import SILENT_MS
from food.core.two_nodes.record_history import RecordActivity
from food.daemon.health.food_state import NodeHealth
from food.shared.wire.roles import Role

WAIT_REPORT_MS = 2_000  # a gate repeats its report several times within this, and may be killed at any moment


def may_fence(replica: Replica, node: str, hold_ms: int, now_ms: int) -> bool:
    """Return whether the gate may return at once. The witness's permission holds the membership for `hold_ms`."""
    if node == replica.local.member.node:  # Pacemaker's last resort, which is no race
        return True
    if not _is_decided_by_witness(replica, now_ms):
        return True  # the usual delays decide, as they would without a gate
    return replica.gate.permit_fencing(node, hold_ms, now_ms)


def deserves_vote(replica: Replica, now_ms: int) -> bool:
    """Return whether a quorum device should prefer this node to its peer."""
    node = peer_node(replica)
    if may_fence(replica, node, 0, now_ms):
        return True
    # Corosync can split while the daemons still hear each other. If that link then fails too, the primary is first at
    # the witness. Had its peer won the vote by a tie, no node would have both the quorum and the right to continue.
    is_able_primary = replica.role == Role.PRIMARY and replica.survivor.witness_refusal() is None
    return is_able_primary and not is_silent(replica, node, now_ms)


def observe_wait(replica: Replica, now_ms: int, *, is_due: bool) -> RecordActivity | None:
    """Return the facts that decide a gate's wait, or None if this daemon does not know its witness."""
    activity = replica.gate.on_gate_waiting(now_ms, is_due=is_due)
    if replica.local.committed_members is None:
        return None
    node = peer_node(replica)
    return activity._replace(
        is_permitted=may_fence(replica, node, 0, now_ms), has_sole_right=replica.gate.permit_fencing(node, 0, now_ms)
    )


def report_wait(replica: Replica, health: NodeHealth, pid: int, limit_s: int, now_ms: int) -> None:
    """Show operators that the gate's process `pid` is in its long wait."""
    here, node = replica.local.member.node, peer_node(replica)
    health.gate_wait = Code.FENCING_DELAYED(here=here, node=node, seconds=limit_s, pid=pid)
    health.gate_wait_expires_ms = now_ms + WAIT_REPORT_MS


def peer_node(replica: Replica) -> str:
    """Return the other of two nodes in Corosync's list."""
    return next((node for node in replica.local.nodes if node != replica.local.member.node), "")


def is_silent(replica: Replica, node: str, now_ms: int) -> bool:
    return all(peer.member.node != node for peer in replica.peers.recent(now_ms, SILENT_MS).values())


def _is_decided_by_witness(replica: Replica, now_ms: int) -> bool:
    """Return whether one of two nodes can get the witness's permission before the other is fenced.

    Otherwise the gate is a leftover, and each fencing would wait for its whole bound in vain.
    """
    local, members = replica.local, replica.local.committed_members
    if not replica.environment.takeover_ms or len(local.nodes) != 2:
        return False
    if members is None:  # an empty store must not turn off the node that has the data
        return True
    if not members.witness or len(members.members) + len(members.away) != 2:
        return False
    blocker = replica.takeover.blocker(now_ms)
    return blocker is None or blocker.code is not Code.TAKEOVER_NOT_ENABLED
