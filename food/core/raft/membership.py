"""Validate an operator's membership change before the primary appends it.

Every change that primary.py accepts is safe. The checks here protect availability: a membership takes effect when it
is appended, so if a majority of it is down, nobody can ever undo it. With `force`, members may still be catching up,
which delays writes, but a majority of the new membership must always be responsive.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from food.conditions import advice
from food.core.raft import quorum
from food.core.raft.bootstrap import Intent
from food.core.raft.messages import START, Member, MemberList, PollReply
from food.core.raft.peers import Peer
from food.core.raft.replica_state import ReplicaState
from food.core.state.callers import ROOT
from food.core.state.machine import Result

RESPONSIVE_MS = 1_500  # a node is responsive if it replied to a poll this recently


class MembershipChange(NamedTuple):
    """An operator's request to add or remove one member.

    It applies only to the membership with the version `number`. Applying it raises that version, so a retry of the
    request cannot take effect a second time.
    """

    number: int  # of the membership that the operator saw
    op: str  # "add" or "remove"
    member: Member
    force: bool
    caller: bytes = ROOT


def parse(body: list[Any]) -> MembershipChange | None:
    """Parse a request body [op, number, node, store, force]; return None if it is malformed."""
    match body:
        case ["add" | "remove" as op, int(number), str(node), str(store), bool(force)] if node and store:
            return MembershipChange(number, op, Member(node, store), force)
    return None


def next_membership(
    change: MembershipChange, local: ReplicaState, responsive: Collection[Member], far_behind: Mapping[str, int]
) -> MemberList | Result:
    """Return the membership that `change` produces, or a Result if there is nothing to append.

    The Result is a refusal, or a success if the change was already made. `responsive` holds the responsive peers.
    `far_behind` maps the store ID of each responsive peer that has not caught up to its lag in entries.
    `change.number` is the version of the membership that the operator saw, and the change applies only to that one.
    """
    current = local.log.members
    assert current is not None, "a primary's log has a membership"
    if local.members_pending:
        return Result("busy", {"text": "the previous change of members is not committed yet: try again"})
    responsive_stores = {local.store, *(member.store for member in responsive)}
    # A node that is `away` was dropped from a two-member cluster while it was down, and would rejoin automatically.
    is_removing_away_node = change.op == "remove" and change.member.node in current.away
    if is_removing_away_node and change.number == current.number:
        proposed = current.with_members(current.members, change.member.node)  # same voters, but it is no longer `away`
        return _refuse_if_one_of_two_is_silent(current, responsive_stores) or proposed
    is_already_done = (change.member in current.members) == (change.op == "add")
    if is_already_done:
        return Result(0, current)  # the first reply was lost, or another operator did it
    if change.number != current.number:
        text = f"the member list is now number {current.number}, not {change.number}: read it again"
        return Result("list_changed", {"text": text})
    if change.op == "add":
        members = _with_added(change.member, current, local, responsive)
    else:
        members = _without_removed(change.member, current, local)
    if isinstance(members, Result):
        return members
    proposed = current.with_members(members, change.member.node)
    # A membership takes effect when it is appended. If it could not be committed, nobody could ever undo it.
    if refusal := _refuse_if_one_of_two_is_silent(current, responsive_stores):
        return refusal
    if refusal := _check_committable(change, proposed, responsive_stores, far_behind):
        return refusal
    return proposed


def _with_added(
    added: Member, current: MemberList, local: ReplicaState, responsive: Collection[Member]
) -> tuple[Member, ...] | Result:
    """Return the current members and `added`, or a refusal if it is listed already, unknown or unresponsive."""
    node, store = added
    if any(member.node == node for member in current.members):
        return _refuse(advice.FORMER_STORE_IS_MEMBER.format(node=node))
    if store in current.stores:  # the node was renamed
        return _refuse(advice.MEMBER_UNDER_FORMER_NAME.format(node=node, former=current.node_of(store)))
    if node not in local.nodes:
        return _refuse(advice.NOT_IN_COROSYNC.format(node=node))
    if added not in responsive:
        return _refuse(advice.STORE_DOES_NOT_ANSWER.format(node=node, store=store))
    return tuple(sorted((*current.members, added)))


def _without_removed(removed: Member, current: MemberList, local: ReplicaState) -> tuple[Member, ...] | Result:
    if removed.store == local.store:  # its node may have another name by now
        return _refuse(advice.REMOVING_PRIMARY.format(node=removed.node))
    return tuple(member for member in current.members if member != removed)


def _refuse_if_one_of_two_is_silent(current: MemberList, present: Collection[str]) -> Result | None:
    """Refuse a membership change if the cluster has exactly two members and one is unresponsive; else return None.

    `present` holds the responsive store IDs. Such a change commits only once both members have it (protocol.md, T6).
    Otherwise the member that missed it could later continue alone, without the writes made after the change.
    """
    silent = [member.node for member in current.members if member.store not in present]
    if len(current.members) != 2 or not silent:
        return None
    text = advice.PEER_MAY_BE_ALIVE.format(node=silent[0], risk=advice.RISK_OF_CONFIRMING[bool(current.witness)])
    return Result("refused", {"text": text, "silent": silent[0]})


def _check_committable(
    change: MembershipChange,
    proposed: MemberList,
    responsive_stores: Collection[str],
    far_behind: Mapping[str, int],
) -> Result | None:
    """Return a refusal if the new membership lacks a responsive, caught-up majority, else None.

    With `force`, the majority only has to be responsive. A member that is being added must have caught up even then.
    Adding it can raise the number of acknowledgments that a commit needs, and it cannot supply one while it lags.
    """
    silent = [member.node for member in proposed.members if member.store not in responsive_stores]
    if not quorum.has_majority(proposed.stores, responsive_stores):
        preposition = "without" if change.op == "remove" else "with"
        names = ", ".join(silent)
        return _refuse(
            f"no answer from {names}: a member list {preposition} {change.member.node} would lack a majority"
        )
    lagging = {member: far_behind[member.store] for member in proposed.members if member.store in far_behind}
    caught_up = [store for store in proposed.stores if store in responsive_stores and store not in far_behind]
    if change.op == "add" and change.member in lagging:
        return _refuse_lagging({change.member: lagging[change.member]}, advice.NEW_MEMBER_LAGS)
    if not change.force and not quorum.has_majority(proposed.stores, caught_up):
        return _refuse_lagging(lagging, advice.MAJORITY_LAGS)
    return None


def _refuse_lagging(lagging: dict[Member, int], template: str) -> Result:
    lags = ", ".join(f"{member.node} is {lag} entries behind" for member, lag in sorted(lagging.items()))
    return Result("behind", {"text": template.format(lags=lags), "behind": max(lagging.values())})


def _refuse(text: str) -> Result:
    return Result("refused", {"text": text})


def is_learners_copy(local: ReplicaState, store: str, reply: PollReply) -> bool:
    """Return whether a peer's store has no vote, and provably holds nothing but a part of this member's log.

    `foodctl member survive` loses nothing with such a store. When in doubt, this returns False.
    """
    committed, log = local.committed_members, local.log
    if not local.is_voter or store in local.voters or (committed and store in committed.stores):
        return False  # a member that answers is not lost, whatever it holds
    if reply.last == START or reply.promise > local.promise:
        return False  # it is empty, or has heard of an election that this member missed
    # One primary wrote all entries of an epoch, so a compacted position of the base's epoch was in this log too.
    return log.has(reply.last) or (reply.last.epoch == log.base.epoch and reply.last.index < log.base.index)


def blocks_survive(local: ReplicaState, store: str, reply: PollReply) -> bool:
    """Return whether a peer's poll reply refuses or cancels `foodctl member survive`, because that peer has data."""
    return reply.last != START and not is_learners_copy(local, store, reply)


def check_survive(local: ReplicaState, responsive: Iterable[Peer], may_lead_alone: bool) -> Result | None:
    """Return a refusal if this member must not, or need not, abandon the other members; else None."""
    if local.log.members is None:
        return _refuse(advice.SURVIVOR_IS_EMPTY.format(node=local.member.node))
    if local.copied_from:  # a copy polls nobody, so it cannot know whether the others are lost
        return _refuse(advice.SURVIVOR_IS_COPY.format(node=local.copied_from))
    blocking = (peer for peer in responsive if blocks_survive(local, peer.member.store, peer.reply))
    if with_data := sorted(peer.member.node for peer in blocking):
        return _refuse(advice.OTHERS_HAVE_DATA.format(nodes=", ".join(with_data)))
    return _refuse(advice.SURVIVE_NOT_NEEDED.format(node=local.member.node)) if may_lead_alone else None


def set_bootstrap_nodes(
    names: Iterable[str], local: ReplicaState, *, for_restore: bool, witness_refusal: Result | None
) -> Result:
    """Set the nodes that must bootstrap the cluster, as named by an operator; return them or a refusal.

    The operator runs this on each of them. It is safe because every named node must still be empty and have been given
    the same names. It is also the consent that a node which once had a store needs to bootstrap (protocol.md, M10). The
    setting lasts until this process exits. `witness_refusal` says why the witness's record cannot be taken over (M12).
    """
    node, corosync_nodes = local.member.node, local.nodes
    named = tuple(sorted(set(names)))
    unknown = sorted(set(named) - set(corosync_nodes))
    if local.log.last != START or local.log.members:
        return _refuse(f"{node} has data: its cluster is already bootstrapped")
    if unknown:
        return _refuse(f"Corosync's node list of {node} lacks {', '.join(unknown):.200}")
    if node not in named:
        return _refuse(f"{node} is not one of the named bootstrap nodes")
    bootstrap = local.bootstrap
    if for_restore:
        intent = Intent.RESTORE
    else:
        intent = Intent.START_EMPTY if bootstrap.may_replace_cluster(named) else Intent.FIRST_START
    if intent is not Intent.FIRST_START and bootstrap.would_use_witness(named) and witness_refusal:
        return witness_refusal
    bootstrap.accept_request(None if named == corosync_nodes else named, intent)
    local.outbox.log_change("notice", f"bootstrap requested by an operator, nodes: {', '.join(named)}")
    return Result(0, list(named))
