"""Tests for how often the promotion score is checked. test_reconciler.py covers how it is corrected."""

import pytest
from unit.guardian.guardians import Guardians


@pytest.mark.parametrize(("tool_s", "least", "most"), [(0.03, 28, 30), (1.0, 8, 12), (2.5, 3, 5)])
def test_checks_take_at_most_a_fifth_of_the_time(tool_s, least, most):
    guardians = Guardians(1)
    guardians.cli_s = tool_s
    guardians.run(30.0).jobs.clear()
    assert least <= len(guardians.run(60.0).ran("get_score")) <= most
