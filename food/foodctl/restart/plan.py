"""Plan a rolling restart: the order of the nodes, the rules for each step, and what to tell the operator."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from food.client.errors import Refused
from food.conditions.catalog import Code
from food.conditions.entry import Trait
from food.foodctl.cluster.ban_check import SideEffects, Step, check_bans
from food.foodctl.cluster.view import ClusterView
from food.foodctl.facts.causes import joined
from food.foodctl.interface import RESTART_S
from food.foodctl.pacemaker.temporary_constraints import Purpose, ban, preference
from food.foodctl.promoted_role import choose_target
from food.pacemaker.facts.scheduler import Scheduler
from food.pacemaker.parameters import parameters_of

AFTER_REPAIR = "Repair that first, and wait until foodctl check no longer reports it"


class Plan(NamedTuple):
    """What a rolling restart will do, unless a failover changes the order."""

    nodes: list[str]  # in the order of their restarts
    successor: str  # the node that gets the Promoted role; "" if the role stays
    effects: SideEffects


def in_order(view: ClusterView, nodes: Collection[str]) -> list[str]:
    """Sort nodes for their restart: learners first, because the cluster can best do without them; the primary last."""
    return sorted(nodes, key=lambda node: (node == view.food.primary, node in view.food.members, node))


def has_etcd_port(view: ClusterView) -> bool:
    return "etcd_port" in parameters_of(view.resource)


def needs_switchover(view: ClusterView, node: str) -> bool:
    return node == view.food.primary and len(view.food.members) > 1


def ban_attributes(view: ClusterView, node: str) -> dict[str, str]:
    """Return the node attributes that must keep their present values for a ban of the node to apply.

    food-store names the process, and is deleted by the stop action. So the ban ends with the process.

    food-state changes if the node loses its primary. That cancels a ban which Pacemaker has not acted on yet: one
    of two nodes can take over only if it keeps running. A sole member's ban lacks it, because the demote that
    precedes its stop would cancel the ban.
    """
    names = ("store",) if node == view.food.primary else ("store", "state")
    return {f"{view.resource.id}-{name}": view.attribute(node, name) for name in names}


def check_would_start(view: ClusterView, nodes: Collection[str]) -> None:
    """Raise Refused if the nodes' conditions show that restarting these nodes would leave clients unserved."""
    fatal = [(node, one) for node, one in view.food.conditions if node in nodes and one.code.has(Trait.FATAL_AT_START)]
    if fatal:
        raise Refused("; ".join(f"food would not come back on {node}: {condition}" for node, condition in fatal))
    faults = {node: condition for node, condition in view.food.conditions if condition.code.has(Trait.GATEWAY_FAULT)}
    for node, condition in faults.items():
        # A gateway that has loaded its certificates keeps them if the files become unusable. A new one cannot.
        has_certificates = node in view.daemons and view.daemons[node].expiries
        if node in nodes and condition.code is not Code.GATEWAY_DOWN and has_certificates:
            raise Refused(f"after a restart, {node} might serve no TLS clients: {condition}. {AFTER_REPAIR}")
        if node not in nodes and not {*nodes} <= faults.keys():
            raise Refused(f"etcd's clients could not move to {node} meanwhile: {condition}. {AFTER_REPAIR}")


def why_not_back(view: ClusterView, old_processes: Mapping[str, str]) -> str:
    """Return why a restarted node does not serve etcd's clients, even if it did not before the restart, or ""."""
    for node in (node for node, old in old_processes.items() if view.process(node) != old):
        if faults := [one for one in view.status.conditions.get(node, ()) if one.code.has(Trait.GATEWAY_FAULT)]:
            return f"{node}: {joined(faults)}"
        if view.daemons[node].gateway_starting:
            return f"the etcd gateway on {node} does not listen yet"
    return ""


def choose_successor(view: ClusterView) -> str:
    """Return the node to promote before the primary restarts, or raise Refused if there is none."""
    assert view.status.primary
    try:
        return choose_target(view.facts_with_food, view.resource, view.status.primary, None)
    except Refused as error:
        raise Refused(f"another node must become the primary before {view.food.primary} restarts: {error}") from None


def make_plan(view: ClusterView, nodes: Collection[str]) -> Plan:
    """Plan the restart of these nodes of a cluster that is ready. Raise Refused if a step would fail or do harm."""
    order = in_order(view, nodes)
    successor = choose_successor(view) if needs_switchover(view, order[-1]) else ""
    return Plan(order, successor, check_bans(view, partial(_play_restarts, view, order, successor)))


def _play_restarts(view: ClusterView, order: list[str], successor: str, scheduler: Scheduler) -> list[Step]:
    """Simulate the restarts, and the switchover before the primary's."""
    resource, steps = view.resource, []
    for node in order:
        if needs_switchover(view, node):
            constraint = preference(resource, Purpose.RESTART, successor, RESTART_S)
            steps.append(Step("", scheduler.actions_of_move(resource, constraint, node, successor)))
        constraint = ban(resource, node, ban_attributes(view, node), RESTART_S)
        steps.append(Step(node, scheduler.actions_of_restart(resource, constraint, node)))
    return steps


def describe(view: ClusterView, plan: Plan) -> Iterator[str]:
    """Yield what the operator must know before the restart, one sentence at a time."""
    primary, members = view.food.primary, view.food.members
    yield f"{view.resource.id} will restart on {', then on '.join(plan.nodes)}"
    if plan.successor:
        yield f"before {primary} restarts, {plan.successor} becomes the primary, which pauses writes briefly"
    elif primary in plan.nodes:
        yield f"{primary} is the only member, so food is unavailable while it restarts"
    if len(members) == 2 and {*members} & {*plan.nodes}:
        yield "while one member restarts, the other is ALONE: new writes are on its disk only, and it must not fail"
    yield from plan.effects.describe()
    for node, condition in view.food.conditions:
        if node in plan.nodes and condition.code is Code.CONFIGURATION_CHANGED:
            yield f"{node}: {condition}"
    if not has_etcd_port(view):
        return
    if len(members) == 1 and primary in plan.nodes:
        yield (
            f"the etcd port on {primary} does not serve while food restarts there. Unless that takes well"
            " under Patroni's retry_timeout, it would demote PostgreSQL: run `patronictl pause --wait` first, and"
            " `patronictl resume` afterward"
        )
    else:
        yield "each node's etcd port stays open, unless food takes longer than a minute to start there"
