"""Everyday commands at random moments, and outages.

FOOD_SEED=N repeats a run; tests/cluster/impatient has more options.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

import pytest
from cluster.impatience.rounds import operator
from support.long import SEED, size
from support.marks import only_long, only_release

SHORT_RUN = 0, 1  # one round of everyday commands, and one lost quorum


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("nodes", "rounds"),
    [
        pytest.param(2, size(SHORT_RUN, SHORT_RUN, range(40)), marks=only_long, id="2"),
        pytest.param(3, range(20), marks=only_release, id="3"),
    ],
)
def test_an_impatient_operator_makes_nothing_worse(tmp_path: Path, nodes: int, rounds: Iterable[int]) -> None:
    with operator(f"impatient-{os.getpid()}", nodes, tmp_path) as impatient:
        outcomes = impatient.run(SEED, rounds)
    violated = [outcome for outcome in outcomes if outcome.violated and not outcome.controller_crashed]
    assert not violated, f"timelines: {tmp_path}"
