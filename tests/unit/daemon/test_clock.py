"""Tests for the core's clock: a pause of this process must not make the peers appear silent."""

from __future__ import annotations

import pytest

from food.core.state.leases import ITERATION_MS_MAX
from food.daemon import clock as clock_module
from food.daemon.clock import Clock


def test_a_long_pause_counts_as_a_short_one(monkeypatch: pytest.MonkeyPatch) -> None:
    real_ms = 50_000
    monkeypatch.setattr(clock_module, "monotonic_ms", lambda: real_ms)
    clock = Clock()
    begun = clock.read()
    for step_ms in (0, 20, ITERATION_MS_MAX):
        real_ms += step_ms
        assert clock.read() - begun == real_ms - 50_000
    before = clock.read()
    real_ms += 10_000
    assert clock.read() - before == ITERATION_MS_MAX
    real_ms += 20
    assert clock.read() - before == ITERATION_MS_MAX + 20
