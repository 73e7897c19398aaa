"""Random runs in which saves stay in flight violate no rule. defect_seeds.py has the runs that expose the defects."""

from support.long import SEED, size
from support.marks import only_long

from simulator.profiles import SAVES
from simulator.seed_runs import missing_faults, run_checked


def test_serving_during_saves_violates_no_rule():
    for seed in range(SEED + 49, SEED + 49 + size(2, 100, 200)):  # applications run from seed 50 on
        run_checked(seed, SAVES)


@only_long
def test_crashes_both_keep_and_lose_saves_in_flight():
    assert not missing_faults({"crash keeps an open save", "crash loses an open save"}, range(50), SAVES)


@only_long
def test_gathering_ends_in_every_way():
    ends = {"the gathered writers return", "the gathered writers stay away", "crash while gathering"}
    assert not missing_faults(ends, range(50), SAVES)
