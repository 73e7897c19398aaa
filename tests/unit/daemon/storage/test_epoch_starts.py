"""A store remembers where the epochs of its compacted log began (protocol.md, L8)."""

from contextlib import closing

import pytest
from support.bit_flips import flip_in_file
from support.scrubbed_node import ScrubbedNode
from support.stores import MEMBERS, ONE, TWO, applied, bootstrap_entry, put_entries, reopen, save_and_reopen, staged

from food.core.raft.log import pack_members
from food.core.raft.messages import START, Position
from food.core.raft.ready import Save
from food.daemon.storage.mending import MendedStore
from food.daemon.storage.rewrite import Rewrite
from food.daemon.storage.store import Store

STARTS = (START, Position(ONE, 1), Position(TWO, 4))


def compacted_starts(found):
    return found.log.epoch_starts(found.log.base.index)


@pytest.fixture
def directory(tmp_path):
    """The directory of a store that has applied the entries 1 to 6, of which 4 to 6 are of epoch 2."""
    _, flush = applied(6)
    save_and_reopen(
        tmp_path,
        Save(entries=[bootstrap_entry(), *put_entries(2, 2)], promise=ONE),
        Save(entries=put_entries(4, 1, TWO), promise=TWO),
        Save(entries=put_entries(5, 2, TWO)),
        Save(changes=flush.changes, commit=6),
        Save(compact=(Position(ONE, 2), MEMBERS), epoch_starts=STARTS[:2], commit=6),
    )
    return tmp_path


def test_a_compaction_keeps_them(directory):
    assert reopen(directory).log.epoch_starts(6) == STARTS
    compaction = Save(compact=(Position(TWO, 5), MEMBERS), epoch_starts=STARTS, commit=6)
    assert compacted_starts(save_and_reopen(directory, compaction)) == STARTS


@pytest.mark.parametrize(("sent", "expected"), [(STARTS, STARTS), ((), (Position(TWO, 9),))])
def test_a_snapshot_replaces_them(directory, sent, expected):
    saves, snapshot = staged(applied(9)[0], Position(TWO, 9), commit=6)
    found = save_and_reopen(directory, *saves, Save(snapshot=snapshot._replace(epoch_starts=sent), commit=9))
    assert compacted_starts(found) == expected


@pytest.mark.parametrize(
    ("base", "expected"), [(Position(ONE, 3), STARTS[:2]), (Position(TWO, 5), (Position(TWO, 5),))]
)
def test_they_are_ignored_once_the_previous_release_has_compacted_a_later_epoch(directory, base, expected):
    with closing(Store(directory, "n1")) as store:
        store._put_meta("base", [base, pack_members(MEMBERS)])
    assert compacted_starts(reopen(directory)) == expected


def test_dropping_damaged_entries_keeps_them(directory):
    assert flip_in_file(directory / "food.db", put_entries(6, 1)[0].data)
    with closing(MendedStore(directory, "n1")):
        pass
    found = reopen(directory)
    assert (found.log.base.index, compacted_starts(found)) == (6, STARTS)


def test_a_rewrite_keeps_them(tmp_path):
    with ScrubbedNode(tmp_path):
        pass
    with ScrubbedNode(tmp_path) as node:
        node.write("put", b"key", b"in epoch 2")
        node.flush()
        expected = node.local.log.epoch_starts(node.local.commit)
        rewrite = Rewrite(node.store, node.local)
        while not rewrite.step():
            pass
    assert len(expected) == 3 and compacted_starts(reopen(tmp_path)) == expected
