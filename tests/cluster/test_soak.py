"""Random faults, sometimes several at once, until there have been four failovers; with --long fifty.

tests/cluster/soak is the long form. FOOD_SEED=N repeats the faults of a run, FOOD_FAILOVERS=N sets their number.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster.nemesis.soak import Soak, text
from cluster.operations import Cluster
from lab import Lab
from support.long import LONG

pytestmark = pytest.mark.cluster

FAILOVERS = int(os.environ.get("FOOD_FAILOVERS") or (50 if LONG else 4))


@pytest.fixture
def cluster_of_its_own(tmp_path: Path) -> Iterator[Cluster]:
    """So that this test, which takes minutes, can run beside the others."""
    with Lab("soak-tests", 3, install=True) as lab:
        found = Cluster(lab)
        found.directory = tmp_path
        found.create(options=["notify=true"])  # so that the agent is also killed while it is notified
        yield found


@pytest.mark.timeout(max(900, 45 * FAILOVERS))
def test_whatever_happens_nothing_is_lost(cluster_of_its_own: Cluster, figures: Any) -> None:
    seed = int(os.environ.get("FOOD_SEED") or random.randrange(1 << 32))
    print(f"FOOD_SEED={seed}")
    soak = Soak(cluster_of_its_own, seed)
    try:
        report = soak.run(FAILOVERS)
    except BaseException:  # also if somebody interrupts the run
        soak.keep(cluster_of_its_own.directory)
        raise
    print(text(report))
    if not report.clean:
        soak.keep(cluster_of_its_own.directory)
    figures(f"soak, seed {seed}: failovers", report.failovers, "")
    figures("soak: took", round(report.took_s), "s", "180")
    assert report.clean, f"history and logs: {cluster_of_its_own.directory}"
