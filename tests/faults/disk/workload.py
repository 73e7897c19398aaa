"""A random store workload, in which the real core (food/core/raft/replica_state.py) decides what to save.

It runs in its own process, with the shim preloaded. The oracle for recovery is tests/simulator/disk.py, an independent
implementation of the store's guarantees over plain lists.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

import msgpack
from faults.disk.shim import Shim
from simulator.disk import Disk

from food.core.environment import Environment, SizeBounds
from food.core.raft import replica_state, snapshot
from food.core.raft.log import EpochStarts, pack_members
from food.core.raft.messages import NO_EPOCH, START, Entry, Epoch, Kind, Member, MemberList, Position
from food.core.raft.peers import Peers
from food.core.raft.ready import Save
from food.core.raft.replica_state import Recovered, ReplicaState
from food.core.raft.snapshot import SnapshotReceiver, SnapshotSender
from food.core.state.machine import State
from food.core.state.rows import Row, StateBuilder, StateMetadata
from food.daemon.storage import database, segments, staging, store
from food.daemon.storage.errors import StoreBroken, StoreCorrupt
from food.daemon.storage.store import Store, quarantine

NODE = "n1"
STEPS_MAX = 14
QUARANTINE_FIRST = 0.15  # fraction of runs that first quarantine the store, as a start does after damage
ENDINGS = ("closed", "quarantined", "killed", "killed")
STAMP = "20300101-000000"
SAVE_BEGAN, SAVE_RETURNED = "B", "R"  # marks in the recording: save n may be durable; save n must be durable


class Contents(NamedTuple):
    """The contents recovered from a store, not counting the start that reads them."""

    member: Member | None  # None: a new store, whose id nobody has seen yet
    starts: int
    promise: Epoch
    base: Position
    base_members: MemberList | None
    epoch_starts: EpochStarts  # up to `base`
    entries: tuple[Entry, ...]
    commit: int
    metadata_rows: dict[str, tuple[int, str]]
    applied: tuple[int, StateMetadata]
    rows: dict[bytes, Row]
    records: dict[int, bytes]  # sessions, and leases under negative numbers

    @property
    def brief(self) -> str:
        last = self.entries[-1].index if self.entries else self.base.index
        return f"start {self.starts}, promise {self.promise.number}, log to {last}, commit {self.commit}"

    def matches(self, found: Contents) -> bool:
        return self._replace(member=found.member if self.member is None else self.member) == found


BLANK = Contents(None, 0, NO_EPOCH, START, None, (START,), (), 0, {}, (0, StateMetadata(0, 0)), {}, {})


def contents_of(disk: Disk) -> Contents:
    log = disk.base, disk.base_members, disk.epoch_starts or (disk.base,), tuple(disk.entries), disk.commit
    state = (disk.applied, disk.metadata), dict(disk.rows), dict(disk.records)
    return Contents(disk.member, disk.starts, disk.promise, *log, dict(disk.metadata_rows), *state)


def to_disk(contents: Contents) -> Disk:
    disk = Disk(contents.member)  # type: ignore[arg-type]  # None until a start has read it
    disk.starts, disk.promise, disk.commit, disk.metadata_rows = contents.starts, contents.promise, contents.commit, {}
    disk.base, disk.base_members, disk.entries = contents.base, contents.base_members, list(contents.entries)
    disk.metadata_rows, disk.rows, disk.records = (
        dict(contents.metadata_rows),
        dict(contents.rows),
        dict(contents.records),
    )
    disk.epoch_starts = contents.epoch_starts
    disk.applied, disk.metadata = contents.applied
    return disk


def recovered_contents(found: Recovered) -> Contents:
    log, state = found.log, found.state
    entries = tuple(log.entry(index) for index in range(log.base.index + 1, log.last.index + 1))
    return Contents(
        found.member,
        found.starts - 1,
        found.promise,
        log.base,
        log.members_at(log.base.index),
        log.epoch_starts(log.base.index),
        entries,
        found.commit,
        found.metadata_rows,
        (state.applied, state.metadata),
        state.rows,
        state.pack_records(),
    )


class Run(NamedTuple):
    """What a run saved, and how it ended. `saved[n]` became durable between its two marks in the recording."""

    saved: list[Contents]
    error: str  # the disk error that ended the run, if any
    corrupt: bool  # whether the store was reported as corrupt
    calls: int


@contextmanager
def small_limits(rng: Random) -> Iterator[None]:
    """Lower the limits so that a few steps cause compaction, checkpoints, multi-chunk snapshots and sweeps."""
    with (
        patch.object(replica_state, "FLUSH_ENTRIES", rng.choice((3, 10))),
        patch.object(SizeBounds, "kept_entries", rng.choice((3, 10))),
        patch.object(replica_state, "COMPACT_ENTRIES_MAX", 7),
        patch.object(snapshot, "CHUNK_BYTES_MAX", 2_000),
        patch.object(database, "CHECKPOINT_BYTES", rng.choice((20_000, 60_000))),
        patch.object(database, "WAL_KEPT_BYTES_MAX", 40_000),
        patch.object(store, "ROW_ENTRIES_MAX", 3),
        patch.object(staging, "DELETE_ROWS_MAX", 2),
        patch.object(segments, "SEGMENT_ROWS_MAX", 4),
        patch.object(segments, "SLACK_BYTES", 2_000),
    ):
        yield


class Workload:
    def __init__(self, directory: Path, shim: Shim, rng: Random, begin: Contents) -> None:
        self._directory, self._shim, self._rng = directory, shim, rng
        self._disk = to_disk(begin)
        self.saved = [begin]
        self._now_ms = 0
        self._store: Store | None = None
        self._local: ReplicaState
        self._receiving: Iterator[None] | None = None

    def run(self) -> None:
        """Open the store, run random steps, and end in a random way. Raise StoreBroken if the disk fails."""
        if self._rng.random() < QUARANTINE_FIRST:
            self._quarantine()
        self._open()
        for _ in range(self._rng.randint(3, STEPS_MAX)):
            self._step()
        match self._rng.choice(ENDINGS):
            case "closed":
                self._close()
            case "quarantined":
                self._close()
                self._quarantine()
                self._open()

    # --- Opening and closing ---

    def _open(self) -> None:
        self._disk.starts += 1
        self._disk.staged = []
        self._save_began(contents_of(self._disk))
        self._store = Store(self._directory, NODE)
        found = self._store.recovered
        contents = recovered_contents(found)
        assert self.saved[-2].matches(contents), f"a start found {contents}, not {self.saved[-2]}"
        if self._rng.random() < 0.3:
            self._store._db.execute("PRAGMA cache_size=8")  # transactions spill before they commit
        self._disk.member = found.member
        self.saved[-1] = contents_of(self._disk)
        self._save_returned()
        self._local = ReplicaState(found, f"incarnation {found.starts}", Environment(("n1", "n2", "n3"), 1_000))

    def _close(self) -> None:
        assert self._store
        self._store.close()

    def _quarantine(self) -> None:
        self._save_began(BLANK)
        quarantine(self._directory, "rolled back or copied", STAMP)
        self._save_returned()
        self._disk = to_disk(BLANK)

    def _save_began(self, contents: Contents) -> None:
        self.saved.append(contents)
        self._shim.mark(SAVE_BEGAN, len(self.saved) - 1)

    def _save_returned(self) -> None:
        self._shim.mark(SAVE_RETURNED, len(self.saved) - 1)

    # --- One loop iteration ---

    def _step(self) -> None:
        assert self._store
        for _ in range(self._rng.randint(1, 3)):
            self._rng.choice((self._promise, self._lead, self._lead, self._follow, self._commit, self._snapshot))()
        if self._rng.random() < 0.2:
            Peers(self._local)._remember_start("b", self._rng.randrange(1, 9), "an incarnation")
        self._now_ms += self._rng.choice((1, 700, 1_500))
        ready = self._local.take_ready(self._now_ms)
        if ready.save:
            self._save(ready.save)
        self._store.checkpoint_if_due()
        self._store.measure_space()
        self._local.environment = self._local.environment._replace(sweep_due=self._store.sweep_due)

    def _save(self, save: Save) -> None:
        assert self._store
        self._disk.save(save)
        self._save_began(contents_of(self._disk))
        self._store.save(save)
        self._save_returned()

    # --- What a member of the cluster does with its log ---

    def _promise(self) -> None:
        self._local.promise_epoch(Epoch(self._local.promise.number + 1, self._rng.choice("abc")))

    def _lead(self) -> None:
        local = self._local
        if local.promise == NO_EPOCH:
            self._promise()
        first = local.log.last.index + 1
        if first == 1:
            members = MemberList(1, "cluster", (local.member, Member("n2", "b"), Member("n3", "c")))
            local.append([Entry(1, local.promise, Kind.MEMBERS, pack_members(members))])
            return
        local.append(self._commands(first, local.promise))

    def _follow(self) -> None:
        """Replace some uncommitted entries with those of a new primary."""
        local = self._local
        if local.log.last.index <= max(1, local.commit):
            return
        prev = local.log.position(self._rng.randint(max(1, local.commit), local.log.last.index - 1))
        self._promise()
        assert local.merge(prev, self._commands(prev.index + 1, local.promise), local.commit) is not None

    def _commit(self) -> None:
        self._local.advance(self._rng.randint(self._local.commit, self._local.log.last.index))

    def _snapshot(self) -> None:
        """Receive the next few chunks of a snapshot. Some snapshots are never completed."""
        for _ in range(self._rng.randint(1, 4)):
            if self._local.installing:
                return
            if self._receiving is None or next(self._receiving, True):
                self._receiving = self._stage_chunks()

    def _stage_chunks(self) -> Iterator[None]:
        """Stage one snapshot chunk per iteration, and install the snapshot after the last."""
        local = self._local
        if not local.log.members:
            return
        donor, at = self._donor()
        sender = SnapshotSender(at, local.log.members, donor.open_view())
        header = sender.chunk(at.epoch, 0)
        assert header
        receiver = SnapshotReceiver(at, header.data)
        local.stage(receiver.begin())
        yield
        while not sender.finished and local.commit < at.index:
            chunk = sender.chunk(at.epoch, receiver.next)
            assert chunk
            local.stage(receiver.add(chunk))
            yield
        if local.log.last.epoch > at.epoch and not local.log.has(at):
            return  # a snapshot is committed, so no later primary would have written this log
        if local.commit < at.index:  # else the log has caught up meanwhile
            local.install(receiver.snapshot, receiver.finish())

    def _donor(self) -> tuple[State, Position]:
        """Return a state ahead of ours, and its position within or beyond our log. Later log entries are kept."""
        local, state = self._local, State()
        builder = StateBuilder()
        builder.add_rows([(key, *row.stored) for key, row in local.state.rows.items()])
        builder.records = local.state.pack_records()
        state.restore(local.state.applied, local.state.metadata, builder)
        if local.commit < local.log.last.index and self._rng.random() < 0.5:
            at = local.log.position(self._rng.randint(local.commit + 1, local.log.last.index))
            entries = [local.log.entry(index) for index in range(local.commit + 1, at.index + 1)]
        else:
            entries = self._commands(local.log.last.index + 1, local.promise, self._rng.randint(1, 25))
            at = Position(local.promise, entries[-1].index)
        for entry in entries:
            if entry.kind == Kind.COMMAND:
                state.apply(entry.index, entry.data)
            else:
                state.skip(entry.index)
        return state, at

    def _commands(self, first: int, epoch: Epoch, count: int | None = None) -> list[Entry]:
        count = count or self._rng.choice((1, 1, 2, 8))
        return [Entry(index, epoch, Kind.COMMAND, self._command()) for index in range(first, first + count)]

    def _command(self) -> bytes:
        rng = self._rng
        known = list(self._local.state.sessions)
        session, seq = 0, 0
        if known and rng.random() < 0.5:
            session = rng.choice(known)
            seq = self._local.state.sessions[session].seq + 1
        key = b"key %d" % rng.randrange(30)
        value = rng.randbytes(rng.choice((0, 10, 100, 100, 1_000, 9_000)))
        op: list[Any] = rng.choice((["put", key, value], ["put", key, value], ["del", key], ["open"]))
        if known and rng.random() < 0.05:
            op = ["close", rng.choice(known)]
        packed: bytes = msgpack.packb([session, seq, 0, *op])
        return packed


def run(directory: Path, shim: Shim, rng: Random, begin: Contents) -> Run:
    """Run a workload to completion, or until the disk fails."""
    with small_limits(rng):
        workload = Workload(directory, shim, rng, begin)
        error, corrupt = "", False
        try:
            workload.run()
        except StoreBroken as broken:
            error, corrupt = str(broken), isinstance(broken, StoreCorrupt)
        return Run(workload.saved, error, corrupt, shim.calls)
