"""Operators' commands about members: what must hold before the primary appends the member list that they ask for.

Any list that food/core/primary.py accepts is safe. The rules here keep an operator from a list that could not commit
anything. A list rules from the moment it is appended, so if a majority of it is gone nobody can ever undo it. With
`force` members may have yet to catch up, which delays writes; but a majority of the new list must answer in any case.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, NamedTuple

from food.core import quorum
from food.core.messages import START, Member, MemberList
from food.core.replica_state import ReplicaState
from food.core.state.machine import Result

RESPONSIVE_MS = 1_500  # a node counts as answering if it answered a question this recent
IN_SYNC_ENTRIES = 1_000  # a store that lacks no more has caught up: under load every backup is some batches behind


class MembershipChange(NamedTuple):
    """What an operator asks for. A repeated request harms nothing: it makes list `number` + 1, or none."""

    number: int  # of the list that the operator looked at
    op: str  # "add" or "remove"
    member: Member
    force: bool


def parse(body: list[Any]) -> MembershipChange | None:
    """The change in a request's body [op, number, node, store, force]; None if it is none."""
    match body:
        case ["add" | "remove" as op, int(number), str(node), str(store), bool(force)] if node and store:
            return MembershipChange(number, op, Member(node, store), force)
    return None


def next_membership(
    change: MembershipChange, local: ReplicaState, answering: Collection[Member], behind: Callable[[str], int]
) -> MemberList | Result:
    """The list that `change` asks for, or what to answer instead.

    `answering` are the other nodes that answer; `behind` tells how many entries a store lacks.
    """
    current = local.log.members
    assert current is not None, "a primary's log was founded"
    if local.log.members_index > local.commit:
        return Result("busy", {"text": "the previous change of members is not committed yet: try again"})
    present = {local.store, *(member.store for member in answering)}
    if change.op == "remove" and change.member.node in current.away and change.number == current.number:
        new = current.with_members(current.members, change.member.node)  # it does not become a member again by itself
        return _missing_of_two(current, present) or new
    if (change.member in current.members) == (change.op == "add"):
        return Result(0, current)  # done already: the first answer was lost, or another operator did it
    if change.number != current.number:
        text = f"the member list is now number {current.number}, not {change.number}: read it again"
        return Result("list_changed", {"text": text})
    if change.op == "add":
        members = _with_added(change.member, current, local, answering)
    else:
        members = _without_removed(change.member, current, local)
    if isinstance(members, Result):
        return members
    new = current.with_members(members, change.member.node)
    return _missing_of_two(current, present) or _why_not_committable(change, new, present, behind) or new


def _with_added(
    added: Member, current: MemberList, local: ReplicaState, answering: Collection[Member]
) -> tuple[Member, ...] | Result:
    node, store = added
    if any(member.node == node for member in current.members):
        return _refuse(f"the former store of {node} still counts: foodctl member replace {node}")
    if store in current.stores:  # the node was renamed
        former = current.node_of(store)
        return _refuse(f"the store of {node} counts as that of {former}: foodctl member remove {former}")
    if node not in local.nodes:
        return _refuse(f"{node} is not in Corosync's node list: add it there first")
    if added not in answering:
        return _refuse(f"{node} does not answer with store {store}: food must run there and reach the primary")
    return tuple(sorted((*current.members, added)))


def _without_removed(removed: Member, current: MemberList, local: ReplicaState) -> tuple[Member, ...] | Result:
    if removed.store == local.store:  # its node may have another name by now
        return _refuse(f"{removed.node} is the primary: move the role first (pcs resource move … --promoted)")
    return tuple(member for member in current.members if member != removed)


def _missing_of_two(current: MemberList, present: Collection[str]) -> Result | None:
    """Either of two members may go on alone after the other one's end, so no list may follow without both."""
    silent = [member.node for member in current.members if member.store not in present]
    if len(current.members) != 2 or not silent:
        return None
    node = silent[0]
    text = (
        f"{node} is silent, not known to be down, and may still be alive: make sure it is off, then pcs stonith confirm"
        f" {node}, which can lose writes if it still runs; only if its disk is lost for good and there is no fencing,"
        " foodctl member survive on the remaining node, which loses any writes that it lacks"
    )
    return Result("refused", {"text": text, "silent": node})


def _why_not_committable(
    change: MembershipChange, new: MemberList, present: Collection[str], behind: Callable[[str], int]
) -> Result | None:
    """An added member must have caught up even with `force`: it makes the majority larger, and could not help it."""
    silent = [member.node for member in new.members if member.store not in present]
    if not quorum.has_majority(new.stores, present):
        without = "without" if change.op == "remove" else "with"
        names = ", ".join(silent)
        return _refuse(f"no answer from {names}: a list {without} {change.member.node} could not commit anything")
    lacking = {member: behind(member.store) for member in new.members if member.store in present}
    late = {member: count for member, count in lacking.items() if count > IN_SYNC_ENTRIES}
    caught_up = [member.store for member in lacking if member not in late]
    if change.op == "add" and change.member in late:
        return _behind({change.member: late[change.member]}, "wait")
    if not change.force and not quorum.has_majority(new.stores, caught_up):
        return _behind(late, "wait, or --force: writes then wait until they have caught up")
    return None


def _behind(late: dict[Member, int], remedy: str) -> Result:
    names = ", ".join(f"{member.node} is {count} entries behind" for member, count in sorted(late.items()))
    return Result("behind", {"text": f"{names}: {remedy}", "behind": max(late.values())})


def _refuse(text: str) -> Result:
    return Result("refused", {"text": text})


def join_command(members: MemberList, node: str) -> str:
    """What an operator types to make the store that `node` has now a member."""
    verb = "replace" if any(member.node == node for member in members.members) else "add"
    return f"foodctl member {verb} {node}"


def set_bootstrap_nodes(names: Iterable[str], local: ReplicaState) -> Result:
    """An operator names the nodes that are to found the cluster, on each of them. Holds until this process ends.

    This is safe because it only says whom the founding must ask. It still needs every named node to be empty, and to
    have been given the same names. It is also the consent without which a node that had a store founds nothing.
    """
    node, nodes = local.member.node, local.nodes
    named = tuple(sorted(set(names)))
    unknown = sorted(set(named) - set(nodes))
    if local.log.last != START or local.log.members:
        return _refuse(f"{node} has a log: its cluster is founded already")
    if unknown:
        return _refuse(f"Corosync's node list of {node} lacks {', '.join(unknown):.200}")
    if node not in named:
        return _refuse(f"{node} is not among those that are to found the cluster")
    local.bootstrap.operator_nodes = None if named == nodes else named
    local.bootstrap.requested = True
    local.outbox.log("notice", f"first start: by command, {', '.join(named)} found the cluster")
    return Result(0, list(named))
