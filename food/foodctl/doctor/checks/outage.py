"""Findings about the present state: an outage, and the health conditions that the daemons report in food-state.

Invariant: a clone that has run before, is not disabled and does not serve always has a finding of the level `danger`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from food.conditions.catalog import Code
from food.conditions.entry import Severity, Trait
from food.foodctl.doctor.checks import installation
from food.foodctl.facts import causes
from food.pacemaker.checks.finding import DANGER, WARNING, Finding
from food.pacemaker.facts.model import Facts, FoodResource

MARKDOWN_LINK = re.compile(r"\[([^]]+)\]\(([^)#]+)[^)]*\)")


def examine(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    level = DANGER if causes.should_serve(facts, food) else WARNING
    has_own_finding = causes.disabled(facts, food.resource) or causes.keys_differ(facts, food.resource)
    if no_quorum := causes.no_quorum(facts):
        yield Finding(level, "no-quorum", no_quorum.text, "To see the votes", "corosync-quorumtool -s")
    elif causes.is_down(facts, food) and not has_own_finding:
        text = "; ".join([food.outage_reason, *(cause.text for cause in causes.of_outage(facts, food))])
        text = f"{food.resource.id} does not serve: {text}"
        yield Finding(level, "outage", text, "To see what Pacemaker is doing", "crm_mon -A1f")


def examine_conditions(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    name = food.resource.id
    for node, condition in food.conditions:
        if condition.code.has(Trait.HAS_FINDING):
            continue
        if condition.code is Code.SECRET_CHANGED:
            remedy, command = installation.read_secret_again(facts, food.resource)
        else:
            explanation = MARKDOWN_LINK.sub(r"\1 (handbook/\2)", condition.code.value.doc)
            remedy, command = f"{explanation} To see all nodes", f"foodctl --id {name} status"
        text = f"{name} on {node} says: {condition.text.rstrip('.')}"
        level = DANGER if condition.severity is Severity.CRITICAL else WARNING
        yield Finding(level, "trouble", text, remedy, command)
