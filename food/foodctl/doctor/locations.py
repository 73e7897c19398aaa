"""Where location constraints let a resource run. Pacemaker has evaluated them: see scheduler.py."""

from __future__ import annotations

from xml.etree.ElementTree import Element

from food.foodctl.doctor.cib import INFINITY, PROMOTED, Cib, Resource, is_false, score
from food.foodctl.doctor.facts import Facts, FoodResource, Location

MOVE_CONSTRAINT_PREFIXES = ("cli-prefer-", "cli-ban-")  # so begin the ids of the constraints that crm_resource makes


def read(cib: Cib, resource: str, answer: Element) -> Location:
    """crm_resource gives the id of a constraint or of its rule, and no role."""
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
    """`after_clear`: once the constraints that moves have left are gone."""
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


def hosts(facts: Facts, resource: Resource) -> list[str]:
    """The nodes that are meant to run it."""
    return [node for node in facts.nodes if may_run(facts, resource, node, after_clear=True)]


def size(facts: Facts, food: FoodResource) -> int:
    """How many members it has, or will have."""
    limit = score(food.resource.option("clone-max")) or INFINITY
    return len(food.members) or min(len(hosts(facts, food.resource)), limit)


def is_pair(facts: Facts, food: FoodResource) -> bool:
    """Then its writes are only as safe as the fencing."""
    return size(facts, food) == 2
