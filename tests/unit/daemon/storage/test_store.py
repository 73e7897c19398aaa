"""Tests that a store returns exactly what was saved, or raises an error."""

from __future__ import annotations

import errno
import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import msgpack
import pytest
from support.commands import command, put
from support.stores import (
    MEMBERS,
    ONE,
    TWO,
    applied,
    bootstrap_entry,
    corruption_of,
    entries_of,
    killed_after,
    overwrite_byte,
    put_entries,
    reopen,
    save_and_reopen,
)

from food.conditions.timeline import Event, EventKind
from food.core.raft.log import pack_version
from food.core.raft.messages import NO_EPOCH, START, Entry, Kind, Member, Position
from food.core.raft.promotions import ROWS_MAX, stored_history
from food.core.raft.ready import Save
from food.core.state.commands import LOG_VERSION
from food.core.state.machine import State
from food.daemon.net.wire import pack_runs
from food.daemon.storage import watermark
from food.daemon.storage.database import checksum
from food.daemon.storage.errors import StoreBroken, StoreCorrupt
from food.daemon.storage.store import FORMATS_READ, ROW_ENTRIES_MAX, Store, quarantine


def test_a_new_store_is_blank_and_keeps_its_id(tmp_path: Path) -> None:
    first, second = reopen(tmp_path), reopen(tmp_path)
    assert (first.starts, second.starts) == (1, 2)
    assert len(first.member.store) == 32 and first.member == second.member == Member("n1", first.member.store)
    assert first.promise == NO_EPOCH and first.log.last == START and first.commit == 0 and not first.metadata_rows
    assert first.log.members is None


def test_log_promise_commit_and_memory_of_peers_come_back(tmp_path: Path) -> None:
    log = [bootstrap_entry(), *put_entries(2, 4), Entry(6, TWO, Kind.BARRIER, b"")]
    found = save_and_reopen(
        tmp_path,
        Save(entries=log[:2], promise=ONE, commit=1),
        Save(entries=log[2:], promise=TWO, metadata_rows={"b": (3, "nonce"), "c": (1, "x")}, commit=5),
        Save(metadata_rows={"b": (4, "other")}, commit=5),
    )
    assert entries_of(found.log) == log and found.promise == TWO and found.commit == 5
    assert found.log.members == MEMBERS
    assert found.metadata_rows == {"b": (4, "other"), "c": (1, "x")}
    assert found.state.applied == 0  # the state tables trail the log


def test_the_history_of_promotions_comes_back(tmp_path: Path) -> None:
    history = Event(3, "n1", "", "", 1, -1), Event(4, "n2", "n1", "demoted", 2, 130, revision=1, cause="standby")
    save = Save(promotions=stored_history(history), promise=ONE)
    assert save_and_reopen(tmp_path, save, Save(commit=0)).promotions == history


def test_a_full_history_comes_back(tmp_path: Path) -> None:
    kinds = enumerate([*EventKind] * ROWS_MAX)
    history = tuple(Event(1, "n" * 255, "", "", 2, -1, number, 1, kind) for number, kind in kinds)
    assert save_and_reopen(tmp_path, Save(promotions=stored_history(history), promise=ONE)).promotions == history


def test_the_commit_index_travels_with_the_entries(tmp_path: Path) -> None:
    old, new = put_entries(1, 6), put_entries(5, 2, TWO)
    found = save_and_reopen(
        tmp_path,
        Save(entries=old[:3], promise=ONE, commit=0),
        Save(entries=old[3:], commit=3),
        Save(truncate_from=5, entries=new, promise=TWO, commit=4),
    )
    assert entries_of(found.log) == old[:4] + new and found.commit == 4
    assert save_and_reopen(tmp_path, Save(truncate_from=5, commit=4)).commit == 4
    found = save_and_reopen(tmp_path, Save(truncate_from=5, entries=new, commit=4), Save(truncate_from=6, commit=5))
    assert found.commit == 5


def test_a_store_of_the_first_format_is_read(tmp_path: Path) -> None:
    """Format 1 has no commit index in the log's rows."""
    log = put_entries(1, 6)
    with closing(Store(tmp_path, "n1")) as store:
        store.save(Save(entries=log[:3], promise=ONE))
        convert_back(store, State(), 1)
        for batch in (log[:3], log[3:]):
            first, data = batch[0].index, msgpack.packb(pack_runs(batch))
            row = (first, batch[-1].index, data, checksum(first, data))
            store._db.execute("INSERT OR REPLACE INTO log VALUES (?, ?, ?, ?)", *row)
        store._put_meta("commit", 4)
    for _ in range(2):
        found = reopen(tmp_path)
        assert entries_of(found.log) == log and found.commit == 4
    assert save_and_reopen(tmp_path, Save(entries=put_entries(7, 1), commit=6)).commit == 6


def test_a_store_of_the_second_format_is_read(tmp_path: Path) -> None:
    """Format 2 has a row for each key, also in staged and discarded tables."""
    state, save = applied(3_000)
    with closing(Store(tmp_path, "n1")) as store:
        store.save(save)
        convert_back(store, state, 2)
        for name in ("staged_state", "discarded_1"):
            store._db.execute(
                f"CREATE TABLE {name} (key BLOB PRIMARY KEY, value BLOB NOT NULL, revision INTEGER NOT NULL)"
            )
            store._db.execute(f"INSERT INTO {name} SELECT * FROM state")
        store._db.execute(
            "CREATE TABLE staged_sessions (id INTEGER PRIMARY KEY, data BLOB NOT NULL, sum BLOB NOT NULL)"
        )
    for _ in range(2):
        found = reopen(tmp_path)
        assert found.state.rows == state.rows and list(found.state.keys) == list(state.keys)
    with closing(Store(tmp_path, "n1")) as store:
        names = {name for (name,) in store._db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    assert names == {"meta", "log", "segments", "sessions"}
    (more,) = put_entries(3_001, 1)
    state.apply(3_001, more.data)
    found = save_and_reopen(tmp_path, Save(entries=[more], changes=state.take_changes(), commit=3_001))
    assert found.state.rows == state.rows


def format_of(store: Store) -> int:
    found: int = store._get_meta("format")
    return found


def test_only_a_log_version_that_the_previous_release_lacks_raises_the_format(tmp_path: Path) -> None:
    """That release then refuses the store. It could not read the data, and would quarantine it as damaged."""
    known, new = (pack_version(version) for version in (LOG_VERSION - 1, LOG_VERSION))
    *_, known_format, new_format = FORMATS_READ
    with closing(Store(tmp_path, "n1")) as store:
        store.save(Save(entries=[bootstrap_entry(), Entry(2, ONE, Kind.VERSION, known)], promise=ONE, commit=2))
        assert format_of(store) == known_format
        store.save(Save(entries=[Entry(3, ONE, Kind.VERSION, new), *put_entries(4, 1)], commit=2))
        assert format_of(store) == new_format
    with closing(Store(tmp_path, "n1")) as store:
        assert format_of(store) == new_format
        store.save(Save(truncate_from=3, entries=put_entries(3, 1, TWO), promise=TWO, commit=3))
    with closing(Store(tmp_path, "n1")) as store:
        assert format_of(store) == known_format, "that entry is gone, so the previous release can read the store again"


def convert_back(store: Store, state: State, number: int) -> None:
    """Convert the store's tables to an older format.

    This uses one transaction, because each row would be synced otherwise.
    """
    store._db.execute("BEGIN")
    store._db.execute("DROP TABLE segments")
    store._db.execute("CREATE TABLE state (key BLOB PRIMARY KEY, value BLOB NOT NULL, revision INTEGER NOT NULL)")
    rows = [(key, row.value, row.revision) for key, row in state.rows.items()]
    store._db.execute_many("INSERT INTO state VALUES (?, ?, ?)", rows)
    store._put_meta("format", number)
    store._db.execute("COMMIT")


def test_compaction_reads_only_the_rows_that_it_deletes(tmp_path: Path) -> None:
    """Without the primary key, finding them would scan all entries that are kept for slow backups."""
    with closing(Store(tmp_path, "n1")) as store:
        assert store._db._connection
        statements: list[str] = []
        store._db._connection.set_trace_callback(statements.append)
        store.save(Save(entries=[Entry(n, ONE, Kind.COMMAND, b"") for n in (1, 2)], promise=ONE))
        store.save(Save(compact=(Position(ONE, 1), MEMBERS)))
        store._db._connection.set_trace_callback(None)
        (deletion,) = (text for text in statements if text.startswith("DELETE FROM log"))
        plan = [row[3] for row in store._db.execute(f"EXPLAIN QUERY PLAN {deletion}")]
        assert plan == ["SEARCH log USING INTEGER PRIMARY KEY (rowid<?)"]


def test_state_and_sessions_come_back_without_deleted_keys(tmp_path: Path) -> None:
    state = State()
    state.skip(1)
    state.apply(2, command("open"))
    state.apply(3, command("put", b"k", b"v", session=2, seq=1))
    state.apply(4, command("open"))
    state.apply(5, put(b"gone", b"soon"))
    log = [bootstrap_entry(), *put_entries(2, 6)]
    before = Save(entries=log, promise=ONE, changes=state.take_changes(), commit=5)
    state.apply(6, command("close", 4))
    state.apply(7, command("del", b"gone"))
    found = save_and_reopen(tmp_path, before, Save(changes=state.take_changes(), commit=7))
    assert found.state.rows == state.rows and list(found.state.rows) == [b"k"]
    assert (found.state.applied, found.state.revision, found.state.hash) == (7, 3, state.hash)
    assert found.state.sessions == state.sessions and list(found.state.sessions) == [2]


def test_a_compaction_keeps_the_member_list_of_its_position(tmp_path: Path) -> None:
    state, save = applied(10)
    found = save_and_reopen(tmp_path, save, Save(compact=(Position(ONE, 7), MEMBERS), commit=10))
    assert found.log.base == Position(ONE, 7) and found.log.members == MEMBERS
    assert [entry.index for entry in entries_of(found.log)] == [8, 9, 10]
    assert found.state.hash == state.hash


@pytest.mark.parametrize("cut", [1, 2, 500, ROW_ENTRIES_MAX, ROW_ENTRIES_MAX + 1, ROW_ENTRIES_MAX + 500])
def test_truncation_inside_a_row_keeps_its_earlier_entries(tmp_path: Path, cut: int) -> None:
    old = put_entries(1, 2 * ROW_ENTRIES_MAX)
    new = put_entries(cut, 3, TWO)
    found = save_and_reopen(
        tmp_path, Save(entries=old, promise=ONE), Save(truncate_from=cut, entries=new, promise=TWO, commit=cut)
    )
    assert entries_of(found.log) == old[: cut - 1] + new


def test_large_entries_are_cut_into_rows_that_sqlite_takes(tmp_path: Path) -> None:
    log = [Entry(i, ONE, Kind.COMMAND, put(b"k", bytes(1024 * 1024))) for i in range(1, 31)]
    found = save_and_reopen(tmp_path, Save(entries=log, promise=ONE))
    assert entries_of(found.log) == log
    with closing(sqlite3.connect(tmp_path / "food.db")) as db:
        assert db.execute("SELECT max(length(data)) FROM log").fetchone()[0] < 5 * 1024 * 1024


def test_a_long_save_sends_heartbeats(tmp_path: Path) -> None:
    state = State()
    for index in range(1, 10_001):
        state.apply(index, put(b"%d" % index, b""))
    heartbeats: list[int] = []
    with closing(Store(tmp_path, "n1", lambda: heartbeats.append(1))) as store:
        store.save(Save(changes=state.take_changes(), promise=ONE, commit=10_000))
    assert len(heartbeats) >= 5


def test_a_failed_save_leaves_nothing(tmp_path: Path) -> None:
    with closing(Store(tmp_path, "n1")) as store:
        store.save(Save(entries=put_entries(1, 2), promise=ONE))
        with pytest.raises(StoreBroken):  # an index that is there already
            store.save(Save(metadata_rows={"b": (1, "x")}, entries=put_entries(1, 1), promise=TWO))
    found = reopen(tmp_path)
    assert entries_of(found.log) == put_entries(1, 2) and found.promise == ONE


@pytest.mark.parametrize(
    ("statement", "says"),
    [
        ("UPDATE log SET data = CAST(data || x'00' AS BLOB)", "checksum of log"),
        ("UPDATE log SET first = 2", "checksum of log"),
        ("UPDATE log SET last = 2", "1 to 2"),
        ("DELETE FROM log", "commit 10"),
        ("UPDATE segments SET data = x'90'", "segment 1"),
        ("UPDATE segments SET number = 2", "segment 2"),
        ("DELETE FROM segments", "state hash"),
        ("UPDATE meta SET value = x'92ff' WHERE name = 'promise'", "checksum of promise"),
        ("DELETE FROM meta WHERE name = 'promise'", "promise is missing"),
        ("UPDATE meta SET value = (SELECT value FROM meta WHERE name = 'starts') WHERE name = 'commit'", "of commit"),
        ("INSERT INTO sessions VALUES (7, x'930107', x'00')", "client session 7"),
        ("DROP TABLE sessions", "no such table"),
        ("UPDATE meta SET name = 'sofn b' WHERE name LIKE 'seen%'", "checksum of sofn b"),
        ("UPDATE meta SET name = 7 WHERE name LIKE 'seen%'", "checksum of 7"),
    ],
)
def test_rows_that_food_did_not_write_are_noticed(tmp_path: Path, statement: str, says: str) -> None:
    save_and_reopen(tmp_path, applied(10)[1], Save(metadata_rows={"b": (1, "x")}, commit=10))
    with closing(sqlite3.connect(tmp_path / "food.db")) as db:
        db.execute(statement)
        db.commit()
    assert says in corruption_of(tmp_path)


def test_a_promise_older_than_the_log_is_noticed(tmp_path: Path) -> None:
    with closing(Store(tmp_path, "n1")) as store:
        store.save(Save(entries=put_entries(1, 1, TWO), promise=ONE))
    assert "promise" in corruption_of(tmp_path)


def test_row_missing_from_its_page_is_detected(tmp_path: Path) -> None:
    """The row's checksum disappears with it."""
    state = State()
    for index in range(1, 4):
        state.apply(index, command("open"))
    save_and_reopen(tmp_path, Save(entries=put_entries(1, 3), promise=ONE, changes=state.take_changes(), commit=3))
    with closing(sqlite3.connect(tmp_path / "food.db")) as db:
        page = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'sessions'").fetchone()[0]
    overwrite_byte(tmp_path / "food.db", (page - 1) * 4096 + 4, 2)  # the page has three rows, and says two
    assert "table sessions failed: " in corruption_of(tmp_path)


def test_an_unknown_format_is_refused_with_the_remedy(tmp_path: Path) -> None:
    with closing(Store(tmp_path, "n1")) as store:
        store._put_meta("format", 99)
    with pytest.raises(StoreBroken, match=r"format 99.* install") as caught:
        Store(tmp_path, "n1")
    assert not isinstance(caught.value, StoreCorrupt), "the store is whole"


def test_a_quarantined_store_is_whole_and_the_next_one_is_new(tmp_path: Path) -> None:
    killed_after(tmp_path, 5)
    (tmp_path / "food.db-journal").write_bytes(b"hot")
    target = quarantine(tmp_path, "this store was copied", "20300101-000000")
    (saved,) = watermark.files(target)
    assert {path.name for path in target.iterdir()} == {"food.db", "food.db-journal", "food.db-wal", saved.name, "why"}
    assert (target / "why").read_text() == "this store was copied\n"
    (target / "food.db-journal").unlink()
    old, new = reopen(target), reopen(tmp_path)
    assert old.log.last.index == 5 and new.log.last == START
    assert old.member.store != new.member.store and new.starts == 1


def test_several_stores_are_quarantined_in_one_second(tmp_path: Path) -> None:
    places = set()
    for _ in range(3):
        reopen(tmp_path)
        places.add(quarantine(tmp_path, "why", "20300101-000000"))
    assert len(places) == 3


def test_a_failed_quarantine_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reopen(tmp_path)

    def fails(*_: Any) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "rename", fails)
    with pytest.raises(StoreBroken, match="quarantine"):
        quarantine(tmp_path, "why", "20300101-000000")
