"""Checkpoints of long leases under random faults."""

from collections import Counter

import pytest
from search.client_defects import CLIENT_DEFECTS
from support.long import SEED, size
from support.marks import only_long

from simulator.long_leases import CLEARED_FIRST, COVERS_THE_TTL, LongLeases


def test_no_checkpoint_ends_a_lease_early():
    seen, seeds = Counter(), range(SEED, SEED + size(1, 40, 80))
    for seed in seeds:
        outcome = LongLeases(seed).run()
        assert outcome.broken is None, (seed, outcome.broken)
        seen.update(outcome.faults)
    assert seen["checkpoint"]
    assert len(seeds) == 1 or (seen["checkpoint cleared"] and seen["checkpoint inherited"]), seen


@only_long
@pytest.mark.parametrize(
    ("defect", "rule"),
    [
        ("checkpoint_is_too_short", COVERS_THE_TTL),
        ("checkpoint_is_cleared_once_appended", CLEARED_FIRST),
    ],
)
def test_the_rules_expose_a_defect(defect, rule):
    with CLIENT_DEFECTS[defect]():
        broken = next(filter(None, (LongLeases(seed).run().broken for seed in range(1, 60))), "")
    assert rule.sentence in broken
