"""Simulate a rolling restart with Pacemaker's scheduler, and describe it to the operator. Nothing is changed."""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple
from xml.etree.ElementTree import SubElement

from food.client.errors import Refused
from food.conditions.catalog import Code
from food.foodctl.cluster.view import ClusterView
from food.foodctl.interface import RESTART_S
from food.foodctl.pacemaker.ban_check import Step, check_bans, simulate
from food.foodctl.pacemaker.temporary_constraints import Purpose, ban, preference
from food.foodctl.promoted_role import choose_target
from food.foodctl.restart.decision import ban_attributes, has_etcd_port, needs_switchover
from food.pacemaker import instances
from food.pacemaker.cib import Cib, Resource
from food.pacemaker.commands import join_commands
from food.pacemaker.facts import fence_devices
from food.pacemaker.facts.model import Facts
from food.pacemaker.facts.scheduler import DISTURBING, Scheduler
from food.pacemaker.instances import Instance


class Plan(NamedTuple):
    """What a rolling restart will do, unless a failover changes the order."""

    nodes: list[str]  # in the order of their restarts
    successor: str  # the node that gets the Promoted role; "" if the role stays
    dependents: list[str]  # the other resources that Pacemaker moves or restarts
    outages: Sequence[str] = ()  # the cloned ones among them that it stops on all their nodes at once
    outage_remedy: str = ""  # a command that avoids those outages; "" if none is known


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
    facts, order = view.facts_with_food, in_order(view, nodes)
    successor = choose_successor(view) if needs_switchover(view, order[-1]) else ""
    procedure = partial(_play_restarts, view, order, successor)
    steps = check_bans(facts, view.resource, view.nodes, procedure)
    # The move of a fence device disturbs nothing.
    ignored = {view.resource.id, *(device.id for device in fence_devices.stonith_resources(facts.cib))}
    disturbed = {action.resource for step in steps for action in step.actions if action.operation in DISTURBING}
    dependents = sorted(disturbed - ignored)
    clones = [resource for resource in facts.cib.resources if resource.clone and resource.id in dependents]
    outages = [resource for resource in clones if _stops_everywhere(facts, resource, steps)]
    remedy = ""
    if outages:
        names = sorted({resource.clone for resource in outages})
        steps = simulate(_interleaved(facts, names), procedure)
        if not any(_stops_everywhere(facts, resource, steps) for resource in outages):
            remedy = join_commands(*(facts.commands.meta(name, "interleave", "true") for name in names))
    return Plan(order, successor, dependents, [resource.id for resource in outages], remedy)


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


def _stops_everywhere(facts: Facts, resource: Resource, steps: list[Step]) -> bool:
    """Return whether a single step stops all of a clone's instances, of which it has several."""
    running = {node for node in facts.nodes if instances.instance(facts.cib, resource, node) is not Instance.STOPPED}
    return len(running) > 1 and any(running <= step.nodes_of(resource, "stop") for step in steps)


def _interleaved(facts: Facts, clones: Collection[str]) -> Facts:
    """Return the facts with interleave=true on these clones."""
    root = copy.deepcopy(facts.cib.root)
    for clone in root.iterfind("configuration/resources/*"):
        if (name := clone.get("id")) in clones:
            for pairs in clone.iterfind("meta_attributes"):
                pairs[:] = [pair for pair in pairs if pair.get("name") != "interleave"]
            pairs = SubElement(clone, "meta_attributes", id=f"restart-{name}-meta")
            SubElement(pairs, "nvpair", id=f"restart-{name}-interleave", name="interleave", value="true")
    return replace(facts, cib=Cib(root))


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
    if plan.dependents:
        yield f"Pacemaker will also move or restart {', '.join(plan.dependents)}"
    if plan.outages:
        remedy = (
            f". To keep it running on the other nodes, first run: {plan.outage_remedy}" if plan.outage_remedy else ""
        )
        yield f"OUTAGE: Pacemaker will stop {', '.join(plan.outages)} on all nodes at once{remedy}"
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
