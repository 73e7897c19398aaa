"""Tests for messages about renamed nodes: they use Corosync's names, and suggest only commands that can work."""

from __future__ import annotations

import pytest
from simulator.scripted import ScriptedSimulation, bootstrapped, paired

from food.conditions.catalog import Code
from food.daemon.food_state import core_conditions

SETTLE_MS = 10_000


def rename(stage: ScriptedSimulation, *names: str) -> None:
    """Stop all nodes, and change these names to upper case."""
    for name in stage.names:
        if stage.node(name).replica:
            stage.node(name).crash()
    for name in names:
        node = stage.node(name)
        node.name = stage.names[stage.names.index(name)] = name.upper()
        node.disk.member = node.disk.member._replace(node=node.name)
    carry = stage.carry
    stage.carry = lambda source, target, *more, **how: target not in names and carry(source, target, *more, **how)
    stage.drop()


def serve(stage: ScriptedSimulation, primary: str, *others: str) -> None:
    for name in (primary, *others):
        stage.start(name)
    stage.run(SETTLE_MS, primary, *others)
    stage.promote(primary, primary, *others)
    stage.run(SETTLE_MS, primary, *others)


def rename_texts(stage: ScriptedSimulation, name: str) -> list[str]:
    return [one.text for one in core_conditions(stage.node(name).running, stage.now) if one.code is Code.MEMBER_RENAMED]


def test_only_member_is_not_told_to_move_its_role() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    rename(stage, "n1", "n2")
    serve(stage, "N1", "N2")
    assert rename_texts(stage, "N1") == ["N1 is listed as n1"]


@pytest.mark.parametrize("running", [("N2", "n3"), ("N2",)])
def test_remedy_for_a_rename_waits_until_all_members_answer(running: tuple[str, ...]) -> None:
    stage = bootstrapped(3)
    rename(stage, "n1", "n2")
    serve(stage, "N1", *running)
    assert ["foodctl member remove" in text for text in rename_texts(stage, "N1")] == [len(running) == 2] * 2
