"""Ask Pacemaker's scheduler what a temporary ban of food would do, before a command creates it. Nothing is changed.

Invariants:
- No command bans food from a node if Pacemaker would then stop it on another one.
- A command that would stop another resource names it, and asks first.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple
from xml.etree.ElementTree import SubElement

from food.client.errors import Refused
from food.foodctl.cluster.view import ClusterView
from food.foodctl.interface import RESTART_S
from food.foodctl.pacemaker.temporary_constraints import ban
from food.pacemaker import instances
from food.pacemaker.cib import Cib, Resource
from food.pacemaker.commands import join_commands
from food.pacemaker.facts import fence_devices
from food.pacemaker.facts.culprits import blame, find_culprits
from food.pacemaker.facts.model import Facts
from food.pacemaker.facts.scheduler import DISTURBING, Action, Scheduler
from food.pacemaker.instances import Instance


class Step(NamedTuple):
    """Pacemaker's actions for the restart of one node, or for a switchover if `node` is ""."""

    node: str
    actions: list[Action]

    def nodes_of(self, resource: Resource, operation: str) -> set[str]:
        return {one.node for one in self.actions if (one.resource, one.operation) == (resource.id, operation)}


class SideEffects(NamedTuple):
    """What a command's steps do to resources other than food."""

    dependents: Sequence[str] = ()  # the resources that Pacemaker stops, moves or restarts
    outages: Sequence[str] = ()  # the cloned ones among them that it stops on all their nodes at once
    outage_remedy: str = ""  # a command that avoids those outages; "" if none is known

    def describe(self) -> Iterator[str]:
        if self.dependents:
            yield f"Pacemaker will also move or restart {', '.join(self.dependents)}"
        if self.outages:
            remedy = self.outage_remedy and f". To keep it running on the other nodes, first run: {self.outage_remedy}"
            yield f"OUTAGE: Pacemaker will stop {', '.join(self.outages)} on all nodes at once{remedy}"


Procedure = Callable[[Scheduler], list[Step]]  # plays a command's steps on a copy of the CIB


def restart_on(resource: Resource, node: str) -> Procedure:
    """Return the procedure that stops food on one node, and starts it again."""
    constraint = ban(resource, node, {}, RESTART_S)
    return lambda scheduler: [Step(node, scheduler.actions_of_restart(resource, constraint, node))]


def check_bans(view: ClusterView, procedure: Procedure) -> SideEffects:
    """Simulate the procedure, and return its side effects. Raise Refused, with the cause, if it would fail."""
    facts, resource = view.facts_with_food, view.resource
    steps = procedure(Scheduler(facts))
    _check_stays_on_its_nodes(resource, view.nodes, steps)
    if fault := _first_fault(resource, steps):
        culprits = find_culprits(facts, lambda changed: not _first_fault(resource, procedure(Scheduler(changed))))
        raise Refused(fault + blame(culprits))
    return side_effects(view, procedure, steps)


def side_effects(view: ClusterView, procedure: Procedure, steps: list[Step]) -> SideEffects:
    """Return what `steps`, the result of `procedure`, do to the other resources."""
    facts = view.facts_with_food
    # The move of a fence device disturbs nothing.
    ignored = {view.resource.id, *(device.id for device in fence_devices.stonith_resources(facts.cib))}
    disturbed = {action.resource for step in steps for action in step.actions if action.operation in DISTURBING}
    dependents = sorted(disturbed - ignored)
    clones = [resource for resource in facts.cib.resources if resource.clone and resource.id in dependents]
    outages = [resource for resource in clones if _stops_everywhere(facts, resource, steps)]
    remedy = ""
    if outages:
        names = sorted({resource.clone for resource in outages})
        steps = procedure(Scheduler(_interleaved(facts, names)))
        if not any(_stops_everywhere(facts, resource, steps) for resource in outages):
            remedy = join_commands(*(facts.commands.meta(name, "interleave", "true") for name in names))
    return SideEffects(dependents, [resource.id for resource in outages], remedy)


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


def _check_stays_on_its_nodes(resource: Resource, nodes: Collection[str], steps: list[Step]) -> None:
    """Raise Refused if a restart would start food on a node where it does not run now."""
    top = resource.top
    for step in steps:
        if step.node and (others := sorted(step.nodes_of(resource, "start") - {*nodes})):
            raise Refused(
                f"Pacemaker would move food from {step.node} to {others[0]}, which lacks its data: first ban {top} from"
                f" the nodes that must not run it, as with crm_resource --resource {top} --ban --node {others[0]}"
            )


def _first_fault(resource: Resource, steps: list[Step]) -> str:
    """Return what would go wrong, or "" if each restart stops and starts food on its node, and stops it on no other."""
    for step in (step for step in steps if step.node):
        if others := sorted(step.nodes_of(resource, "stop") - {step.node}):
            return f"when food restarts on {step.node}, Pacemaker would also stop it on {', '.join(others)}"
        for operation in ("stop", "start"):
            if step.node not in step.nodes_of(resource, operation):
                return f"Pacemaker would not {operation} food on {step.node}"
    return ""
