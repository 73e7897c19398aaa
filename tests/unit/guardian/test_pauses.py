"""The guardian notices that its machine stood still, by whichever clock shows it."""

import pytest

from food.guardian.pauses import Pauses, read_clocks


@pytest.mark.parametrize("later", [(9.0, 1.1, 1.1), (1.1, 9.0, 1.1), (1.1, 1.1, 9.0), (9.0, 9.0, -500.0)])
def test_the_greatest_step_forward_counts(later):
    pauses = Pauses((1.0, 1.0, 1.0))
    assert pauses.since_last(later) == 8.0
    assert pauses.since_last(later) == 0.0


def test_the_real_clocks_can_be_read():
    assert 0 <= Pauses(read_clocks()).since_last(read_clocks()) < 60
