"""Find in the CIB why Pacemaker would take the Promoted role from a node, or stop food there, for the timeline.

Only the usual reasons are recognized. Any rule or score can move the role too, and is then not named.
"""

from __future__ import annotations

from xml.etree.ElementTree import Element

from food.conditions.timeline import Cause
from food.pacemaker.cib import Cib, Resource
from food.pacemaker.colocations import all_followers, colocations
from food.pacemaker.instances import has_failed
from food.shared.cluster.cluster_options import is_true

# An older failure does not count as the reason.
RECOVERED_FAILURE_S = 10
BANNING_FAILURE_S = 300  # it keeps its resource off the node, and the demote may have waited for slow stops


def demotion_reasons(root: Element, resource: str, now_s: float) -> dict[str, tuple[str, str]]:
    """Return the cause and its detail for each node that has one, by the node's name in lowercase."""
    cib = Cib(root)
    reasons = {}
    for food in (one for one in cib.resources if one.id == resource):
        related = _related_resources(cib, food)
        for node in cib.names.values():
            if reason := _reason(cib, food, related, node, now_s):
                reasons[node.lower()] = reason
    return reasons


def _related_resources(cib: Cib, food: Resource) -> list[Resource]:
    """Return food, the resources that follow its Promoted role, and those that it follows."""
    leaders = {one.leader for one in colocations(cib) if one.follower in food.family and one.score > 0}
    return [food, *all_followers(cib, food), *(one for one in cib.resources if leaders.intersection(one.family))]


def _reason(cib: Cib, food: Resource, related: list[Resource], node: str, now_s: float) -> tuple[str, str] | None:
    attributes = cib.attributes(node)
    if is_true(attributes.get("standby")) or attributes.get("shutdown", "0") != "0":
        return Cause.STANDBY, ""
    if food.option("target-role").lower() == "stopped":
        return Cause.STOPPED, ""
    names = {name for resource in related for name in resource.family}
    constraints = (constraint for constraint in cib.constraints if constraint.get("rsc") in names)
    if any(_is_foodctls(constraint, food) or _moves_away(constraint, node) for constraint in constraints):
        return Cause.REQUESTED, ""
    for resource in related:
        prefixes = (f"last-failure-{resource.id}#", f"last-failure-{resource.id}:")
        times = (value for name, value in attributes.items() if name.startswith(prefixes) and value.isdecimal())
        limit_s = BANNING_FAILURE_S if has_failed(cib, resource, node) else RECOVERED_FAILURE_S
        if any(now_s - int(time) < limit_s for time in times):
            return Cause.RESOURCE_FAILED, resource.id
    return None


def _is_foodctls(constraint: Element, food: Resource) -> bool:
    """Return whether a running foodctl command holds the constraint (foodctl/pacemaker/temporary_constraints.py)."""
    name = constraint.get("id", "")
    ends = (expression.get("id") for expression in constraint.iter("date_expression"))
    return name.startswith(f"{food.top}-") and f"{name}-end" in ends


def _moves_away(constraint: Element, node: str) -> bool:
    """Return whether the constraint is from an operator's move to another node, or ban from this one."""
    name = constraint.get("id", "")
    if name.startswith("cli-ban-"):
        return name.endswith(f"-on-{node}")
    return name.startswith("cli-prefer-") and constraint.get("node", node) != node
