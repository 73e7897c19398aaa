"""Simulate a rolling restart with Pacemaker's scheduler, and describe it to the operator. Nothing is changed."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial
from typing import NamedTuple

from food.client.errors import Refused
from food.conditions.catalog import Code
from food.foodctl.cluster.view import ClusterView
from food.foodctl.interface import RESTART_S
from food.foodctl.pacemaker.ban_check import SideEffects, Step, check_bans
from food.foodctl.pacemaker.temporary_constraints import Purpose, ban, preference
from food.foodctl.promoted_role import choose_target
from food.foodctl.restart.decision import ban_attributes, has_etcd_port, needs_switchover
from food.pacemaker.facts.scheduler import Scheduler


class Plan(NamedTuple):
    """What a rolling restart will do, unless a failover changes the order."""

    nodes: list[str]  # in the order of their restarts
    successor: str  # the node that gets the Promoted role; "" if the role stays
    effects: SideEffects


def in_order(view: ClusterView, nodes: Collection[str]) -> list[str]:
    """Sort nodes for their restart: learners first, because the cluster can best do without them; the primary last."""
    return sorted(nodes, key=lambda node: (node == view.food.primary, node in view.food.members, node))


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
