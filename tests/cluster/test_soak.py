"""Random faults, sometimes several at once, until there have been enough failovers.

FOOD_SEED=N repeats the faults of a run, FOOD_FAILOVERS=N sets their number. tests/cluster/soak has more options.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from cluster.nemesis.soak import Soak, text
from cluster.operations import new_cluster
from support.long import SEED
from support.marks import only_release

pytestmark = pytest.mark.cluster

FAILOVERS = int(os.environ.get("FOOD_FAILOVERS") or 50)


@only_release
@pytest.mark.timeout(max(900, 45 * FAILOVERS))
def test_whatever_happens_nothing_is_lost(tmp_path: Path) -> None:
    with new_cluster("soak", 3, tmp_path) as cluster:
        cluster.create(options=["notify=true"])  # so that the agent is also killed while it is notified
        soak = Soak(cluster, SEED)
        try:
            print(text(soak.run(FAILOVERS)))
        finally:  # also if somebody interrupts the run
            if not soak.report.clean:
                soak.save_artifacts(tmp_path)
    assert soak.report.clean, f"history and logs: {tmp_path}"
