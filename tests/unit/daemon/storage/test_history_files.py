"""Tests for the history files: a restart always recovers the store, and a gapless history that may be shorter."""

import errno
import os
import shutil
from random import Random

import pytest
from support.commands import FIRST_EPOCH, command
from support.long import SEED, size
from support.marks import plain_cases

from food.core.environment import Environment
from food.core.memory_budget import LARGE
from food.core.raft import replica_state as durable_module
from food.core.raft.log import pack_members, pack_version
from food.core.raft.messages import Entry, Kind, MemberList
from food.core.raft.replica_state import FLUSH_MS, ReplicaState
from food.core.state.recent_changes import UnsavedHistory
from food.daemon.storage import history_files
from food.daemon.storage.errors import StoreBroken
from food.daemon.storage.store import Store


class Node:
    """A store with its replica state. `changes` records every change ever made."""

    def __init__(self, directory, history=LARGE.history):
        self.directory, self.budget = directory, LARGE._replace(history=history)
        self.changes, self.now_ms, self.store = [], 0, None
        self.restart()
        self.local.promise_epoch(FIRST_EPOCH)
        self.commit(Kind.MEMBERS, pack_members(MemberList(1, "c", (self.local.member,))))
        self.commit(Kind.VERSION, pack_version(2))

    def restart(self):
        if self.store:
            self.store.close()
        self.store = Store(self.directory, "n1", budget=self.budget)
        self.local = ReplicaState(self.store.recovered, "nonce", Environment(("n1",), 1_000), self.budget)
        self.recent = self.local.state.recent
        self.local._flushed_ms = self.now_ms
        assert [*self.recent.after(self.recent.since)] == [one for one in self.changes if one[0] > self.recent.since]

    def commit(self, kind, data):
        state, index = self.local.state, self.local.log.last.index + 1
        before, revision = dict(state.rows), state.revision
        self.local.append([Entry(index, FIRST_EPOCH, kind, data)])
        self.local.end_iteration()
        self.local.advance(index)
        for key in sorted(before.keys() | state.rows.keys()):
            if before.get(key) != state.rows.get(key):
                self.changes.append((revision + 1, key, state.rows.get(key), before.get(key)))
        self.turn(1)

    def __call__(self, op, *args):
        self.commit(Kind.COMMAND, command(op, *args))

    def turn(self, later_ms):
        self.now_ms += later_ms
        self.local.tick(self.now_ms)
        while save := self.local.take_ready(self.now_ms).save:
            self.store.save(save)
        self.store.checkpoint_if_due()

    def flush(self):
        self.turn(FLUSH_MS)
        while self.local._flush_delays:
            self.turn(1)

    def write(self, count, size=300):
        for number in range(count):
            self("put", b"k%d" % (number % 5), b"%d" % number * size)
            self.flush()

    @property
    def files(self):
        return sorted(self.directory.glob("changes-*"))


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(history_files, "FILE_BYTES", 1_000)
    made = Node(tmp_path)
    made.write(20)
    yield made
    made.store.close()


def test_the_history_outlives_restarts(node):
    for flushed in (True, False, True):
        node("txn", [], [["del", b"k1", b"k4"]], [])
        node("put", b"k2", b"back")
        if flushed:
            node.flush()
        node.restart()
        assert (node.recent.since, node.store.history.unlogged_warning) == (0, "")


def test_restart_before_the_first_flush_loses_nothing_and_does_not_warn(tmp_path):
    node = Node(tmp_path)
    node.store.history.save(UnsavedHistory(0, False, [], [], None), 10_000)  # killed before the mark
    assert node.files
    node.restart()
    node.store.close()
    assert (node.recent.since, node.store.history.unlogged_warning) == (0, "")


def test_a_jump_outlives_a_restart(node):
    node("raise", 1_000)
    node.write(10)
    node.restart()
    assert node.recent.jump_containing(500) == (21, 1_000) and not node.recent.jump_containing(21)


def test_compaction_deletes_history_files(node):
    many = len(node.files)
    node("compact", 19)
    for _ in range(many):
        node.flush()
    assert len(node.files) <= 3 < many
    node.restart()
    assert node.recent.since == 18


def flip(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


DAMAGE = {
    "flipped": flip,
    "cut": lambda path: os.truncate(path, path.stat().st_size - 1),
    "emptied": lambda path: os.truncate(path, 0),
    "huge": lambda path: os.truncate(path, 2**32),
    "removed": os.unlink,
    "a pipe": lambda path: (path.unlink(), os.mkfifo(path)),
    "a directory": lambda path: (path.unlink(), path.mkdir()),
    "a link": lambda path: (path.unlink(), path.symlink_to("food.db")),
}


@plain_cases(1)
@pytest.mark.parametrize("which", [2, -1])
@pytest.mark.parametrize("damage", DAMAGE)
def test_damage_loses_only_the_history_up_to_that_point(node, damage, which):
    rows = dict(node.local.state.rows)
    DAMAGE[damage](node.files[which])
    node.restart()
    since = node.recent.since
    assert node.local.state.rows == rows and (since == 21 if which == -1 else 2 < since < 21)
    assert f"revision {since} " in node.store.history.unlogged_warning
    node.write(5)
    node.restart()
    assert node.recent.since == since


def test_another_stores_files_do_not_count(node):
    (directory := node.directory.with_name("other")).mkdir()
    other = Node(directory)
    other.write(20)
    for path in node.files:
        shutil.copy(path, other.directory)
    other.restart()
    assert other.recent.since == 21 and not other.files
    other.store.close()


def test_failing_write_is_not_fatal_and_warns_once(node, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", refuse)
        node.write(1)
        assert "[Errno 5]" in node.store.history.unlogged_warning
        node.store.history.unlogged_warning = ""
        node.write(1)
        assert not node.store.history.unlogged_warning
    node.write(2)
    node.restart()
    assert node.recent.since == 23


def test_the_history_comes_back_with_a_directory_that_was_moved(node):
    away = node.directory.with_name("away")
    node("put", b"k2", b"last")
    node.directory.rename(away)
    with pytest.raises(StoreBroken, match="moved"):
        node.flush()
    away.rename(node.directory)
    node.restart()
    assert (node.recent.since, node.store.history.unlogged_warning) == (0, "")


def test_history_is_dropped_to_free_space_on_a_full_disk(node):
    history, whole = node.store.history, node.store.history.size
    assert 0 < history.make_room_or_pause(1) < whole and not history.unlogged_warning
    assert history.make_room_or_pause(whole) < whole and "full" in history.unlogged_warning
    node.write(2)
    assert not node.files
    history.make_room_or_pause(0)
    node.write(2)
    node.restart()
    assert node.recent.since == 23


def test_revisions_without_changes_do_not_fill_the_disk(node, monkeypatch):
    monkeypatch.setattr(history_files, "SLACK_BYTES", 3_000 - node.budget.history)
    for revision in range(22, 300):
        node("raise", revision)
        node.flush()
    assert sum(path.stat().st_size for path in node.files) < 4_200


@pytest.mark.parametrize("seed", range(SEED, SEED + size(1, 50, 50)))
def test_history_never_has_a_gap_after_a_restart(tmp_path, monkeypatch, seed):
    """A node may die at any moment, even between the history save and the transaction. `Node.restart` checks."""
    rng = Random(seed)
    monkeypatch.setattr(history_files, "FILE_BYTES", rng.choice((200, 3_000)))
    monkeypatch.setattr(history_files, "PART_BYTES", 500)
    monkeypatch.setattr(durable_module, "HISTORY_SAVE_BYTES", rng.choice((1_000, 10**6)))
    node = Node(tmp_path, rng.choice((8_000, 30_000, 10**6)))
    keys = [b"%02d" % number for number in range(16)]
    for _ in range(80):
        chance = rng.random()
        since = max(node.recent.since, node.recent.compacted_through)  # only memory keeps compacted changes for a while
        if chance < 0.45:
            puts = [["put", key, rng.randbytes(rng.randrange(400)), 0] for key in sorted(rng.sample(keys, 4))]
            node("txn", [], puts, [])
        elif chance < 0.55:
            node("txn", [], [["del", *sorted(rng.sample(keys, 2))]], [])
        elif chance < 0.58:
            node("compact", max(1, node.local.state.revision - rng.randrange(20)))
        elif chance < 0.8:
            node.turn(FLUSH_MS)
        elif chance < 0.96:
            if (save := node.local.take_ready(node.now_ms + FLUSH_MS).save) and save.history:
                node.store.history.save(save.history, node.budget.history)
            node.restart()
            assert node.recent.since <= since or node.budget.history < 10**6
        elif node.files:
            DAMAGE[rng.choice(["flipped", "cut", "removed"])](rng.choice(node.files))
            node.restart()
    node.store.close()
