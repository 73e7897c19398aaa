"""Tests for the low-memory quota, which limits the store's growth under memory pressure."""

from types import SimpleNamespace

from food.core.memory_budget import MIB, MemoryBudget
from food.core.state.machine import State
from food.daemon.memory_pressure import MemoryPressure

BUDGET = MemoryBudget.of(1280 * MIB)  # the margin is 80 MiB, and a step 10


def test_deleting_frees_quota_unless_the_process_keeps_growing():
    def check(size, left_mib):
        local.state.bytes = size
        ceiling.check(local, left_mib * MIB)
        return ceiling.size

    ceiling, local = MemoryPressure(), SimpleNamespace(budget=BUDGET, state=State())
    assert [check(800, 500), check(900, 85), check(1_000, 79)] == [None, None, 1_000]
    assert [check(1_010, 78), check(500, 78), check(700, 70)] == [1_000] * 3
    assert [check(800, 68), check(810, 50), check(500, 85)] == [800] * 3
    assert check(500, 91) is None and check(100, 60) == 100
    former, local.state = local.state, State()
    assert check(2_000, 60) == 2_000 and former.bytes == 100, "a snapshot has brought another state"
