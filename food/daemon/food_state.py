"""Derives a node's conditions from the core, and formats them as the node attribute food-state.

Every condition whose severity is not OK is also sent to the peers and listed in the status (as `troubles`). From there
it reaches `foodctl check`, the doctor and the metrics, so no problem appears only in food-state.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from food.conditions.catalog import Code, Condition
from food.conditions.entry import Kind, Severity
from food.core.raft.messages import Member
from food.core.replica import Replica
from food.shared.wire.restore_leases import RESTORE_LEASES

CONDITIONS_MAX, TEXT_CHARS_MAX = 16, 1_000  # limits on the conditions sent in every poll reply
AFTER_COMMA = (Code.QUOTA_REACHED, Code.IMPORT_UNFINISHED, Code.NO_SPACE)  # short enough to continue a clause


def format_food_state(conditions: Sequence[Condition]) -> str:
    """Join a node's conditions (role and health) into one line for the Pacemaker node attribute food-state."""
    text = conditions[0].text
    for previous, condition in pairwise(conditions):
        text += (", " if previous.code is Code.ROLE or condition.code in AFTER_COMMA else "; ") + condition.text
    return text


def conditions_for_peers(conditions: Sequence[Condition]) -> tuple[Condition, ...]:
    """Return the warning and critical conditions to send to other nodes, limited in number and text length."""
    found = [condition for condition in conditions if condition.severity is not Severity.OK]
    return tuple(Condition(one.code, one.text[:TEXT_CHARS_MAX], one.kind) for one in found[:CONDITIONS_MAX])


def summary(replica: Replica, now_ms: int) -> str:
    return format_food_state(core_conditions(replica, now_ms))


def core_conditions(replica: Replica, now_ms: int) -> list[Condition]:
    """Return the node's role, followed by its replication, quota and disk problems, as a list of conditions."""
    divergence, state, is_primary = replica.divergence, replica.local.state, replica.primary is not None
    found = [*_role_conditions(replica, now_ms)]
    if divergence.differing and not divergence.reason:  # otherwise the role's condition already says so
        found.append(Code.PEERS_DIVERGED(nodes=", ".join(sorted(divergence.differing))))
    if is_primary and replica.quota.reached:
        found.append(Code.QUOTA_REACHED())
    if is_primary and state.importing:
        found.append(Code.IMPORT_UNFINISHED())
    if is_primary and any(lease in state.leases for lease in RESTORE_LEASES):
        found.append(Code.RESTORE_UNFINISHED())
    if replica.environment.no_space:
        found.append(Code.NO_SPACE())
    return found


def _role_conditions(replica: Replica, now_ms: int) -> Iterator[Condition]:
    if lost_role := replica.lost_role:
        yield lost_role
        return
    yield Code.ROLE(role=replica.role, epoch=replica.local.promise.number)
    if replica.primary is None:
        reason = replica.desired_score.reason  # a demoted node keeps a primary's score and reason for a moment
        yield Code.DEMOTED() if reason.code is Code.PRIMARY or reason.kind is Kind.WRITES else reason
        if replica.environment.unpromoted:
            yield replica.environment.unpromoted
        return
    if why := write_stall_condition(replica):
        yield why
        return
    away, members = [*_away_conditions(replica, now_ms)], len(replica.local.voters)
    if away and members == 1:
        yield Code.ALONE(peers=", ".join(map(str, away)))
    else:
        in_sync = len(replica.primary.in_sync(now_ms - replica.environment.isolation_ms))
        yield (Code.ALL_IN_SYNC if in_sync == members else Code.MEMBERS_NOT_IN_SYNC)(in_sync=in_sync, members=members)
        yield from away
    yield from (Code.MEMBER_DEPARTED(node=node) for node in departed_members(replica))
    yield from (renamed_condition(replica, former, node, now_ms) for former, node in renamed_members(replica).items())


def write_stall_condition(replica: Replica) -> Condition | None:
    """Return why this primary cannot acknowledge writes, or None if it can.

    If members are silent, this returns the condition that explains the node's promotion score, because that one
    includes the remedy.
    """
    stall, reason = replica.commit_stall, replica.desired_score.reason
    return reason if not stall.has_specific_cause and reason.kind is Kind.WRITES else stall.why


# --- Members that are away, have left Corosync, or were renamed ---


def away_nodes(replica: Replica) -> tuple[str, ...]:
    """Return the nodes that a two-node cluster dropped from its membership in order to continue alone.

    Each rejoins automatically when it returns.
    """
    members = replica.local.log.members
    return members.away if members else ()


def _away_conditions(replica: Replica, now_ms: int) -> Iterator[Condition]:
    for node in away_nodes(replica):
        peer = next((peer for peer in replica.peers.known.values() if peer.member.node == node), None)
        if node not in replica.local.nodes:
            yield Code.AWAY_MEMBER_DEPARTED(node=node)
        elif peer and now_ms - peer.polled_ms <= replica.environment.isolation_ms:
            yield Code.MEMBER_AWAY(node=node, state=Code.CATCHING_UP())
        else:
            yield Code.MEMBER_AWAY(node=node, state=(replica.pair.termination_cause(peer) if peer else "") or "away")


def departed_members(replica: Replica) -> list[str]:
    """Return the names of the members that left Corosync's node list, except those whose node was only renamed.

    They still count as voters until an operator removes them.
    """
    renamed = renamed_members(replica)
    return [member.node for member in _unlisted(replica) if member.node not in renamed]


def renamed_members(replica: Replica) -> dict[str, str]:
    """Return {name in the membership: current node name} for each member whose node was renamed.

    Such a member still votes, because votes are counted by store ID.
    """
    present = {store: peer.member.node for store, peer in replica.peers.known.items()}
    present[replica.local.store] = replica.local.member.node
    return {m.node: present[m.store] for m in _unlisted(replica) if present.get(m.store) in replica.local.nodes}


def renamed_condition(replica: Replica, former: str, node: str, now_ms: int, *, with_remedy: bool = True) -> Condition:
    """Return the health condition that reports that the member listed as `former` is now named `node`.

    It includes the repair steps only if `with_remedy` is set and they would succeed now. They remove the member for a
    moment, so all others must be responsive, and if it is the primary, another node must be able to take over.
    """
    local = replica.local
    responsive = replica.peers.recent(now_ms, replica.environment.isolation_ms)
    peers = [responsive[store] for store in local.voters if store in responsive]
    primaries = [local.member.node] if replica.primary else [peer.member.node for peer in peers if peer.accepts_writes]
    successors = [peer for peer in peers if peer.reply.matched and peer.reply.score]
    has_successor = bool(successors) if replica.primary else local.is_voter
    can_work = {*local.voters} <= {local.store, *responsive} and (node not in primaries or has_successor)
    first = "move the role away, " if node in primaries else ""
    return Code.MEMBER_RENAMED(node=node, former=former, first=first, with_remedy=with_remedy and can_work)


def _unlisted(replica: Replica) -> list[Member]:
    """Return the members whose names are not in Corosync's node list."""
    members = replica.local.log.members
    return [member for member in members.members if member.node not in replica.local.nodes] if members else []
