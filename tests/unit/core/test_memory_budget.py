"""Tests for how a node's memory budget is divided."""

import pytest

from food.core.memory_budget import LARGE, MIB, PROCESS_BYTES, MemoryBudget


@pytest.mark.parametrize(
    ("memory", "quota", "history"), [(150, 13, 10), (400, 182, 28), (1024, 602, 73), (3800, 2644, 256)]
)
def test_the_defaults_follow_from_the_memory(memory, quota, history):
    budget = MemoryBudget.of(memory * MIB)
    assert (budget.quota // MIB, budget.history // MIB) == (quota, history)
    assert budget.quota * 1.1 + budget.history + budget.log + PROCESS_BYTES <= budget.memory
    assert budget.kept_log < budget.reader_log <= budget.log


def test_a_large_node_has_the_greatest_bounds():
    assert (LARGE.kept_log, LARGE.reader_log, LARGE.log) == (64 * MIB, 512 * MIB, 1024 * MIB)


def test_a_tiny_node_takes_some_keys():
    assert MemoryBudget.of(64 * MIB).quota == 4 * MIB


def test_history_is_taken_from_the_default_quota_but_not_from_one_that_was_set():
    none, much = (MemoryBudget.of(4096 * MIB, history_mib=mib) for mib in (0, 1100))
    assert (none.history, much.history, none.quota - much.quota) == (0, 1100 * MIB, 1000 * MIB)
    assert MemoryBudget.of(4096 * MIB, quota_mib=7, history_mib=1100).quota == 7 * MIB


def test_a_history_that_does_not_fit_leaves_half_to_the_state():
    budget = MemoryBudget.of(400 * MIB, history_mib=4096)
    assert (budget.history // MIB, budget.quota // MIB) == (114, 104)


def test_low_memory_mode_shrinks_history_and_log_but_not_the_quota():
    short = MemoryBudget.of(256 * MIB).for_low_memory()
    assert (short.history // MIB, short.kept_log // MIB, short.log // MIB) == (4, 4, 36)
    assert short.quota == MemoryBudget.of(256 * MIB).quota


def test_defragmenting_shrinks_only_the_log():
    budget = MemoryBudget.of(256 * MIB)
    assert budget.for_defragmenting() == budget._replace(kept_log=MIB, reader_log=17 * MIB, log=33 * MIB)
