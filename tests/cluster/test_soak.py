"""Random faults, sometimes several at once, until there have been fifty failovers.

FOOD_SEED=N repeats the faults of a run, FOOD_FAILOVERS=N sets their number. tests/cluster/soak has more options.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster.nemesis.faults import Faults, named
from cluster.nemesis.soak import Soak, text
from cluster.operations import Cluster
from lab import Lab
from support.marks import only_long

pytestmark = pytest.mark.cluster

FAILOVERS = int(os.environ.get("FOOD_FAILOVERS") or 50)


@pytest.fixture
def cluster_of_its_own(tmp_path: Path) -> Iterator[Cluster]:
    """So that the soak, which takes minutes, can run beside the others."""
    with Lab("soak-tests", 3, install=True) as lab:
        found = Cluster(lab)
        found.directory = tmp_path
        found.create(options=["notify=true"])  # so that the agent is also killed while it is notified
        yield found


@only_long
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


def test_a_fault_ends_while_another_node_boots(cluster_of_its_own: Cluster) -> None:
    """n1 does not know yet that n2 is on standby. So `pcs node unstandby` would succeed there, and change nothing."""
    lab = cluster_of_its_own.lab
    lab.kill("n1")
    lab.wait_fenced("n1")
    standby = Faults(cluster_of_its_own).standby("n2", random.Random())
    next(standby)
    assert named(lab.crm_mon("n2"), standby="true") == ["n2"]
    lab.start("n1")
    lab.wait(lambda: lab.pids_of("n1", "^pacemakerd"), what="Pacemaker on n1")
    next(standby, None)
    lab.wait_online()
    assert "n2" in named(lab.crm_mon("n2"), standby="false")
