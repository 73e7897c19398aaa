"""Tests that the history is saved before the state tables, in bounded steps."""

import pytest
from support.blank import commit, sole_member_state
from support.commands import command

from food.core.memory_budget import LARGE
from food.core.raft import replica_state
from food.core.raft.messages import Kind
from food.core.raft.replica_state import FLUSH_MS

KEYS, VALUE = 12, b"x" * 10_000


@pytest.fixture
def local(monkeypatch):
    """Return a replica state in which one small command has just deleted all keys, each of which fills a block."""
    monkeypatch.setattr(replica_state, "HISTORY_SAVE_BYTES", 45_000)
    own = sole_member_state(LARGE._replace(history=160_000))
    for number in range(KEYS):
        commit(own, Kind.COMMAND, command("put", b"%d" % number, VALUE))
    assert own.take_ready(FLUSH_MS).save.changes
    commit(own, Kind.COMMAND, command("txn", [], [["del", b"", None]], []))
    return own


def test_a_large_deletion_is_saved_in_several_iterations_and_the_tables_wait(local):
    saves = []
    for now_ms in range(2 * FLUSH_MS, 2 * FLUSH_MS + 3):
        saves.append(local.take_ready(now_ms).save)
        assert local.take_ready(now_ms).save is None
    assert [len(save.history.changes) for save in saves] == [5, 5, 2]
    assert [(save.history.revision, bool(save.changes)) for save in saves] == [(None, False)] * 2 + [(14, True)]
    assert all(save.history.follows for save in saves)


def test_the_tables_do_not_wait_forever(local):
    local._flush_delays = 1_000
    save = local.take_ready(2 * FLUSH_MS).save
    assert save.changes and save.history == (14, False, [], [], 14)
    assert len([*local.state.recent.after(13)]) == KEYS, "watches are still served"


def test_a_reload_changes_the_bound(local):
    for _ in range(KEYS):
        commit(local, Kind.COMMAND, command("put", b"k", VALUE))
    local.budget = local.budget._replace(history=50_000)
    for now_ms in (0, 20):
        local.tick(now_ms)
    assert 0 < local.state.recent.size <= 50_000
