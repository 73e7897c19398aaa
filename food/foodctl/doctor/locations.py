"""Determine where location constraints let a resource run. scheduler.py has Pacemaker evaluate the constraints."""

from __future__ import annotations

import dataclasses
from xml.etree.ElementTree import Element

from food.foodctl.doctor.facts import Facts, FoodResource, Location
from food.foodctl.pacemaker.cib import INFINITY, PROMOTED, Cib, Resource, is_false, score
from food.shared.cluster.deliberate_bans import is_deliberate_ban

MOVE_CONSTRAINT_PREFIXES = ("cli-prefer-", "cli-ban-")  # ID prefixes of the constraints that crm_resource creates


def read(cib: Cib, resource: str, answer: Element) -> Location:
    """Build a Location from one rsc_location element of crm_resource's output.

    That output has only the ID of the constraint or of its rule, so the role is looked up in the CIB.
    """
    name = answer.get("id", "")
    owners = (one for one in cib.constraints if any(part.get("id") == name for part in one.iter()))
    constraint = next(owners, answer)
    parts = [constraint, *constraint.iterfind("resource_set"), *constraint.iterfind(f"rule[@id='{name}']")]
    return Location(
        constraint.get("id", ""),
        resource,
        answer.get("node", ""),
        score(answer.get("score")),
        promoted=any(part.get("role") in PROMOTED for part in parts),
        exclusive=constraint.get("resource-discovery") == "exclusive",
    )


def locations(facts: Facts, resource: Resource, *nodes: str) -> list[Location]:
    return [one for one in facts.locations or () if one.resource in resource.family and one.node in nodes]


def may_run(facts: Facts, resource: Resource, node: str, *, after_clear: bool = False) -> bool:
    """Return whether the location constraints allow the resource on the node.

    With `after_clear`, ignore the constraints that a move or ban has left behind.
    """
    only = {one.node for one in facts.locations or () if one.resource in resource.family and one.exclusive}
    if only and node not in only:
        return False
    scores = [
        one.score
        for one in locations(facts, resource, node)
        if not one.promoted and not (after_clear and one.id.startswith(MOVE_CONSTRAINT_PREFIXES))
    ]
    if not scores:
        return facts.locations is None or not is_false(facts.cib.option("symmetric-cluster"))
    return -INFINITY not in scores and sum(scores) >= 0


def removal_command(facts: Facts, resource: Resource, location: Location) -> str:
    """Return the command that deletes a location constraint, or "" if that could do more than undo this one score.

    A pattern, tag or set also places other resources, and a rule can cover other nodes or test their connectivity. In
    an opt-in cluster, the constraint may be all that lets the resource run on its node. A deliberate ban stays, too.
    """
    constraint = facts.cib.element(location.id).attrib
    is_for_one_node = "node" in constraint or location.id.startswith(MOVE_CONSTRAINT_PREFIXES)
    without = dataclasses.replace(facts, locations=[one for one in facts.locations or () if one.id != location.id])
    stops = may_run(facts, resource, location.node) and not may_run(without, resource, location.node)
    if constraint.get("rsc") not in resource.family or not is_for_one_node or stops or is_deliberate_ban(location.id):
        return ""
    return facts.commands.delete_location(location.id)


def hosts(facts: Facts, resource: Resource) -> list[str]:
    """Return the nodes that are meant to run the resource, ignoring constraints left by a move or ban."""
    return [node for node in facts.nodes if may_run(facts, resource, node, after_clear=True)]


def size(facts: Facts, food: FoodResource) -> int:
    """Return the number of food's members or, if no daemon reported any, the number of nodes expected to run it."""
    limit = score(food.resource.option("clone-max")) or INFINITY
    return len(food.members) or min(len(hosts(facts, food.resource)), limit)


def is_pair(facts: Facts, food: FoodResource) -> bool:
    """Return whether the resource has exactly two members, so that its writes are only as safe as the fencing.

    If no daemon has reported its members, the nodes that are expected to run the resource are counted instead.
    """
    return size(facts, food) == 2
