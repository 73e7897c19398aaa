"""The manual states the class of every case that the soak test, the search or the simulator excuses."""

from __future__ import annotations

import pytest
from cluster.nemesis.limits import Limit
from simulator.excuses import Excuse
from support.handbook import HANDBOOK
from support.limit_classes import LimitClass

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("limit_class", LimitClass, ids=lambda limit_class: limit_class.name)
def test_the_manual_states_the_class(limit_class: LimitClass) -> None:
    page = (HANDBOOK / limit_class.page).read_text()
    assert limit_class.text in " ".join(page.split())


def test_the_cases_name_exactly_these_classes() -> None:
    assert {case.covered_by for case in (*Limit, *Excuse)} == {*LimitClass}
