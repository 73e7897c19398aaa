"""Findings for an outage: Pacemaker has no quorum, or food should serve and does not.

Invariant: a clone that has run before, is not disabled and does not serve always has a finding of the level `danger`.
"""

from __future__ import annotations

from collections.abc import Iterator

from food.foodctl.doctor import causes, installation
from food.foodctl.doctor.facts import Facts, FoodResource
from food.foodctl.doctor.finding import DANGER, WARNING, Finding
from food.foodctl.pacemaker import instances


def examine(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    level = DANGER if _should_serve(facts, food) else WARNING
    if no_quorum := causes.no_quorum(facts):
        yield Finding(level, "no-quorum", no_quorum.text, "To see the votes", "corosync-quorumtool -s")
    elif _is_down(facts, food) and not _has_own_finding(facts, food):
        text = "; ".join([food.outage_reason, *(cause.text for cause in causes.of_outage(facts, food))])
        text = f"{food.resource.id} does not serve: {text}"
        yield Finding(level, "outage", text, "To see what Pacemaker is doing", "crm_mon -A1f")


def may_be_failing_over(facts: Facts, food: FoodResource) -> bool:
    """Return whether food does not serve now, but may do so in a moment without an operator."""
    is_stuck = instances.lacks_quorum(facts.cib) or _has_own_finding(facts, food)
    return _is_down(facts, food) and _should_serve(facts, food) and not is_stuck


def _is_down(facts: Facts, food: FoodResource) -> bool:
    """Return whether no primary serves requests.

    If this node cannot query the daemons, food counts as down only if Pacemaker shows no promoted instance.
    """
    return bool(food.outage_reason) and not (food.unreachable and causes.promoted_nodes(facts, food.resource))


def _should_serve(facts: Facts, food: FoodResource) -> bool:
    """Return whether food is expected to be serving: it has run before, and no operator has disabled it.

    It has run if any node is known to have held data. A reinstalled node no longer knows that, so it also counts if a
    node that does not answer has the permanent promotion score that food sets wherever it runs.
    """
    silent = (node for node in facts.nodes if node not in food.versions)
    has_run = food.had_data or any(f"master-{food.resource.id}" in facts.cib.permanent.get(node, {}) for node in silent)
    return has_run and not causes.disabled(facts, food.resource)


def _has_own_finding(facts: Facts, food: FoodResource) -> bool:
    """Return whether the resource is disabled or the nodes' encryption keys differ.

    Other checks of the doctor report these causes, so they need no general outage finding.
    """
    return bool(causes.disabled(facts, food.resource)) or installation.keys_differ(facts, food.resource)
