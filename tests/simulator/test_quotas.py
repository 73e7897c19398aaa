"""Runs with a quota detect a missing quota rule."""

import pytest
from support.marks import only_long

from food.core.requests.admission import Admission
from food.core.state.growth import size
from simulator.quotas import REFUSED_IS_NOT_DONE, WITHIN_QUOTA, has_quota
from simulator.simulation import run

SEEDS_MAX = 2_000


def writes_in_flight_not_counted(self):
    self._size_bound = size(self._local.state)


@only_long
@pytest.mark.parametrize(
    ("method", "defect", "rule", "known_seeds"),
    [
        ("_recompute_size_bound", writes_in_flight_not_counted, WITHIN_QUOTA, [307]),
        ("_is_retry", lambda self, command: False, REFUSED_IS_NOT_DONE, []),
    ],
)
def test_missing_quota_rule_is_detected(monkeypatch, method, defect, rule, known_seeds):
    """The known seeds only shorten the search."""
    monkeypatch.setattr(Admission, method, defect)
    assert any(str(rule) in (run(seed).broken or "") for seed in (*known_seeds, *range(SEEDS_MAX)) if has_quota(seed))
