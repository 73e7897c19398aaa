"""Tests for a state with millions of keys, at small limits: no step may handle all keys at once."""

from itertools import pairwise
from random import Random

import pytest
from support.blank import blank_state
from support.commands import Machine, copy_of, put
from support.long import SEED

from food.core.raft.messages import Entry, Epoch, Kind, Member
from food.core.state import sharded_rows, sorted_keys
from food.core.state.rows import is_key_damaged
from food.core.state.sharded_rows import ShardedRows, free_rows
from food.core.state.sorted_keys import SortedKeys

PLAIN_KEYS = 20


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(sharded_rows, "PLAIN_KEYS_MAX", PLAIN_KEYS)
    monkeypatch.setattr(sharded_rows, "SHARDS", 31)
    monkeypatch.setattr(sharded_rows, "FREED_ROWS_MAX", 5)
    monkeypatch.setattr(sorted_keys, "SORTED_KEYS_MAX", 100)
    monkeypatch.setattr(sorted_keys, "SAMPLE_EVERY_KEYS", 5)


def random_command(rng):
    key, other = sorted(b"%03d" % number for number in rng.sample(range(300), 2))
    puts = [["put", key, b"one", 0], ["put", other, b"other", 0]]
    return rng.choice([("put", key, rng.randbytes(3)), ("txn", [], puts, []), ("txn", [], [["del", key]], [])])


def test_a_sharded_state_behaves_like_a_plain_one():
    rng, plain, sharded = Random(SEED), Machine(), Machine()
    for step in range(600):
        if step == 10:  # before the rows are sharded
            views = plain.state.open_view(), sharded.state.open_view()
        command = random_command(rng)
        assert sharded(*command) == plain(*command)
        sharded.state.shard_rows_if_large()
    rows = sharded.state.rows
    assert max(map(len, rows.dictionaries)) <= PLAIN_KEYS + 2 < len(rows) == len(plain.state.rows)
    assert rows == plain.state.rows and not is_key_damaged(b"missing", rows)
    assert [*views[0].items()] == [*views[1].items()]

    loaded = copy_of(sharded.state)
    assert isinstance(loaded.rows, ShardedRows) and (loaded.rows, loaded.keys) == (rows, plain.state.keys)
    sizes = [len(rows)]
    free_rows(rows, lambda: sizes.append(sum(map(len, rows.dictionaries))))
    assert sizes[-1] == 0 and all(before - after <= 5 for before, after in pairwise(sizes))


def test_applied_entries_shard_the_rows():
    local = blank_state(Member("n1", "a"), 1)
    for index in range(1, 2 * PLAIN_KEYS):
        local.append([Entry(index, Epoch(1, "a"), Kind.COMMAND, put(b"%d" % index))])
        local.advance(index)
    assert isinstance(local.state.rows, ShardedRows)


@pytest.mark.parametrize("count", [0, 1, 100, 101, 3_000])
@pytest.mark.parametrize("order", [sorted, lambda keys: sorted(keys, reverse=True), list], ids=["up", "down", "random"])
def test_keys_are_sorted_in_short_steps(count, order):
    rng, steps = Random(SEED), []
    keys = order(rng.randbytes(12) for _ in range(count))
    result = SortedKeys.of([*keys], lambda: steps.append(1))
    assert [*result] == sorted(keys) and len(result) == count
    assert len(steps) >= 2 * count // 100 and all(len(part) <= 300 for part in result._lists)
    for key in keys[::2]:
        result.remove(key)
        result.add(key + b"+")
    assert result.count_between(b"", None) == count and [*result] == sorted(result)
