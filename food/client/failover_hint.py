"""Explain a timeout that was caused by a failover.

A client cannot see Pacemaker. So a hint repeats only what the nodes have just reported, and is chosen by their codes.
"""

from __future__ import annotations

from collections.abc import Sequence

from food.client.text import printable
from food.conditions.catalog import Code
from food.shared.wire.roles import Role
from food.shared.wire.status import NodeStatus

NAME_CHARS_MAX = 60
WAIT_LONGER = "raise the timeout (timeout_s or foodctl --timeout; the cluster's parameter failover_s sets the default)"
NO_NODE_ANSWERS = (
    "No node responds, so this client cannot tell whether a failover is in progress: "
    "check the network, and that the endpoints include every node"
)
PRIMARY_AND_ALL_SILENT = (
    "The primary has stopped responding, so a failover is probably in progress, but no other node responds to confirm "
    f"that: {WAIT_LONGER}. Also check the network, and that the endpoints include every node"
)
# One of two members has lost its peer, and Pacemaker's fencing will not end the wait.
_BLOCKED = (
    Code.PEER_SILENT_FENCING_DISABLED,
    Code.PEER_SILENT_FENCING_FAILED,
    Code.PEER_SILENT_FENCING_UNPROVEN,
    Code.PEER_SILENT_PACEMAKER_STOPPED,
)


def failover_hint(statuses: Sequence[NodeStatus]) -> str:
    """Return a hint for a timeout error if the nodes' statuses show a failover, otherwise an empty string.

    The hint names the state of the failover and the remedy.
    """
    if any(status.role == Role.PRIMARY and status.why_code is Code.PRIMARY for status in statuses):
        return ""
    answering = {status.node for status in statuses}
    for status in statuses:
        node, peer = _name(status.node), _silent_peer(status)
        if status.role == Role.CANDIDATE:
            return _waiting(f"{node} is being promoted")
        if peer is None:
            continue
        lost = f"{node} has lost contact with {_name(peer)}"
        if peer in answering and status.why_code in (Code.PEER_SILENT, Code.AWAITING_TAKEOVER, *_BLOCKED):
            return f"{lost}, although both answer this client: check the network between them"
        if status.why_code is Code.AWAITING_TAKEOVER:
            return _waiting(f"{lost}, and takes over once Pacemaker has fenced or stopped it")
        if status.why_code is Code.PEER_SILENT and status.role == Role.PRIMARY:
            return _waiting(f"the primary {lost}, and continues alone once Pacemaker has fenced or stopped it")
        if status.why_code in (Code.PEER_SILENT, *_BLOCKED):
            return f"The failover is blocked: {lost}, and cannot continue alone. Run foodctl status for the remedy"
    if any(status.reaches_primary for status in statuses):
        return ""
    for status in statuses:
        if status.why_code in (Code.IN_SYNC, Code.CATCHING_UP) and status.reaches_majority:
            return _waiting(f"{_name(status.node)} reaches no primary, and Pacemaker has yet to promote a node")
    return ""


def _waiting(cause: str) -> str:
    return (
        f"Waiting for a failover: {cause}. To outlast a failover, {WAIT_LONGER}; if this persists, run foodctl status"
    )


def _silent_peer(status: NodeStatus) -> str | None:
    return next((member.node for member in status.members if member.voting and not member.answers), None)


def _name(node: str | None) -> str:
    return printable(node or "a node", NAME_CHARS_MAX)
