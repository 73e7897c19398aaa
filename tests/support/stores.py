"""Helpers that create, fill and damage stores, for the storage tests."""

from __future__ import annotations

import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from support.commands import put
from support.paths import ROOT

from food.core.raft.local_metadata import LocalMetadata, LogEnd
from food.core.raft.log import Log, pack_members
from food.core.raft.messages import Entry, Epoch, Kind, Member, MemberList, Position
from food.core.raft.ready import Save
from food.core.raft.replica_state import Recovered
from food.core.raft.snapshot import SnapshotHeader, StagedChunk
from food.core.state.machine import State
from food.daemon.storage.errors import StoreCorrupt
from food.daemon.storage.store import Store

ONE, TWO = Epoch(1, "a"), Epoch(2, "b")
MEMBERS = MemberList(1, "cluster", (Member("n1", "a"), Member("n2", "b")))


def put_entries(first: int, count: int, epoch: Epoch = ONE) -> list[Entry]:
    return [Entry(i, epoch, Kind.COMMAND, put(b"k%d" % i, b"v%d" % i)) for i in range(first, first + count)]


def bootstrap_entry() -> Entry:
    return Entry(1, ONE, Kind.MEMBERS, pack_members(MEMBERS))


def entries_of(log: Log) -> list[Entry]:
    return list(log.after(log.base.index, 1 << 40))


def reopen(directory: Path) -> Recovered:
    with closing(Store(directory, "n1")) as store:
        return store.recovered


def lost_saves(found: Recovered) -> LogEnd | None:
    """Return how far the log had reached if the store is marked as having lost saves, else None."""
    return LocalMetadata.from_rows(found.member.store, found.metadata_rows).lost_saves


def save_and_reopen(directory: Path, *saves: Save) -> Recovered:
    with closing(Store(directory, "n1")) as store:
        for save in saves:
            store.save(save)
    return reopen(directory)


def applied(count: int) -> tuple[State, Save]:
    """Return the state after a bootstrapped log of `count` entries, and one Save that contains both."""
    state = State()
    state.skip(1)
    log = [bootstrap_entry(), *put_entries(2, count - 1)]
    for entry in log[1:]:
        state.apply(entry.index, entry.data)
    return state, Save(entries=log, promise=ONE, changes=state.take_changes(), commit=count)


def staged(state: State, at: Position, commit: int = 0) -> tuple[list[Save], SnapshotHeader]:
    """Return the Saves that stage `state` in chunks of three keys, and the snapshot header that installs it."""
    records = [*state.pack_records().items()]
    rows = [(key, *row.stored) for key, row in sorted(state.rows.items())]
    chunks = [StagedChunk(at, 0, [], []), StagedChunk(at, 1, records, [])]
    chunks += [StagedChunk(at, number, [], rows[3 * number - 6 :][:3]) for number in range(2, len(rows) // 3 + 3)]
    snapshot = SnapshotHeader(at, MEMBERS, state.metadata, len(records), len(rows))
    return [Save(staged=[chunk], commit=commit) for chunk in chunks], snapshot


def corruption_of(directory: Path) -> str:
    """Assert that opening the store raises StoreCorrupt, and return the message."""
    with pytest.raises(StoreCorrupt) as caught:
        Store(directory, "n1")
    return str(caught.value)


def overwrite_byte(path: Path, at: int, value: int) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        file.write(bytes([value]))


def killed_after(directory: Path, saves: int) -> None:
    """Save `saves` times in a subprocess that is then killed, leaving its write-ahead log behind."""
    program = (
        "import os, sys; from pathlib import Path; from food.daemon.storage.store import Store\n"
        "from food.core.raft.messages import Entry, Epoch; from food.core.raft.ready import Save\n"
        "store = Store(Path(sys.argv[1]), 'n1'); first = store.recovered.log.last.index + 1\n"
        "for n in range(first, first + int(sys.argv[2])):\n"
        "    log = [Entry(n, Epoch(1, 'a'), 0, b'%d' % n * 9000)]\n"
        "    store.save(Save(entries=log, promise=Epoch(1, 'a'), commit=n))\n"
        "os.kill(os.getpid(), 9)"
    )
    run = subprocess.run([sys.executable, "-c", program, str(directory), str(saves)], cwd=ROOT)
    assert run.returncode == -signal.SIGKILL
