"""Find in the CIB why Pacemaker would take the Promoted role from a node, or stop food there, for the timeline.

Only the usual reasons are recognized. Any rule or score can move the role too, and is then not named. foodctl's
commands need no such guess, because they announce their purpose (food/foodctl/notices.py).
"""

from __future__ import annotations

from typing import NamedTuple
from xml.etree.ElementTree import Element

from food.conditions.timeline import AT_MS_MAX, FAILURE_LAG_S, Cause
from food.pacemaker.cib import Cib, Resource
from food.pacemaker.colocations import all_followers, colocations
from food.pacemaker.instances import has_failed
from food.shared.cluster.cluster_options import is_true

RECOVERED_FAILURE_S = 10  # a failure is not the reason for a pause that begins this long after it
BANNING_FAILURE_S = 300  # it keeps its resource off the node, and the demote may have waited for slow stops


class Explanation(NamedTuple):
    """A reason, and the Unix times between which a pause must have begun to be explained by it."""

    cause: str
    detail: str = ""
    from_s: int = 0
    until_s: int = AT_MS_MAX // 1000


def demotion_reasons(root: Element, resource: str) -> dict[str, dict[str, Explanation]]:
    """Return the reason for each node that has one, by the node's name in lowercase.

    The result has one such mapping for a demote (`Cause.MOVED`), and one for a stop (`Cause.STOPPED`). A move explains
    only the demote: if food is also stopped meanwhile, that has another reason, such as a failed action.
    """
    cib = Cib(root)
    demotes = {}
    stops = {}
    for food in (one for one in cib.resources if one.id == resource):
        related = _related_resources(cib, food)
        names = {name for resource in related for name in resource.family}
        constraints = [constraint for constraint in cib.constraints if constraint.get("rsc") in names]
        for node in cib.names.values():
            planned = _planned_stop(cib, food, node)
            failure = _latest_failure(cib, related, node)
            is_moved = any(_moves_away(one, node) for one in constraints)
            is_banned = any(_bans_from_running(one, food, node) for one in constraints)
            if reason := planned or (Explanation(Cause.REQUESTED) if is_moved else failure):
                demotes[node.lower()] = reason
            if reason := planned or (Explanation(Cause.STOPPED) if is_banned else failure):
                stops[node.lower()] = reason
    return {Cause.MOVED: demotes, Cause.STOPPED: stops}


def _related_resources(cib: Cib, food: Resource) -> list[Resource]:
    """Return food, the resources that follow its Promoted role, and those that it follows."""
    leaders = {one.leader for one in colocations(cib) if one.follower in food.family and one.score > 0}
    return [food, *all_followers(cib, food), *(one for one in cib.resources if leaders.intersection(one.family))]


def _planned_stop(cib: Cib, food: Resource, node: str) -> Explanation | None:
    attributes = cib.attributes(node)
    if is_true(attributes.get("standby")) or attributes.get("shutdown", "0") != "0":
        return Explanation(Cause.STANDBY)
    if food.option("target-role").lower() == "stopped":
        return Explanation(Cause.STOPPED)
    return None


def _latest_failure(cib: Cib, related: list[Resource], node: str) -> Explanation | None:
    attributes = cib.attributes(node)
    failures = []
    for resource in related:
        prefixes = (f"last-failure-{resource.id}#", f"last-failure-{resource.id}:")
        times = (int(value) for name, value in attributes.items() if name.startswith(prefixes) and value.isdecimal())
        limit_s = BANNING_FAILURE_S if has_failed(cib, resource, node) else RECOVERED_FAILURE_S
        for at_s in times:
            failures.append(Explanation(Cause.RESOURCE_FAILED, resource.id, at_s - FAILURE_LAG_S, at_s + limit_s))
    return max(failures, key=lambda failure: failure.until_s, default=None)


def _bans_from_running(constraint: Element, food: Resource, node: str) -> bool:
    """Return whether an operator's ban keeps food off this node in every role."""
    if constraint.get("rsc") not in food.family:
        return False
    if any(element.get("role", "Started") != "Started" for element in constraint.iter()):
        return False
    return _moves_away(constraint, node)


def _moves_away(constraint: Element, node: str) -> bool:
    """Return whether the constraint is from an operator's move to another node, or ban from this one."""
    name = constraint.get("id", "")
    if name.startswith("cli-ban-"):
        return name.endswith(f"-on-{node}")
    return name.startswith("cli-prefer-") and constraint.get("node", node) != node
