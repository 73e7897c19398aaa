"""Random runs in which stores lose saves. tests/unit/core/roles/test_lost_saves.py has the scripted cases."""

import pytest
from support.long import SEED
from support.marks import only_long

from simulator.lost_saves import run


@pytest.mark.parametrize("seed", [0, 2, *(pytest.param(SEED + n, marks=only_long) for n in range(4, 44))])
def test_random_runs_lose_no_write_and_recover(seed):
    assert run(seed).broken is None
