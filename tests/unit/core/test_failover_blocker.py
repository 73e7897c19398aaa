"""Tests for the failover blocker that a node reports to its peers."""

from __future__ import annotations

from simulator.scripted import bootstrapped

from food.conditions.catalog import Code


def test_backup_reports_its_blocker_and_primary_ignores_its_full_disk() -> None:
    sim = bootstrapped(3)
    for node in sim.nodes:
        node.running.environment = node.running.environment._replace(no_space="no space: 3 MiB are left")
    third = sim.node("n3").running
    third.environment = third.environment._replace(adopted=False)
    assert [node.running.failover_blocker(node.now) for node in sim.nodes] == [
        None,
        Code.BLOCKED_NO_SPACE(node="n2"),
        Code.BLOCKED_NOT_ADOPTED(node="n3"),
    ]
