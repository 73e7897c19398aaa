"""Everyday commands at random moments. FOOD_SEED=N repeats a run; tests/cluster/impatient has more options."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster.impatience import plan
from cluster.impatience.rounds import operator
from support.long import SEED, size
from support.marks import only_long, only_release


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("nodes", "rounds"), [pytest.param(2, size(0, 4, 40), marks=only_long), pytest.param(3, 20, marks=only_release)]
)
def test_an_impatient_operator_makes_nothing_worse(tmp_path: Path, nodes: int, rounds: int) -> None:
    with operator(f"impatient-{nodes}", nodes, tmp_path) as impatient:
        outcomes = impatient.run(SEED, range(rounds))
    violated = [outcome for outcome in outcomes if outcome.violated and not outcome.pacemakers_own]
    assert not violated, f"timelines: {tmp_path}"


def test_a_round_is_known_from_seed_and_number_and_every_kind_occurs() -> None:
    rounds = [plan.plan(7, number) for number in range(200)]
    assert rounds[40] == plan.plan(7, 40) != plan.plan(8, 40)
    words = "cleanup", "refresh", "restart", "disable", "standby", "maintenance", "unmanage", "move", "ban", "delete"
    for word in (*words, plan.HARD, plan.SOFT, plan.SHUT_DOWN, plan.LOOK):
        assert any(one.has(word) for one in rounds), word
    assert {one.lost for one in rounds} == {"", "primary", "backup"}
    assert {one.fault and one.fault.part for one in rounds} == {None, "daemon", "guardian"}
