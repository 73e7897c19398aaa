"""Tests for the low-memory quota, which limits the store's growth under memory pressure."""

import gc
import weakref
from random import Random
from types import SimpleNamespace

import pytest
from support.long import SEED

from food.core.memory_budget import MIB, MemoryBudget
from food.core.state.machine import State
from food.daemon.memory.control import MemoryPressure

BUDGET = MemoryBudget.of(1280 * MIB)  # the margin is 80 MiB, and a step 10


class Node:
    def __init__(self):
        self.pressure, self.local = MemoryPressure(), SimpleNamespace(budget=BUDGET, state=State())

    def __call__(self, size_mib, left_mib):
        """Return the limit in MiB after a measurement."""
        self.local.state.bytes = size_mib * MIB
        self.pressure.update(self.local, left_mib * MIB)
        return self.pressure.quota and self.pressure.quota // MIB


@pytest.fixture
def check():
    return Node()


def test_deleting_frees_quota_unless_the_process_keeps_growing(check):
    assert [check(800, 500), check(900, 85), check(1_000, 79)] == [None, None, 1_000]
    assert [check(1_010, 78), check(500, 78), check(700, 70)] == [1_000] * 3
    assert [check(800, 68), check(810, 50), check(810, 69)] == [800] * 3
    assert [check(500, 70), check(500, 90), check(500, 91)] == [1_000, 1_000, None]


@pytest.mark.parametrize("left_before_mib", [85, 75])
def test_memory_that_a_deletion_takes_does_not_lower_the_quota_until_none_is_left(check, left_before_mib):
    check(1_000, left_before_mib)
    assert [check(400, 65), check(0, 40), check(1, 10), check(0, 9), check(0, 40)] == [1_000, 1_000, 1_000, 0, 1_000]


def test_the_quota_returns_with_the_memory(check):
    r = Random(SEED)
    for _ in range(200):
        check(r.randrange(1_000), 500)
        left_mib = r.randrange(-20, 80)
        before = check(r.randrange(1_000), left_mib)
        for _ in range(r.randrange(5)):
            assert check(r.choice([0, r.randrange(1_000)]), r.randint(-50, left_mib)) <= before
        assert check(r.randrange(1_000), left_mib) == before


def test_a_snapshot_resets_the_quota_even_if_its_state_has_the_address_of_the_old_one(check, monkeypatch):
    monkeypatch.setattr("food.daemon.memory.control.id", lambda _: 1, raising=False)
    assert check(100, 60) == 100
    former, check.local.state = weakref.ref(check.local.state), State()
    gc.collect()
    assert check(2_000, 60) == 2_000 and former() is None
