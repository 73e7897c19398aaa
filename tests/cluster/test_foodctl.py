"""foodctl on a real cluster: on the node whose food is down, for monitoring systems, and for bug reports."""

from __future__ import annotations

import json

import pytest
from cluster.monitoring import wait_check
from cluster.operations import FOOD_LOG, PACEMAKER_LOG, RESOURCE, Cluster
from lab import initial_files
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.health.evaluation import OK, WARNING

pytestmark = [pytest.mark.cluster, only_long]


def test_status_works_on_a_node_whose_food_is_down(settled: Cluster) -> None:
    node = settled.backups()[0]
    settled.standby(node)
    try:
        settled.wait(lambda: not settled.lab.pids_of(node, f"--id {RESOURCE}"), f"food is down on {node}")
        status = json.loads(settled.operator("foodctl", "status", "--output=json", node=node))
        assert status["primary"] == settled.primary()
        wait_check(settled, node, WARNING, "2 of 3 in sync", f"pcs node unstandby {node}", cause=Code.NODE_STANDBY)
    finally:
        settled.standby(node, on=False)
    settled.settle()
    wait_check(settled, node, OK)


def test_a_bug_report_has_the_logs_and_no_secret(settled: Cluster) -> None:
    """The password stands for that of a fence device: Pacemaker logs changes of its configuration."""
    node, password = settled.primary(), "do-not-tell-this-food-password"
    settled.operator("foodctl", "put", "a-secret-key", password)
    device = ("crm_resource", "--resource", initial_files.FENCE_DEVICE)
    settled.operator(*device, "--set-parameter=passwd", "--parameter-value", password)
    try:
        wait_check(settled, node, OK)  # the doctor would repeat a condition that an earlier test has left
        report = json.loads(settled.lab.run(node, ["foodctl", "--output", "json", "collect"]).stdout)
    finally:
        settled.operator(*device, "--delete-parameter=passwd")
    text = "\n".join(report.values())
    assert password in settled.lab.path(node, PACEMAKER_LOG).read_text(errors="replace"), "Pacemaker does not log it"
    assert node in report["foodctl status"] and RESOURCE in report["crm_mon -A1f"]
    assert "ocf" in report["cibadmin --query --xpath //clone[primitive/@provider='food']"]
    assert [line.partition(":")[0] for line in report["foodctl doctor"].splitlines()] == ["WARNING no-failover-s"]
    assert "role: " in report[FOOD_LOG] and "pacemaker" in report[PACEMAKER_LOG]
    assert password not in text and "a-secret-key" not in text
    key_file = settled.lab.run(node, ["foodctl", "client-key"]).stdout
    secrets = [line.split()[1] for line in key_file.splitlines() if line.startswith("client-secret")]
    assert len(secrets) == 2 and not any(secret in text for secret in secrets)
