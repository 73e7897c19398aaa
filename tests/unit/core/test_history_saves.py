"""The history reaches the store before the state's tables do, and no turn saves much of it."""

import pytest
from support.blank import blank
from support.commands import FIRST_EPOCH, command

from food.core import durable as durable_module
from food.core.durable import FLUSH_MS, Durable
from food.core.environment import Environment
from food.core.log import pack_members, pack_version
from food.core.memory_budget import LARGE
from food.core.messages import Entry, Kind, Member, MemberList

ME = Member("n1", "a")
KEYS, VALUE = 12, b"x" * 10_000


def commit(durable, kind, data):
    index = durable.log.last.index + 1
    durable.append([Entry(index, FIRST_EPOCH, kind, data)])
    durable.advance(index)


@pytest.fixture
def durable(monkeypatch):
    """It has just deleted its keys, each of which fills a block, by one small command."""
    monkeypatch.setattr(durable_module, "HISTORY_SAVE_BYTES", 45_000)
    own = Durable(blank(ME), "nonce", Environment(("n1",), 1_000, log_version=2), LARGE._replace(history=160_000))
    commit(own, Kind.MEMBERS, pack_members(MemberList(1, "c", (ME,))))
    commit(own, Kind.VERSION, pack_version(2))
    for number in range(KEYS):
        commit(own, Kind.COMMAND, command("put", b"%d" % number, VALUE))
    assert own.take_ready(FLUSH_MS).save.changes
    commit(own, Kind.COMMAND, command("txn", [], [["del", b"", None]], []))
    return own


def test_a_large_deletion_is_saved_in_several_turns_and_the_tables_wait(durable):
    saves = []
    for now_ms in range(2 * FLUSH_MS, 2 * FLUSH_MS + 3):
        saves.append(durable.take_ready(now_ms).save)
        assert durable.take_ready(now_ms).save is None
    assert [len(save.history.changes) for save in saves] == [5, 5, 2]
    assert [(save.history.revision, bool(save.changes)) for save in saves] == [(None, False)] * 2 + [(14, True)]
    assert all(save.history.follows for save in saves)


def test_the_tables_do_not_wait_for_ever(durable):
    durable._postponed = 1_000
    save = durable.take_ready(2 * FLUSH_MS).save
    assert save.changes and save.history == (14, False, [], [], 14)
    assert len([*durable.state.recent.after(13)]) == KEYS, "watches are still served"


def test_a_reload_changes_the_bound(durable):
    for _ in range(KEYS):
        commit(durable, Kind.COMMAND, command("put", b"k", VALUE))
    durable.budget = durable.budget._replace(history=50_000)
    for now_ms in (0, 20):
        durable.tick(now_ms)
    assert 0 < durable.state.recent.size <= 50_000
