"""Run all of the doctor's checks on the gathered facts."""

from __future__ import annotations

from food.foodctl.doctor import (
    consensus,
    failover,
    failover_time,
    fencing,
    health_conditions,
    installation,
    management,
    outage,
    placement,
    quorum,
)
from food.foodctl.doctor.facts import Facts
from food.foodctl.doctor.finding import LEVELS, Finding
from food.foodctl.doctor.locations import is_pair


def run_checks(facts: Facts) -> list[Finding]:
    """Return all findings about the cluster, most severe first and without duplicates."""
    pair = any(is_pair(facts, food) for food in facts.foods) if facts.foods else len(facts.nodes) == 2
    general = [*management.examine_cluster(facts), *fencing.examine(facts, pair), *quorum.examine(facts)]
    found = [*general, *consensus.examine(facts), *facts.host_findings]
    for food in facts.foods:
        own = [*management.examine(facts, food), *placement.examine(facts, food)]
        found = [*outage.examine(facts, food), *found]
        found += [*own, *failover.examine(facts, food, general + own), *installation.examine(facts, food)]
        found += [*health_conditions.examine(facts, food), *failover_time.examine(facts, food)]
    return sorted(dict.fromkeys(found), key=lambda finding: LEVELS.index(finding.level))
