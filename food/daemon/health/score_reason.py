"""Explains a promotion score to operators: finds the root cause of what blocks a node, and chooses the remedy."""

from __future__ import annotations

from food.conditions.catalog import SILENT_PEER_CLAUSE, Code, Condition
from food.conditions.entry import Kind
from food.core.failover.promotion_score import Blocked, Obstacle, ScoreInputs, backup_score
from food.core.raft import quorum
from food.core.raft.bootstrap import HAD_STORE, Evidence
from food.core.raft.messages import START, Member, MemberList
from food.core.two_nodes.peer_checks import FencingOutlook
from food.shared.cluster.cluster_options import HAD_DATA
from food.shared.wire.roles import Role

PEER_SILENT = {
    FencingOutlook.POSSIBLE: Code.PEER_SILENT,
    FencingOutlook.DISABLED: Code.PEER_SILENT_FENCING_DISABLED,
    FencingOutlook.FAILED: Code.PEER_SILENT_FENCING_FAILED,
    FencingOutlook.UNPROVEN: Code.PEER_SILENT_FENCING_UNPROVEN,
    FencingOutlook.LEFT: Code.PEER_SILENT_PACEMAKER_STOPPED,
}
RECORD_NAMES = {Evidence.CLONE: f"the clone's meta attribute {HAD_DATA}", Evidence.WITNESS: "the witness's record"}


def explain(reason: Condition | Blocked, recovery_commands: str, orphan_commands: str = "") -> Condition:
    """Return the condition for a `DesiredScore.reason`.

    `recovery_commands` bring back a store that this node lost. `orphan_commands` take over the store of a resource that
    no longer exists.
    """
    if isinstance(reason, Condition):
        return reason
    obstacle, inputs = reason
    if obstacle is Obstacle.NOT_ADOPTED:  # no Pacemaker resource manages the daemon; add its state as a backup
        return Code.NOT_ADOPTED().followed_by(explain(backup_score(inputs).reason, recovery_commands, orphan_commands))
    if obstacle is Obstacle.CANNOT_BOOTSTRAP:
        return _explain_bootstrap(inputs, recovery_commands, orphan_commands)
    assert inputs.members is not None
    if obstacle is Obstacle.PRIMARY_ISOLATED:
        return _explain_isolated_primary(inputs, inputs.members).stopping_writes()
    if obstacle is Obstacle.BACKUP_ISOLATED:
        return _explain_isolated_backup(inputs, inputs.members)
    return _explain_non_voter(inputs, inputs.members)  # Obstacle.NOT_VOTER


def _explain_bootstrap(inputs: ScoreInputs, recovery_commands: str, orphan_commands: str) -> Condition:
    """Return why this empty node cannot bootstrap a cluster.

    A node that has lost its data is told to bootstrap only once every node has reported that it is empty, because a
    node that does not reply may still hold all the data.
    """
    peers, nodes = inputs.peers.values(), inputs.bootstrap_nodes
    if with_data := [peer for peer in peers if peer.reply.last != START]:
        may_lead = any(peer.reply.score is not None or peer.reply.role != Role.BACKUP for peer in with_data)
        code = Code.EMPTY_AWAITING_LOG if may_lead else Code.EMPTY_AWAITING_PRIMARY
        return code(node=with_data[0].member.node)
    missing = ", ".join(sorted({*nodes} - inputs.responsive_nodes))
    if inputs.refuses_bootstrap in RECORD_NAMES and missing:
        return Code.EMPTY_CLUSTER_AWAITING_PEERS(missing=missing)
    if inputs.refuses_bootstrap in RECORD_NAMES:
        return Code.CLUSTER_HAD_DATA(record=RECORD_NAMES[inputs.refuses_bootstrap], nodes=" ".join(nodes))
    if inputs.refuses_bootstrap and missing:
        return Code.EMPTY_AWAITING_PEERS(missing=missing)
    if inputs.refuses_bootstrap and orphan_commands:
        return Code.ORPHANED_STORE(node=inputs.member.node, steps=orphan_commands, nodes=" ".join(nodes))
    if inputs.refuses_bootstrap:
        return Code.ALL_STORES_LOST(node=inputs.member.node, recovery=recovery_commands, nodes=" ".join(nodes))
    if emptied := next((peer for peer in peers if peer.reply.nodes == HAD_STORE), None):
        return Code.EMPTY_PEER_HAD_STORE(node=emptied.member.node)
    if missing:
        code = Code.BOOTSTRAP_NEEDS_ALL if nodes == inputs.environment.nodes else Code.BOOTSTRAP_NEEDS_NAMED
        return code(nodes=", ".join(nodes), missing=missing)
    if differing := next((peer for peer in peers if peer.reply.nodes != nodes), None):
        return Code.BOOTSTRAP_NODES_DIFFER(node=differing.member.node, nodes=", ".join(differing.reply.nodes))
    assert inputs.awaited_record is not None
    return Code.BOOTSTRAP_AWAITS_RECORD(record=RECORD_NAMES[inputs.awaited_record], nodes=" ".join(nodes))


def _explain_isolated_primary(inputs: ScoreInputs, members: MemberList) -> Condition:
    if not inputs.indispensable:
        return _explain_lost_stores(inputs, members) or Code.NO_MAJORITY()
    if inputs.silent_peer:
        return _explain_silent_peer(inputs)
    return _explain_lost_stores(inputs, members) or _explain_lost_pairing(inputs, members) or Code.NO_MAJORITY()


def _explain_isolated_backup(inputs: ScoreInputs, members: MemberList) -> Condition:
    """Return why this voter reaches no majority, and which nodes an operator should start or fence."""
    awaits_fencing = inputs.could_continue_alone and inputs.silent_peer  # a peer that replies may only refuse to vote
    if awaits_fencing and inputs.fencing != FencingOutlook.POSSIBLE:
        return _explain_silent_peer(inputs).preceded_by(Code.IN_SYNC())
    if awaits_fencing:
        return Code.AWAITING_TAKEOVER(node=inputs.silent_peer)
    if inputs.silent_peer:
        return _explain_silent_peer(inputs)
    if missing := _explain_lost_stores(inputs, members):
        return missing
    silent = _nodes_to_start(inputs, members)
    if not silent:  # the store that is missing is one that this list removes
        return Code.REMOVAL_PENDING(number=members.number)
    if inputs.not_voting.issuperset(silent):
        return Code.PEERS_NOT_VOTING(nodes=", ".join(silent))
    if len(members.members) == 2:
        return _explain_lost_pairing(inputs, members) or Code.PEER_NOT_SEEN(node=silent[0])
    return Code.ISOLATED(nodes=", ".join(node for node in silent if node not in inputs.not_voting))


def _explain_non_voter(inputs: ScoreInputs, members: MemberList) -> Condition:
    if inputs.member.node in members.away:
        silent = _silent_members(inputs, members)
        waiting = Code.PEER_NOT_SEEN(node=silent[0].node) if silent else _explain_rejoin(inputs)
        return _explain_lost_stores(inputs, members) or waiting
    has_primary = any(peer.accepts_writes for peer in inputs.peers.values())
    # Before it has caught up, this node has an old membership, and may be about to join by itself.
    command = join_command(members, inputs.member.node)
    return Code.LEARNER(number=members.number, command=command, with_remedy=has_primary and inputs.in_sync)


def _explain_rejoin(inputs: ScoreInputs) -> Condition:
    """Return why a dropped node has not rejoined. Only the primary knows whether it keeps this node out."""
    for peer in inputs.peers.values():
        for code, (_, text) in zip(peer.reply.condition_codes, peer.reply.conditions, strict=False):
            if peer.accepts_writes and Code.parse(code) in (Code.PEER_ON_PROBATION, Code.REJOIN_HELD):
                return Condition.parse(code, text, Kind.ROLE)
    return Code.REJOINING()


def join_command(members: MemberList, node: str) -> str:
    """Return the foodctl command line that makes `node` a voter: `member replace` if it is listed, else `add`."""
    verb = "replace" if any(member.node == node for member in members.members) else "add"
    return f"foodctl member {verb} {node}"


def _silent_members(inputs: ScoreInputs, members: MemberList) -> list[Member]:
    """Return the other members that have not replied to recent polls.

    This includes a member whose node replies with another store ID, as after a disk replacement.
    """
    return [member for member in members.members if member.store not in {inputs.member.store, *inputs.peers}]


def _replaced_members(inputs: ScoreInputs, members: MemberList) -> list[Member]:
    """Return the members whose data is gone: their node replies with another store ID, as after a disk replacement.

    A node may also have been renamed at the same time, so that the member's name is no longer in Corosync's node list.
    Such a member is included if all nodes with new names reply, and one of them has an unknown store ID.
    """
    with_new_store = {peer.member.node for peer in inputs.peers.values() if peer.member.store not in members.stores}
    new_names = _new_names(inputs, members)
    was_renamed = bool(new_names & with_new_store) and new_names <= inputs.responsive_nodes
    return [
        member
        for member in _silent_members(inputs, members)
        if member.node in inputs.responsive_nodes or (was_renamed and member.node not in inputs.environment.nodes)
    ]


def _nodes_to_start(inputs: ScoreInputs, members: MemberList) -> list[str]:
    """Return the names of the unresponsive nodes that an operator should start, because they may hold member data.

    A renamed node is listed under its new name.
    """
    replaced = _replaced_members(inputs, members)
    silent = [member.node for member in _silent_members(inputs, members) if member not in replaced]
    in_corosync = [node for node in silent if node in inputs.environment.nodes]
    renamed = _new_names(inputs, members) - inputs.responsive_nodes
    return [*in_corosync, *sorted(renamed)] if renamed and in_corosync != silent else silent


def _new_names(inputs: ScoreInputs, members: MemberList) -> set[str]:
    return {*inputs.environment.nodes} - {member.node for member in members.members}


def _explain_lost_stores(inputs: ScoreInputs, members: MemberList) -> Condition | None:
    """Return a health condition if so many members have lost their data that no majority is possible, else None.

    A member has lost its data if its node replies with another store ID. The condition suggests `foodctl member
    survive` only when that would be accepted, and names every node that could still have data.
    """
    silent, replaced = _silent_members(inputs, members), _replaced_members(inputs, members)
    if quorum.has_majority(members.stores, {*members.stores} - {member.store for member in replaced}):
        return None
    nodes = ", ".join(member.node for member in replaced)
    with_data = {store for store, peer in inputs.peers.items() if peer.reply.last != START}
    if silent != replaced or with_data - inputs.copies:
        return Code.STORE_MISSING(nodes=nodes)
    # This node's member list may be outdated, so a node that it does not list may have every acknowledged write.
    unlisted = {*inputs.environment.nodes} - inputs.responsive_nodes
    code = Code.LAST_ANSWERING_STORE if unlisted else Code.LAST_STORE
    return code(nodes=nodes, here=inputs.member.node, silent=", ".join(sorted(unlisted)))


def _explain_silent_peer(inputs: ScoreInputs) -> Condition:
    if inputs.members and (refusal := inputs.witness_refusal):
        text = f"writes wait: {SILENT_PEER_CLAUSE.format(node=inputs.silent_peer)}{refusal}"
        return _explain_lost_stores(inputs, inputs.members) or Condition(refusal.code, text, Kind.ROLE)
    has_witness = bool(inputs.members and inputs.members.witness)
    return PEER_SILENT[inputs.fencing](node=inputs.silent_peer, has_witness=has_witness)


def _explain_lost_pairing(inputs: ScoreInputs, members: MemberList) -> Condition | None:
    other = ", ".join(member.node for member in members.members if member != inputs.member)
    return Code.PAIRING_LOST(cause=inputs.unpaired_reason, node=other) if inputs.unpaired_reason else None
