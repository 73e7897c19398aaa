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
from support.setups import PAIR, TAKEOVER_PAIR, TAKEOVER_THREE, Setup

SHORT_RUN = 0, 1  # one round of everyday commands, and one lost quorum
WITH_POWER_LOSS = 4, 1  # likewise; with seed 0, the commands of round 4 are followed by the loss of a node
EVERY_OUTAGE = range(8)


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("setup", "rounds"),
    [
        pytest.param(
            TAKEOVER_PAIR,
            size(WITH_POWER_LOSS, WITH_POWER_LOSS, EVERY_OUTAGE),
            marks=only_long,
            id=TAKEOVER_PAIR.name,
        ),
        pytest.param(TAKEOVER_THREE, EVERY_OUTAGE, marks=only_release, id=TAKEOVER_THREE.name),
        pytest.param(PAIR, size(SHORT_RUN, SHORT_RUN, EVERY_OUTAGE), marks=only_long, id=PAIR.name),
    ],
)
def test_an_impatient_operator_makes_nothing_worse(tmp_path: Path, setup: Setup, rounds: Iterable[int]) -> None:
    with operator(f"impatient-{os.getpid()}", setup, tmp_path) as impatient:
        outcomes = impatient.run(SEED, rounds)
    violated = [outcome for outcome in outcomes if outcome.violated and not outcome.controller_crashed]
    assert not violated, f"timelines: {tmp_path}"
