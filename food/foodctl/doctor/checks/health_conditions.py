"""Findings for the health conditions that the daemons themselves report in the food-state node attribute."""

from __future__ import annotations

import re
from collections.abc import Iterator

from food.conditions.catalog import Code
from food.conditions.entry import Severity
from food.foodctl.doctor.checks import installation
from food.foodctl.doctor.finding import DANGER, WARNING, Finding
from food.foodctl.facts.model import Facts, FoodResource

MARKDOWN_LINK = re.compile(r"\[([^]]+)\]\(([^)#]+)[^)]*\)")


def examine(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    name = food.resource.id
    for node, condition in food.conditions:
        if condition.code is Code.SECRET_CHANGED:
            remedy, command = installation.read_secret_again(facts, food.resource)
        else:
            explanation = MARKDOWN_LINK.sub(r"\1 (handbook/\2)", condition.code.value.doc)
            remedy, command = f"{explanation} To see all nodes", f"foodctl --id {name} status"
        text = f"{name} on {node} says: {condition.text.rstrip('.')}"
        level = DANGER if condition.severity is Severity.CRITICAL else WARNING
        yield Finding(level, "trouble", text, remedy, command)
