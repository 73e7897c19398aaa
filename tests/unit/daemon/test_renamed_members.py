"""Tests for messages about renamed nodes: they use Corosync's names, and suggest only commands that can work."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from simulator import invariants
from simulator.scripted import ScriptedSimulation, bootstrapped, paired
from support.long import size
from support.marks import only_long, plain_cases

from food.conditions.catalog import Code
from food.daemon.health.food_state import core_conditions

SETTLE_MS = size(4_000, 10_000, 10_000)


def rename(sim: ScriptedSimulation, *names: str) -> None:
    """Stop all nodes, and change these names to upper case."""
    for name in sim.names:
        if sim.node(name).replica:
            sim.node(name).crash()
    for name in names:
        node = sim.node(name)
        node.name = sim.names[sim.names.index(name)] = name.upper()
        node.disk.member = node.disk.member._replace(node=node.name)
    carry = sim.carry
    sim.carry = lambda source, target, *more, **how: target not in names and carry(source, target, *more, **how)
    sim.drop()


def serve(sim: ScriptedSimulation, primary: str, *others: str) -> None:
    for name in (primary, *others):
        sim.start(name)
    sim.run(SETTLE_MS, primary, *others)
    sim.promote(primary, primary, *others)
    sim.run(SETTLE_MS, primary, *others)


def rename_texts(sim: ScriptedSimulation, name: str) -> list[str]:
    return [
        one.text
        for one in core_conditions(sim.node(name).replica, sim.node(name).health, sim.now)
        if one.code is Code.MEMBER_RENAMED
    ]


def test_only_member_is_not_told_to_move_its_role() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    rename(sim, "n1", "n2")
    serve(sim, "N1", "N2")
    assert rename_texts(sim, "N1") == [Code.MEMBER_RENAMED(node="N1", former="n1", with_remedy=False).text]


@only_long
@pytest.mark.parametrize("running", [("N2", "n3"), ("N2",)])
def test_remedy_for_a_rename_waits_until_all_members_answer(running: tuple[str, ...]) -> None:
    sim = bootstrapped(3)
    rename(sim, "n1", "n2")
    serve(sim, "N1", *running)
    assert ["foodctl member remove" in text for text in rename_texts(sim, "N1")] == [len(running) == 2] * 2


@pytest.mark.parametrize("renamed", [("n1",), ("n2",), ("n1", "n2")])
def test_only_member_asks_pacemaker_about_its_silent_peer(renamed: tuple[str, ...]) -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    rename(sim, *renamed)
    own, peer = sim.names
    sim.start(own)
    sim.run(500, own)
    replica = sim.node(own).running
    checks = replica.peer_checks
    assert replica.survivor.leadership_blocker(sim.now) == Code.PEER_MAY_BE_NEWER(node=peer)
    checks.expedite(sim.now)
    assert checks.start_due_check(sim.now) == peer


@plain_cases(1)
@pytest.mark.parametrize("renamed", [("n1",), ("n2",), ("n1", "n2")])
def test_a_rename_does_not_hide_a_split_brain(renamed: tuple[str, ...]) -> None:
    with (
        patch.object(invariants, "must", lambda *_: None),
        patch.object(invariants.Invariants, "_check_continues_alone", lambda *_: None),
    ):
        sim = paired()
        for name, other in (("n1", "n2"), ("n2", "n1")):  # both get a false fencing report
            sim.run(1_000, name)
            sim.show_terminated(name, other)
            sim.run(100, name)
            sim.promote(name, name)
            sim.propose(name, name.encode())
            sim.run(100, name)
            assert sim.write_status(name.encode()) == 0
        rename(sim, *renamed)
        for name in sim.names:
            sim.start(name)
        sim.run(SETTLE_MS)
        for name in sim.names:
            sim.promote(name)
            sim.run(SETTLE_MS)
        for name in sim.names:
            replica = sim.node(name).running
            assert name.lower().encode() in sim.values(name)
            assert replica.pair.split_brain() and replica.desired_score.score is None
