"""Random runs in which bits flip, or a pair loses a disk, lose no acknowledged write. scrubber.py has the oracle."""

from unittest.mock import patch

import pytest
from support.long import SEED, size
from support.marks import only_long, plain_cases

from simulator import invariants, rules
from simulator.defects import DEFECTS
from simulator.profiles import FLIPS, LOSS
from simulator.seed_runs import missing_faults, run_checked
from simulator.simulation import run_without_history

KINDS = {
    FLIPS: {
        *("value flipped in memory", "hash flipped in memory", "bit flipped on disk", "metadata flipped in memory"),
        *(f"{part} flipped in memory" for part in ("key", "key of a lease", "old key", "old row")),
        *("memory damage healed in place", "reloaded", "disk repaired", "disk repaired from damaged memory"),
        *("both copies damaged", "stopped with both copies damaged"),
    },
    LOSS: {"disk lost", "disk damaged", "continued alone", "operator asked to survive"},
}
NAMES = [profile.name for profile in KINDS]


@plain_cases(1)
@pytest.mark.parametrize("profile", KINDS, ids=NAMES)
def test_damage_violates_no_rule(profile):
    for seed in range(SEED + 49, SEED + 49 + size(2, 100, 200)):  # applications run from seed 50 on
        run_checked(seed, profile)


@only_long
@pytest.mark.parametrize("profile", KINDS, ids=NAMES)
def test_every_kind_of_damage_and_repair_occurs(profile):
    assert not missing_faults(KINDS[profile], range(100), profile)


@only_long
def test_the_loss_of_a_disk_exposes_a_write_that_only_it_had():
    """The rules that notice the missing copy before the disk is lost are disabled here."""
    must = invariants.must

    def only_losses(holds, rule, index=None):
        must(holds or rule is not rules.LEADER_COMPLETE, rule, index)

    with DEFECTS["pair_commits_on_one_disk"](), patch.object(invariants, "must", only_losses):
        outcomes = (run_without_history(seed, LOSS) for seed in range(50))
        assert any("leader completeness" in str(run.broken) and "disk lost" in run.faults for run in outcomes)
