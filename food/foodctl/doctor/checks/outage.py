"""Findings for an outage: Pacemaker has no quorum, or food should serve and does not.

Invariant: a clone that has run before, is not disabled and does not serve always has a finding of the level `danger`.
"""

from __future__ import annotations

from collections.abc import Iterator

from food.foodctl.doctor.finding import DANGER, WARNING, Finding
from food.foodctl.facts import causes
from food.foodctl.facts.model import Facts, FoodResource


def examine(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    level = DANGER if causes.should_serve(facts, food) else WARNING
    has_own_finding = causes.disabled(facts, food.resource) or causes.keys_differ(facts, food.resource)
    if no_quorum := causes.no_quorum(facts):
        yield Finding(level, "no-quorum", no_quorum.text, "To see the votes", "corosync-quorumtool -s")
    elif causes.is_down(facts, food) and not has_own_finding:
        text = "; ".join([food.outage_reason, *(cause.text for cause in causes.of_outage(facts, food))])
        text = f"{food.resource.id} does not serve: {text}"
        yield Finding(level, "outage", text, "To see what Pacemaker is doing", "crm_mon -A1f")
