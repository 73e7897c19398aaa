"""Tests that a snapshot is staged chunk by chunk, and installed atomically."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from support.stores import MEMBERS, TWO, applied, entries_of, put_entries, reopen, save_and_reopen, staged

from food.core.raft.messages import START, Position
from food.core.raft.ready import Save
from food.core.state.machine import Session
from food.daemon.storage import staging
from food.daemon.storage.store import Store


def test_a_snapshot_replaces_everything_in_one_transaction(tmp_path: Path) -> None:
    _, before = applied(5)
    donor, _ = applied(9)
    donor.sessions[3] = Session(1, 3)
    at = Position(TWO, 9)
    pieces, snapshot = staged(donor, at, 5)
    suffix = put_entries(10, 2, TWO)
    found = save_and_reopen(tmp_path, before, *pieces)
    assert (found.log.base.index, found.commit, found.state.sessions) == (0, 5, {})
    assert found.state.rows == applied(5)[0].rows  # staged chunks are not part of the state
    found = save_and_reopen(tmp_path, *pieces, Save(snapshot=snapshot, entries=suffix, promise=TWO, commit=9))
    assert found.log.base == at and entries_of(found.log) == suffix and found.log.members == MEMBERS
    assert found.state.rows == donor.rows and found.state.applied == found.commit == 9
    assert list(found.state.sessions) == [3]


def test_chunks_of_another_snapshot_are_discarded(tmp_path: Path) -> None:
    other, _ = applied(7)
    donor, _ = applied(9)
    pieces, snapshot = staged(donor, Position(TWO, 9))
    with closing(Store(tmp_path, "n1")) as store:
        for save in [*staged(other, Position(TWO, 7))[0][:3], *pieces]:
            store.save(save)
        store.save(Save(snapshot=snapshot, promise=TWO, commit=9))
    assert reopen(tmp_path).state.rows == donor.rows


def test_an_incomplete_snapshot_is_not_installed(tmp_path: Path) -> None:
    donor, _ = applied(9)
    pieces, snapshot = staged(donor, Position(TWO, 9))
    with closing(Store(tmp_path, "n1")) as store:
        for save in pieces[:-1]:
            store.save(save)
        with pytest.raises(AssertionError, match="but announced"):
            store.save(Save(snapshot=snapshot, promise=TWO, commit=9))


def test_former_tables_are_deleted_incrementally(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That includes tables from before a restart, and a snapshot that was never installed."""
    monkeypatch.setattr(staging, "DELETE_ROWS_MAX", 2)
    monkeypatch.setattr(staging, "DELETE_BYTES_MAX", 1)
    donor, before = applied(9)
    pieces, snapshot = staged(donor, Position(TWO, 9))
    with closing(Store(tmp_path, "n1")) as store:
        for save in [before, *pieces, Save(snapshot=snapshot, promise=TWO, commit=9), *staged(donor, START, 9)[0][:-1]]:
            store.save(save)
    assert discarded(tmp_path)
    with closing(Store(tmp_path, "n1")) as store:
        for starts in range(40):
            store.save(Save(metadata_rows={"b": (starts, "x")}, commit=9))
    assert not discarded(tmp_path)
    assert reopen(tmp_path).state.rows == donor.rows


def discarded(directory: Path) -> list[str]:
    with closing(sqlite3.connect(directory / "food.db")) as db:
        names = db.execute("SELECT name FROM sqlite_master WHERE name LIKE 'discarded%' OR name LIKE 'staged%'")
        return [name for (name,) in names]
