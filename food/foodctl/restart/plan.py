"""Simulate a rolling restart with Pacemaker's scheduler, and describe it to the operator. Nothing is changed."""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Iterator
from typing import NamedTuple

from food.client.errors import Refused
from food.foodctl.facts import fence_devices
from food.foodctl.facts.gather import parameters_of
from food.foodctl.facts.scheduler import Action, Scheduler
from food.foodctl.interface import RESTART_S
from food.foodctl.pacemaker.temporary_constraints import Purpose, ban, preference
from food.foodctl.promoted_role import choose_target
from food.foodctl.restart.view import View

DISTURBING = ("stop", "demote", "migrate_to")  # every move or restart of a resource includes one of these actions


class Plan(NamedTuple):
    """What a rolling restart will do, unless a failover changes the order."""

    nodes: list[str]  # in the order of their restarts
    successor: str  # the node that gets the Promoted role; "" if the role stays
    dependents: list[str]  # the other resources that Pacemaker moves or restarts


def in_order(view: View, nodes: Collection[str]) -> list[str]:
    """Sort nodes for their restart: learners first, because the cluster can best do without them; the primary last."""
    return sorted(nodes, key=lambda node: (node == view.food.primary, node in view.food.members, node))


def choose_successor(view: View) -> str:
    """Return the node to promote before the primary restarts, or raise Refused if there is none."""
    assert view.status.primary
    try:
        return choose_target(view.facts_with_food, view.resource, view.status.primary, None)
    except Refused as error:
        raise Refused(f"another node must become the primary before {view.food.primary} restarts: {error}") from None


def make_plan(view: View, nodes: Collection[str]) -> Plan:
    """Plan the restart of these nodes of a cluster that is ready. Raise Refused if a step would fail or do harm."""
    resource, order = view.resource, in_order(view, nodes)
    successor = choose_successor(view) if view.needs_switchover(order[-1]) else ""
    actions: list[Action] = []
    with tempfile.TemporaryDirectory(prefix="foodctl-restart-") as directory:
        scheduler = Scheduler(view.facts_with_food, directory)
        for node in order:
            if view.needs_switchover(node):
                constraint = preference(resource, Purpose.RESTART, successor, RESTART_S)
                actions += scheduler.actions_of_move(resource, constraint, node, successor)
            constraint = ban(resource, node, view.ban_attributes(node), RESTART_S)
            step = scheduler.actions_of_restart(resource, constraint, node)
            _check_restarts_only(view, node, step)
            actions += step
    # The move of a fence device disturbs nothing.
    ignored = {resource.id, *(device.id for device in fence_devices.devices(view.facts.cib))}
    return Plan(order, successor, sorted({one.resource for one in actions if one.operation in DISTURBING} - ignored))


def _check_restarts_only(view: View, node: str, actions: list[Action]) -> None:
    """Raise Refused unless the actions stop and start food on this node, and on no other."""
    own = {(action.operation, action.node) for action in actions if action.resource == view.resource.id}
    top = view.resource.top
    if others := sorted({where for operation, where in own if operation == "start"} - {*view.nodes}):
        raise Refused(
            f"Pacemaker would move food from {node} to {others[0]}, which lacks its data: first ban {top} from the"
            f" nodes that must not run it, as with crm_resource --resource {top} --ban --node {others[0]}"
        )
    if others := sorted({where for operation, where in own if operation == "stop"} - {node}):
        raise Refused(
            f"Pacemaker would also stop food on {', '.join(others)} when it restarts on {node}: check the constraints"
            f" and the meta attributes of {top}"
        )
    for operation in ("stop", "start"):
        if (operation, node) not in own:
            raise Refused(
                f"Pacemaker would not {operation} food on {node}: check whether a resource that is ordered before or"
                f" after {top} is unmanaged or has failed"
            )


def describe(view: View, plan: Plan) -> Iterator[str]:
    """Yield what the operator must know before the restart, one sentence at a time."""
    primary, members = view.food.primary, view.food.members
    yield f"{view.resource.id} will restart on {', then on '.join(plan.nodes)}"
    if plan.successor:
        yield f"before {primary} restarts, {plan.successor} becomes the primary, which pauses writes briefly"
    elif primary in plan.nodes:
        yield f"{primary} is the only member, so food is unavailable while it restarts"
    if len(members) == 2 and {*members} & {*plan.nodes}:
        yield "while one member restarts, the other is ALONE: new writes are on its disk only, and it must not fail"
    if plan.dependents:
        yield f"Pacemaker will also move or restart {', '.join(plan.dependents)}"
    if "etcd_port" in parameters_of(view.resource):
        yield (
            "a node's etcd port is closed while it restarts. Patroni needs no preparation if that takes well under its"
            " retry_timeout. Otherwise it would demote PostgreSQL: run `patronictl pause --wait` first, and"
            " `patronictl resume` afterward"
        )
