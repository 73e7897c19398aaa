"""Runs `foodctl doctor` on a lab node and parses its output.

One run takes over a second of processor time, so wait for Pacemaker first instead of polling the doctor.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from cluster.operations import Cluster

from food.pacemaker.checks.finding import DANGER, Finding

DOCTOR_S = 120.0
HEALTH_CONDITION = "trouble"  # the name of a finding that repeats a condition from food-state
UNSET = "no-failover-s"  # the finding of every cluster that pcs or the recipes have set up


class Report(NamedTuple):
    findings: list[Finding]  # except `unset`
    pause: dict[str, Any]
    unset: list[Finding]  # one for each resource that lacks the parameter failover_s

    def pause_terms(self) -> dict[str, dict[str, float]]:
        """Return the terms of the estimates for the loss of the "primary" and of a "backup"."""
        by_role = {}
        for one in self.pause["estimates"]:
            terms = {term["name"]: term["seconds"] for term in one["terms"]}
            # A tie may be rounded either way, because `sum` has other rounding errors in the nodes' Python.
            assert one["seconds"] in {round(sum(terms.values()) + error, 1) for error in (-1e-9, 1e-9)}, one
            by_role["primary" if one["primary"] else "backup"] = terms
        return by_role


def report(cluster: Cluster, *options: str, node: str = "n1") -> Report:
    done = cluster.foodctl("doctor", "--output=json", *options, node=node, timeout_s=DOCTOR_S)
    assert done.out, done.err
    document = done.json()
    found = [Finding(**fields) for fields in document["findings"]]
    for finding in found:
        print(f"{node}: {finding.line()}")
    safe = all(finding.level != DANGER for finding in found)
    assert (done.code, document["safe"]) == (0 if safe else 1, safe)
    unset = [one for one in found if one.name == UNSET]
    return Report([one for one in found if one not in unset], document["pause"], unset)


def _wait(cluster: Cluster, is_expected: Callable[[list[Finding]], bool], what: str, node: str) -> Report:
    reports: list[Report] = []

    def poll() -> bool:
        reports.append(report(cluster, "--timeout=3", node=node))
        return is_expected(reports[-1].findings)

    cluster.wait(poll, f"{what} from the doctor on {node}")
    return reports[-1]


def wait_finding(cluster: Cluster, name: str, node: str = "n1") -> Finding:
    """Wait until the doctor has a finding of this name, possibly among others, and return it."""
    found = _wait(cluster, lambda findings: any(one.name == name for one in findings), name, node).findings
    return next(one for one in found if one.name == name)


def wait_only_finding(cluster: Cluster, expected: str, node: str = "n1", consequences: Sequence[str] = ()) -> Finding:
    """Wait until `expected`, a level and a name, is the doctor's only finding beside `consequences`, and return it.

    Health conditions are ignored, because they may follow from the same fault.
    """

    def own(findings: list[Finding]) -> list[Finding]:
        return [one for one in findings if one.name != HEALTH_CONDITION]

    def is_alone(findings: list[Finding]) -> bool:
        return sorted(f"{one.level} {one.name}" for one in own(findings)) == sorted([expected, *consequences])

    found = _wait(cluster, is_alone, expected, node).findings
    return next(one for one in found if f"{one.level} {one.name}" == expected)


def wait_silent(cluster: Cluster, node: str = "n1") -> Report:
    return _wait(cluster, lambda findings: not findings, "no finding", node)


def assert_silent(cluster: Cluster, node: str = "n1", except_for: Sequence[str] = ()) -> Report:
    """Assert that the doctor finds only an unset failover_s and `except_for`, once health conditions have cleared."""

    def has_cleared(findings: list[Finding]) -> bool:  # a condition that blocks a failover has only the latter finding
        return all(one.name not in (HEALTH_CONDITION, "no-failover") for one in findings)

    found = _wait(cluster, has_cleared, "no condition", node)
    assert [one.name for one in found.findings] == [*except_for], found.findings
    return found
