"""foodctl on a real cluster: on the node whose food is down, for monitoring systems, and for bug reports."""

from __future__ import annotations

import json

import pytest
from cluster.operations import CLONE, PACEMAKER_LOG, RESOURCE, Cluster
from lab import initial_files
from support.marks import only_long

pytestmark = pytest.mark.cluster


def test_status_works_on_a_node_whose_food_is_down(settled: Cluster) -> None:
    node = settled.backups()[0]
    settled.operator("crm_standby", "-N", node, "-v", "on")
    try:
        settled.wait(lambda: not settled.lab.pids_of(node, f"--id {RESOURCE}"), f"food is down on {node}")
        shown = settled.operator("foodctl", "status", node=node)
        assert f"{settled.primary()} is primary" in shown
        done = settled.lab.run(node, ["foodctl", "check"], check=False)
        assert done.returncode == 1 and f"2 of 3 in sync; {node}: no answer" in done.stdout, done
        assert f"{node} is in standby: pcs node unstandby {node}" in done.stdout
    finally:
        settled.operator("crm_standby", "-N", node, "-D")
    settled.settle()
    settled.wait(lambda: settled.lab.run(node, ["foodctl", "check"], check=False).stdout.startswith("FOOD OK - "), "OK")


@only_long
def test_history_shows_a_move_and_a_failure(settled: Cluster) -> None:
    first = settled.primary()
    settled.operator("pcs", "resource", "move", CLONE, "--promoted")
    second = settled.wait_primary_not(first)
    settled.settle()
    settled.operator("kill", "-KILL", str(settled.daemon(second)), node=second)
    third = settled.wait_primary_not(second)
    settled.settle()
    shown = json.loads(settled.operator("foodctl", "--output", "json", "history"))[-2:]
    assert [(one["node"], one["former"], one["why"]) for one in shown] == [
        (second, first, "demoted"),
        (third, second, "no answer"),
    ]
    assert all(one["unserved_ms"] > 0 for one in shown)


def test_a_bug_report_has_the_logs_and_no_secret(settled: Cluster) -> None:
    """The password stands for that of a fence device: Pacemaker logs changes of its configuration."""
    node, password = settled.primary(), "do-not-tell-this-food-password"
    settled.operator("foodctl", "put", "a-secret-key", password)
    settled.operator(
        "crm_resource",
        "--resource",
        initial_files.FENCE_DEVICE,
        "--set-parameter",
        "passwd",
        "--parameter-value",
        password,
    )
    try:
        report = json.loads(settled.lab.run(node, ["foodctl", "--output", "json", "collect"], timeout_s=120).stdout)
        text = settled.lab.run(node, ["foodctl", "collect"], timeout_s=120).stdout
    finally:
        settled.operator("crm_resource", "--resource", initial_files.FENCE_DEVICE, "--delete-parameter", "passwd")
    assert password in settled.lab.path(node, PACEMAKER_LOG).read_text(errors="replace"), "Pacemaker does not log it"
    for title, part in report.items():
        print(f"{title}: {len(part)} characters")
    assert "is primary" in report["foodctl status"] and RESOURCE in report["crm_mon -A1f"]
    assert "ocf" in report["cibadmin --query --xpath //clone[primitive/@provider='food']"]
    assert report["foodctl doctor"] == "no findings"
    assert "role: " in text and "pacemaker" in text
    assert password not in text and "a-secret-key" not in text
    key_file = settled.lab.run(node, ["foodctl", "client-key"]).stdout
    secrets = [line.split()[1] for line in key_file.splitlines() if line.startswith("client-secret")]
    assert len(secrets) == 2 and not any(secret in text for secret in secrets)
