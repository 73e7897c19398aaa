"""Where location constraints let a resource run.

A rule counts only if the configuration alone decides it. One that depends on the time of day, or on an attribute that
an agent sets (such as that of ocf:pacemaker:ping), is taken not to apply.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from typing import NamedTuple
from xml.etree.ElementTree import Element

from food.foodctl.doctor.cib import INFINITY, PROMOTED, Resource, is_false, score
from food.foodctl.doctor.facts import Facts, Food

LEFT_BY_A_MOVE = ("cli-prefer-", "cli-ban-")  # so begin the ids of the constraints that crm_resource makes


class Location(NamedTuple):
    """What a constraint says about one node."""

    id: str
    resource: str  # as the constraint names it
    node: str
    score: int
    promoted: bool  # it is about the promoted role only


def locations(facts: Facts, resource: Resource, node: str) -> Iterator[Location]:
    for constraint in facts.cib.constraints:
        if constraint.tag != "rsc_location" or not _names(facts, constraint, resource):
            continue
        if constraint.get("node", "").lower() == node.lower():
            parts = [constraint]
        else:
            parts = [rule for rule in map(facts.cib.resolved, constraint.iterfind("rule")) if _holds(facts, rule, node)]
        for part in parts:
            value = part.get("score") or _attributes(facts, node).get(part.get("score-attribute", ""))
            roles = [one.get("role") for one in (part, constraint, *constraint.iterfind("resource_set"))]
            promoted = any(role in PROMOTED for role in roles)
            yield Location(constraint.get("id", ""), constraint.get("rsc", ""), node, score(value), promoted)


def may_run(facts: Facts, resource: Resource, node: str, *, after_clear: bool = False) -> bool:
    """`after_clear`: once the constraints that moves have left are gone."""
    scores = [
        one.score
        for one in locations(facts, resource, node)
        if not one.promoted and not (after_clear and one.id.startswith(LEFT_BY_A_MOVE))
    ]
    if not scores:
        return not is_false(facts.cib.option("symmetric-cluster"))
    return -INFINITY not in scores and sum(scores) >= 0


def hosts(facts: Facts, resource: Resource) -> list[str]:
    """The nodes that are meant to run it."""
    return [node for node in facts.nodes if may_run(facts, resource, node, after_clear=True)]


def is_pair(facts: Facts, food: Food) -> bool:
    """Whether it has two members, or will have: then its writes are only as safe as the fencing."""
    if food.members:
        return len(food.members) == 2
    return min(len(hosts(facts, food.resource)), score(food.resource.option("clone-max")) or INFINITY) == 2


def _names(facts: Facts, constraint: Element, resource: Resource) -> bool:
    if pattern := constraint.get("rsc-pattern"):
        return matches(pattern.removeprefix("!"), resource.top) != pattern.startswith("!")
    ids = [constraint.get("rsc", ""), *(one.get("id", "") for one in constraint.iterfind("resource_set/resource_ref"))]
    return any(facts.cib.named(name).intersection(resource.family) for name in ids)


def matches(pattern: str, name: str) -> bool:
    """Pacemaker's patterns are POSIX's. Python lacks their named classes."""
    for posix, python in (
        ("digit", "0-9"),
        ("alpha", "a-zA-Z"),
        ("alnum", "a-zA-Z0-9"),
        ("lower", "a-z"),
        ("upper", "A-Z"),
    ):
        pattern = pattern.replace(f"[:{posix}:]", python)
    try:
        return re.search(pattern, name) is not None
    except re.error:
        return False


def _attributes(facts: Facts, node: str) -> dict[str, str]:
    kind = facts.cib.remote_nodes().get(node, "cluster")
    number = next((number for number, name in facts.cib.names.items() if name == node), node)
    return {**facts.cib.permanent.get(node, {}), "#uname": node, "#kind": kind, "#id": number}


def _holds(facts: Facts, rule: Element, node: str) -> bool:
    if rule.tag == "date_expression":
        return _is_now(rule, facts.now)
    if rule.tag == "expression":
        return _compares(facts, rule, node)
    parts = (_holds(facts, facts.cib.resolved(part), node) for part in rule)
    return rule.tag == "rule" and (any(parts) if rule.get("boolean-op") == "or" else all(parts))


def _compares(facts: Facts, expression: Element, node: str) -> bool:
    name, attributes = expression.get("attribute", ""), _attributes(facts, node)
    configured = name in attributes or any(name in others for others in facts.cib.permanent.values())
    changes = name.startswith("master-") or any(name in others for others in facts.cib.transient.values())
    if changes or not configured or expression.get("value-source", "literal") != "literal":
        return False
    equal = attributes.get(name, "").lower() == expression.get("value", "").lower()
    results = {"eq": equal, "ne": not equal, "defined": name in attributes, "not_defined": name not in attributes}
    return results.get(expression.get("operation", ""), False)


def _is_now(expression: Element, now: float) -> bool:
    """A move with a lifetime leaves such an expression, also when that time is over."""
    if len(expression):  # a duration, or hours that recur
        return False
    try:
        start, end = (_time(expression.get(name)) for name in ("start", "end"))
    except ValueError:
        return False
    return (start is None or start < now) and (end is None or now < end)


def _time(text: str | None) -> float | None:
    """Pacemaker writes 2030-01-31 12:00:00 +01:00."""
    return None if text is None else datetime.fromisoformat(re.sub(r" (?=[+Z-])", "", text)).timestamp()
