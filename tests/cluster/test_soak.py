"""Random faults, sometimes several at once, until there have been enough failovers.

FOOD_SEED=N repeats the faults of a run, FOOD_FAILOVERS=N sets their number. tests/cluster/soak has more options.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster.nemesis.soak import Soak, text
from cluster.operations import Cluster
from lab import Lab
from support.long import SEED
from support.marks import only_release

pytestmark = pytest.mark.cluster

FAILOVERS = int(os.environ.get("FOOD_FAILOVERS") or 50)


@pytest.fixture
def cluster_of_its_own(tmp_path: Path) -> Iterator[Cluster]:
    with Lab("soak-tests", 3, install=True) as lab:
        found = Cluster(lab)
        found.directory = tmp_path
        found.create(options=["notify=true"])  # so that the agent is also killed while it is notified
        yield found


@only_release
@pytest.mark.timeout(max(900, 45 * FAILOVERS))
def test_whatever_happens_nothing_is_lost(cluster_of_its_own: Cluster) -> None:
    soak = Soak(cluster_of_its_own, SEED)
    try:
        report = soak.run(FAILOVERS)
    except BaseException:  # also if somebody interrupts the run
        soak.save_artifacts(cluster_of_its_own.directory)
        raise
    print(text(report))
    if not report.clean:
        soak.save_artifacts(cluster_of_its_own.directory)
    assert report.clean, f"history and logs: {cluster_of_its_own.directory}"
