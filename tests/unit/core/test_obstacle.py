"""What a node tells the others about why it could not take over."""

from __future__ import annotations

from simulator.stage import founded


def test_a_backup_names_what_keeps_it_from_leading_and_a_primary_ignores_its_full_disk() -> None:
    stage = founded(3)
    for node in stage.nodes:
        node.running.environment = node.running.environment._replace(no_space="no space: 3 MiB are left")
    third = stage.node("n3").running
    third.environment = third.environment._replace(ineligible_reason="not adopted by Pacemaker")
    assert [node.running.obstacle(node.now) for node in stage.nodes] == [
        "",
        "n2 has no space, and would take only deletes: make room there",
        "n3 is not adopted by Pacemaker",
    ]
