"""The guardian notices that its machine stood still, by whichever clock shows it."""

from types import SimpleNamespace

import pytest

from food.guardian import pauses as module
from food.guardian.pauses import Pauses, read_clocks


@pytest.mark.parametrize("later", [(9.0, 1.1, 1.1), (1.1, 9.0, 1.1), (1.1, 1.1, 9.0), (9.0, 9.0, -500.0)])
def test_the_greatest_step_forward_counts(later):
    pauses = Pauses((1.0, 1.0, 1.0))
    assert pauses.since_last(later) == 8.0
    assert pauses.since_last(later) == 0.0


def test_the_real_clocks_can_be_read():
    assert 0 <= Pauses(read_clocks()).since_last(read_clocks()) < 60


def test_the_hardware_clock_shows_a_pause_that_no_other_does(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "HARDWARE_CLOCK", clock := tmp_path / "since_epoch")
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 5.0))
    clock.write_text("1000\n")
    pauses, found = Pauses((0.0,)), []
    for shown in ("1600", "1601", "", "1621", "900", "901"):  # a pause, a tick, unreadable, a pause, set back, a tick
        clock.write_text(shown)
        found.append(pauses.by_hardware_clock())
    clock.unlink()
    assert [*found, pauses.by_hardware_clock()] == [600, 0, 0, 20, 0, 0, 0]
