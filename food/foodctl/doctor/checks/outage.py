"""Findings about the present state: an outage, and the conditions and failover blockers that the daemons report.

Invariant: a clone that has run before, is not disabled and does not serve always has a finding of the level `danger`.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from food.conditions.catalog import Code
from food.conditions.entry import Severity, Trait
from food.conditions.problems import Overview, Problem, Report, combine
from food.foodctl.doctor.checks import installation
from food.foodctl.facts import causes
from food.foodctl.health.reports import describe_problem
from food.pacemaker.checks.finding import DANGER, WARNING, Finding
from food.pacemaker.facts.model import Facts, FoodResource
from food.shared.health import blocker_reports, silence_report

MARKDOWN_LINK = re.compile(r"\[([^]]+)\]\(([^)]+)\)")
FOUND_ON_NODES = (Code.NODE_STANDBY, Code.NOT_INSTALLED, Code.INSTANCE_FAILED)  # management.py has findings for these


def examine(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    level = DANGER if causes.should_serve(facts, food) else WARNING
    if no_quorum := causes.no_quorum(facts):
        yield Finding(level, "no-quorum", no_quorum.text, "To see the votes", "corosync-quorumtool -s")
    elif _has_outage_finding(facts, food):
        overview = (food.outage or Overview(food.outage_reason)).with_causes(causes.of_outage(facts, food))
        problems = (problem for problem in combine(overview.reports) if not _has_own_finding(problem))
        text = f"{food.resource.id} does not serve: " + "; ".join([overview.headline, *map(describe_problem, problems)])
        yield Finding(level, "outage", text, "To see what Pacemaker is doing", "crm_mon -A1f")


def _has_outage_finding(facts: Facts, food: FoodResource) -> bool:
    is_explained = causes.no_quorum(facts) or causes.disabled(facts, food.resource)
    return causes.is_down(facts, food) and not is_explained and not causes.keys_differ(facts, food.resource)


def _has_own_finding(problem: Problem) -> bool:
    if problem.cause.code is Code.FOLLOWER_DOWN:
        return problem.blocks_failover  # it is then found as follower-stranded
    # A blocker's trait does not count: its cause, such as a device that does not know a node, may have no finding.
    conditions = [problem.cause, *(report.condition for report in problem.reports if not report.lost)]
    return any(condition.code.has(Trait.HAS_FINDING) for condition in conditions)


def examine_conditions(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    """Yield one finding for each problem that the daemons report, unless another finding names its cause."""
    is_in_outage = food.outage and _has_outage_finding(facts, food) and causes.should_serve(facts, food)
    # If the simulation has found that no failover works, the reason has a finding.
    has_failed_forecast = bool(facts.forecast and facts.forecast.outages[food.resource.id])
    for problem in combine(_reports(facts, food)):
        blockers = [report.condition for report in problem.reports if report.lost]
        is_reported = any((report.node, report.condition) in food.conditions for report in problem.reports)
        if problem.cause.code is Code.SECRET_CHANGED:  # its remedy is a command that only the doctor knows
            yield _trouble(food, problem, *installation.read_secret_again(facts, food.resource))
        elif is_in_outage:
            continue
        elif not has_failed_forecast and any(not blocker.code.has(Trait.HAS_FINDING) for blocker in blockers):
            yield Finding(DANGER, "no-failover", _text(food, problem), *_further_reading(food, problem))
        elif is_reported and not _has_own_finding(problem) and problem.cause.code not in FOUND_ON_NODES:
            yield _trouble(food, problem, *_further_reading(food, problem))


def _reports(facts: Facts, food: FoodResource) -> list[Report]:
    """Return the nodes' conditions, the silent members with Pacemaker's reasons, and the failover blockers."""
    reports = [Report(node, condition) for node, condition in food.conditions]
    if food.primary:
        conditions = [condition for _, condition in food.conditions]
        reports += (silence_report(node, conditions) for node in food.silent if node in facts.nodes)
        reports += (Report("", cause) for cause in causes.of_silent_members(facts, food))
    return reports + blocker_reports(food.failover_blockers, food.members)


def _trouble(food: FoodResource, problem: Problem, remedy: str, command: str) -> Finding:
    is_critical = any(report.condition.severity is Severity.CRITICAL for report in problem.reports)
    return Finding(DANGER if is_critical else WARNING, "trouble", _text(food, problem), remedy, command)


def _text(food: FoodResource, problem: Problem) -> str:
    return f"{food.resource.id} reports: {describe_problem(problem).rstrip('.')}"


def _further_reading(food: FoodResource, problem: Problem) -> tuple[str, str]:
    """Return a finding's remedy and command: the manual's explanation, or only its link if the problem has a remedy."""
    doc = problem.cause.code.value.doc
    if problem.remedy:
        doc = " ".join(f"See {link[0]}." for link in MARKDOWN_LINK.finditer(doc))
    explanation = MARKDOWN_LINK.sub(r"\1 (handbook/\2)", doc)
    return f"{explanation} To see all nodes".lstrip(), shlex.join(["foodctl", "--id", food.resource.id, "status"])
