"""Tests for imports into a real store that restarts and receives snapshots at random moments."""

from contextlib import closing
from random import Random

import msgpack
import pytest
from support.blank import blank
from support.commands import command
from support.imports import content, rows_and_leases
from support.long import SEED, size
from support.stores import MEMBERS, ONE, bootstrap_entry

from food.core.environment import Environment
from food.core.raft import snapshot
from food.core.raft.log import pack_version
from food.core.raft.messages import Entry, Kind, Member
from food.core.raft.replica_state import FLUSH_MS, ReplicaState
from food.core.raft.snapshot import SnapshotReceiver, SnapshotSender
from food.core.state import imports, replacement
from food.core.state.commands import LOG_VERSION
from food.daemon.storage import segments
from food.daemon.storage.errors import StoreBroken
from food.daemon.storage.salvage import DiskRows, Salvage
from food.daemon.storage.store import Store

ENVIRONMENT = Environment(("n1", "n2"), 1_000, log_version=LOG_VERSION)


class World:
    """An in-memory leader, and a follower with a real store that receives the leader's log or snapshot."""

    def __init__(self, directory, dice):
        self.directory, self.dice, self.now = directory, dice, 0
        self.leader = ReplicaState(blank(Member("n2", "b")), "x", ENVIRONMENT)
        self.log = [bootstrap_entry(), Entry(2, ONE, Kind.VERSION, pack_version(LOG_VERSION))]
        self.leader.append(self.log)
        self.leader.advance(2)
        self.served = {0: ([], {}), 2: ([], {})}  # by index: all that a reader may get there; None: nothing
        self.source = self.store = None
        self.disturbances = [*[self.follow] * 6, self.restart, *[self.take_snapshot] * 2, *[lambda: None] * 3]
        self.restart()

    def write(self, *args, served):
        self.leader.state.check(command(*args))
        self.log.append(Entry(len(self.log) + 1, ONE, Kind.COMMAND, command(*args)))
        self.leader.append(self.log[-1:])
        self.leader.end_iteration()
        [(index, result)] = self.leader.advance(len(self.log))
        self.leader.take_ready(self.now)
        assert result.status == 0, result
        self.served[index] = rows_and_leases(self.leader.state) if served is True else served
        self.dice.choice(self.disturbances)()
        return result.value

    def restart(self):
        if self.store:
            self.store.close()
        self.store = Store(self.directory, "n1")
        assert "contradicts" not in self.store.history.unlogged_warning
        self.follower = ReplicaState(self.store.recovered, "x", ENVIRONMENT)
        if self.follower.promise != ONE:
            self.follower.promise_epoch(ONE)
        self.save()

    def follow(self, after_ms=0):
        self.now += after_ms
        self.follower.append(self.log[self.follower.log.last.index :])
        self.follower.advance(len(self.log))
        self.save()
        assert self.follower.state.metadata == self.leader.state.metadata

    def take_snapshot(self):
        """Install the snapshot that the previous call opened, which the leader has since passed, and open the next."""
        source, self.source = self.source, SnapshotSender(self.leader.log.last, MEMBERS, self.leader.state.open_view())
        if source and source.at.index > self.follower.commit:
            assembly = SnapshotReceiver(source.at, source.chunk(ONE, 0).data)
            self.follower.stage(assembly.begin())
            while not source.finished:
                self.follower.stage(assembly.add(source.chunk(ONE, assembly.next)))
            self.follower.install(assembly.snapshot, assembly.finish())
            self.save()

    def save(self):
        self.now += self.dice.choice([0, 0, FLUSH_MS])
        if save := self.follower.take_ready(self.now).save:
            self.store.save(save)
        refusal = self.follower.check_read_access(b"", "count", [b"", None])
        assert (None if refusal else rows_and_leases(self.follower.state)) == self.served[self.follower.commit]

    def one_import(self):
        """Run one import, or abort it partway.

        Its keys have the same revisions as in the previous import, and sometimes the same values.
        """
        wanted = content(self.dice.randrange(2))._replace(name=f"at {len(self.log)}")
        *steps, end = wanted.commands()
        for step in steps[: self.dice.randint(1, len(steps))]:
            self.write(*step, served=None)
        if self.dice.random() < 0.4:
            while len(self.leader.state.rows) > imports.CHANGED_KEYS_MAX:
                self.write("import_give_up", served=None)
            self.write("import_give_up", served=([], {}))
            for key, *_ in wanted.rows[:3]:  # with luck at the revision that the key had in the import
                self.write("put", key, b"written", served=True)
        else:
            for step in steps:
                self.write(*step, served=None)
            self.write(*end, served=(wanted.rows, wanted.leases))
        for _ in range(self.dice.randrange(4)):  # so that segments are swept
            self.write("put", b"large", bytes(2_000), served=True)

    def one_replacement(self):
        """Replace the keys, after attempts that have loaded other values for the same keys."""
        state, old = self.leader.state, rows_and_leases(self.leader.state)
        for is_last in [False] * self.dice.randrange(3) + [True]:
            rows = content(self.dice.randrange(9)).rows
            rows = [[key, value, self.dice.randrange(len(rows)), 1, 1] for key, value, *_ in rows]
            seen, totals = replacement.status(state), (len(rows), sum(len(row[0]) + len(row[1]) for row in rows))
            attempt = self.write("replace_begin", *seen[:2], "a", *totals, 1, served=None if seen.is_running else old)
            if not seen.is_running:
                self.write("replace_saved", attempt, seen.revision, seen.keys, seen.size, "a", b"n1:/a", served=None)
            while self.write("replace_clear", attempt, served=None):
                pass
            for at in range(0, len(rows) if is_last else 10, 5):
                self.write("replace_rows", attempt, at, msgpack.packb(rows[at : at + 5]), served=None)
        self.write("replace_end", attempt, served=True)
        for _ in range(self.dice.randrange(4)):  # so that segments are swept
            self.write("put", b"large", bytes(2_000), served=True)

    def empty(self):
        self.write("txn", [], [["del", b"", None]], [], served=True)
        for lease in [*self.leader.state.leases]:
            self.write("revoke", lease, served=True)

    def salvaged(self, scratch):
        self.follow()
        self.store.close()
        with closing(DiskRows(scratch)) as rows:
            Salvage(self.directory, rows)
            return [rows[key].to_wire(key) for key in rows]


@pytest.fixture(autouse=True)
def small(monkeypatch):
    monkeypatch.setattr(segments, "SLACK_BYTES", 1_000)
    monkeypatch.setattr(segments, "SEGMENT_ROWS_MAX", 4)
    monkeypatch.setattr(segments, "SWEEP_BYTES_MAX", 100)
    monkeypatch.setattr(snapshot, "CHUNK_BYTES_MAX", 1_000)
    monkeypatch.setattr(imports, "CHANGED_KEYS_MAX", 8)
    monkeypatch.setattr(replacement, "CHANGED_KEYS_MAX", 8)


@pytest.mark.parametrize("seed", range(SEED, SEED + size(3, 30, 30)))
def test_a_store_serves_all_of_an_import_or_nothing(tmp_path, seed):
    world = World(tmp_path, Random(seed))
    for _ in range(4):
        world.empty()
        world.one_import()
        world.one_replacement()
    world.restart()
    assert world.salvaged(tmp_path / "scratch") == rows_and_leases(world.leader.state)[0]


def test_a_sweep_does_not_bring_back_a_former_row_with_the_same_revision(tmp_path):
    world = World(tmp_path, Random(0))
    world.disturbances = [lambda: None]
    for step in content(0).commands()[:-1]:
        world.write(*step, served=None)
    world.follow(FLUSH_MS)
    while world.write("import_give_up", served=True):
        pass
    for step in content(1).commands():
        world.write(*step, served=True)
    for number in range(50):
        world.write("put", b"overwritten", b"%0500d" % number, served=True)
        world.follow(FLUSH_MS)
    world.restart()
    world.follow()
    world.store.close()
    assert world.follower.state.hash == world.leader.state.hash


def test_partial_import_is_not_salvaged(tmp_path):
    world = World(tmp_path, Random(0))
    for step in content(0).commands()[:3]:
        world.write(*step, served=None)
    with pytest.raises(StoreBroken, match="restore was unfinished"):
        world.salvaged(tmp_path / "scratch")


def test_replacement_is_salvaged_only_until_it_deletes_keys(tmp_path):
    world = World(tmp_path, Random(0))
    world.write("put", b"k", b"v", served=True)
    attempt = world.write("replace_begin", 0, False, "a", 0, 0, 1, served=True)
    assert [row[0] for row in world.salvaged(tmp_path / "whole")] == [b"k"]
    world.store = None
    world.restart()
    world.write("replace_saved", attempt, 2, 1, 2, "a", b"n1:/saved", served=None)
    with pytest.raises(StoreBroken, match="n1:/saved"):
        world.salvaged(tmp_path / "partial")
