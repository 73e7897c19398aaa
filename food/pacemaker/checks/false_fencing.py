"""What it costs a two-node cluster if a node counts as fenced while it still runs."""

from __future__ import annotations

from food.pacemaker.checks.finding import DANGER, LOSS, WARNING
from food.pacemaker.facts.locations import has_witnesses, is_pair
from food.pacemaker.facts.model import Facts
from food.pacemaker.parameters import parameters_of

PROTECTED = "although the witness protects food's writes"


def has_fenced_leases(facts: Facts) -> bool:
    """Return whether a pair ends leases on a fencing report, which no witness protects."""
    return any(is_pair(facts, food) and parameters_of(food.resource).get("fenced_leases") for food in facts.foods)


def harm(facts: Facts) -> tuple[str, str]:
    """Return the level of a finding about such fencing, and the end of its text."""
    if not has_witnesses(facts):
        return DANGER, LOSS
    if has_fenced_leases(facts):
        return DANGER, f"so with fenced_leases a lock can have two holders, {PROTECTED}"
    return WARNING, f"so other resources can run twice, {PROTECTED}"
