"""Runs `foodctl doctor` on a lab node and parses its output."""

from __future__ import annotations

import json

from cluster.operations import Cluster

from food.foodctl.doctor.finding import DANGER, Finding

DOCTOR_S = 120.0


def findings(cluster: Cluster, *options: str, node: str = "n1") -> list[Finding]:
    done = cluster.lab.run(node, ["foodctl", "doctor", "--output", "json", *options], check=False, timeout_s=DOCTOR_S)
    document = json.loads(done.stdout)
    found = [Finding(**fields) for fields in document["findings"]]
    safe = all(finding.level != DANGER for finding in found)
    assert (done.returncode, document["safe"]) == (0 if safe else 1, safe)
    return found


def pause_terms(cluster: Cluster) -> dict[str, dict[str, float]]:
    """Return the terms of the estimates for the loss of the "primary" and of a "backup"."""
    done = cluster.lab.run("n1", ["foodctl", "doctor", "--output", "json"], check=False, timeout_s=DOCTOR_S)
    by_role = {}
    for one in json.loads(done.stdout)["pause"]["estimates"]:
        terms = {term["name"]: term["seconds"] for term in one["terms"]}
        assert one["seconds"] == round(sum(terms.values()), 1), one
        by_role["primary" if one["primary"] else "backup"] = terms
    return by_role


def assert_silent(cluster: Cluster) -> None:
    """Assert that the doctor reports nothing on any running node.

    Wait for old health conditions to clear first, because food-state is updated with a delay.
    """
    for node in cluster.on():
        cluster.wait(
            lambda node=node: all(one.name != "trouble" for one in findings(cluster, node=node)),
            "health conditions to clear",
        )
        done = cluster.lab.run(node, ["foodctl", "doctor"], check=False, timeout_s=DOCTOR_S)
        assert (done.returncode, done.stdout + done.stderr) == (0, ""), f"{node}: {done.stdout}{done.stderr}"
