"""Seeded defects of the store, each of which a test of the store must notice.

The simulator does not run the store, because it has a simulated disk. Each row of the table names a defect and the test
that passes without it and fails with it.
"""

from __future__ import annotations

import gc
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from simulator.defects import replaced
from support.marks import only_long
from support.stores import (
    MEMBERS,
    ONE,
    TWO,
    applied,
    entries_of,
    put_entries,
    reopen,
    staged,
)
from unit.daemon.storage import test_database, test_segments, test_sqlite_wal, test_staging, test_store

from food.core.raft.log import pack_members
from food.core.raft.messages import Position
from food.core.raft.ready import Save
from food.core.raft.snapshot import StagedChunk
from food.daemon.storage import sqlite_wal, store
from food.daemon.storage.database import Database
from food.daemon.storage.errors import StoreBroken
from food.daemon.storage.segments import Segments
from food.daemon.storage.staging import Staging
from food.daemon.storage.store import Store

Check = Callable[[Path], None]


def acknowledged_before_fsync(original: Any, self: Database) -> None:
    original(self)
    self.execute("PRAGMA synchronous=OFF")


def saved_in_many_transactions(original: Any, self: Store, save: Save) -> None:
    try:
        self._write(save)
    except sqlite3.Error as error:
        raise StoreBroken(str(error)) from error


def went_on_after_a_failed_save(original: Any, self: Store, save: Save) -> None:
    with suppress(StoreBroken):
        original(self, save)


def snapshot_installed_while_it_arrives(original: Any, self: Staging, piece: StagedChunk) -> None:
    original(self, piece)
    state = Segments(self._db)
    state.recover()
    state.append(piece.rows)


def sessions_missing_from_the_snapshot(original: Any, self: Database, table: str, rows: Any) -> None:
    original(self, table, rows if table == "sessions" else [])


def snapshots_mixed(original: Any, self: Staging) -> None:
    if self._records or self._keys:
        self._records = self._keys = 0  # but the rows that were staged stay
    else:
        original(self)


def incomplete_snapshot_installed(original: Any, self: Staging, snapshot: Any) -> Segments:
    self._records, self._keys = snapshot.records, snapshot.keys
    found: Segments = original(self, snapshot)
    return found


def suffix_behind_a_snapshot_lost(original: Any, self: Store, save: Save) -> None:
    if save.snapshot:
        save.entries = []
    original(self, save)


def truncation_drops_the_whole_row(original: Any, self: Store, index: int, commit: int) -> None:
    self._db.execute("DELETE FROM log WHERE last >= ?", index)


def truncation_and_replacement_in_two_transactions(original: Any, self: Store, index: int, commit: int) -> None:
    original(self, index, commit)
    self._db.execute("COMMIT")
    self._db.execute("BEGIN IMMEDIATE")


def compaction_keeps_another_list(original: Any, self: Store, name: str, value: Any) -> None:
    if name == "base" and value[1]:
        value = [value[0], pack_members(MEMBERS._replace(number=7))]
    original(self, name, value)


def start_not_counted(original: Any, self: Store, name: str, value: Any) -> None:
    if name != "starts" or value == 0:
        original(self, name, value)


def promise_not_saved(original: Any, self: Store, name: str, value: Any) -> None:
    if name != "promise" or not value[0]:
        original(self, name, value)


def current_rows_swept(original: Any, self: Segments, *args: Any) -> list[Any]:
    original(self, *args)
    return []


def deletions_not_flushed(original: Any, self: Segments, rows: Any) -> None:
    original(self, [row for row in rows if row[1] is not None])


def checksums_not_compared(original: Any, *args: Any) -> None:
    return None


def write_ahead_log_not_checked(original: Any, *args: Any) -> None:
    return None


def failed_replacement_keeps_the_old_entries(tmp_path: Path) -> None:
    """Truncating the log and appending other entries is one transaction."""
    with closing(Store(tmp_path, "n1")) as store:
        store.save(Save(entries=put_entries(1, 5), promise=ONE))
        with pytest.raises(StoreBroken):
            store.save(Save(truncate_from=4, entries=put_entries(1, 1, TWO), promise=TWO))
    assert entries_of(reopen(tmp_path).log) == put_entries(1, 5)


def keys_of_another_snapshot(tmp_path: Path) -> None:
    """Rows staged for a larger snapshot do not appear in the next one."""
    pieces, _ = staged(applied(9)[0], Position(TWO, 9))
    donor, _ = applied(7)
    others, snapshot = staged(donor, Position(TWO, 7))
    with closing(Store(tmp_path, "n1")) as store:
        for save in [*pieces, *others]:
            store.save(save)
        store.save(Save(snapshot=snapshot, promise=TWO, commit=7))
    assert reopen(tmp_path).state.rows == donor.rows


def flipped_checksum(tmp_path: Path) -> None:
    statement = "UPDATE log SET data = CAST(data || x'00' AS BLOB)"
    test_store.test_rows_that_food_did_not_write_are_noticed(tmp_path, statement, "checksum of log entries 1 to 10")


def flipped_frame(tmp_path: Path) -> None:
    test_sqlite_wal.test_damage_in_the_middle_of_the_write_ahead_log_is_corruption(tmp_path, 0.3)


def segments(tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        test_segments.test_segments_hold_the_state_and_not_much_more(tmp_path, monkeypatch, 0)


def truncation_inside_a_row(tmp_path: Path) -> None:
    test_store.test_truncation_inside_a_row_keeps_its_earlier_entries(tmp_path, 500)


WHOLE_SNAPSHOT: Check = test_staging.test_a_snapshot_replaces_everything_in_one_transaction
INCOMPLETE_SNAPSHOT: Check = test_staging.test_an_incomplete_snapshot_is_not_installed
SAVED_META: Check = test_store.test_log_promise_commit_and_memory_of_peers_come_back
DEFECTS: tuple[tuple[Callable[..., Any], Any, str, Check], ...] = (
    (acknowledged_before_fsync, Database, "_configure", test_database.test_the_pragmas_are_in_force),
    (saved_in_many_transactions, Store, "save", failed_replacement_keeps_the_old_entries),
    (went_on_after_a_failed_save, Store, "save", test_database.test_a_full_disk_is_fatal_and_named),
    (snapshot_installed_while_it_arrives, Staging, "add", WHOLE_SNAPSHOT),
    (sessions_missing_from_the_snapshot, Database, "replace_rows", WHOLE_SNAPSHOT),
    (suffix_behind_a_snapshot_lost, Store, "_write", WHOLE_SNAPSHOT),
    (snapshots_mixed, Staging, "_begin", keys_of_another_snapshot),
    (incomplete_snapshot_installed, Staging, "install", INCOMPLETE_SNAPSHOT),
    (truncation_drops_the_whole_row, Store, "_truncate", truncation_inside_a_row),
    (truncation_and_replacement_in_two_transactions, Store, "_truncate", failed_replacement_keeps_the_old_entries),
    (
        compaction_keeps_another_list,
        Store,
        "_put_meta",
        test_store.test_a_compaction_keeps_the_member_list_of_its_position,
    ),
    (start_not_counted, Store, "_put_meta", test_store.test_a_new_store_is_blank_and_keeps_its_id),
    (promise_not_saved, Store, "_put_meta", SAVED_META),
    (current_rows_swept, Segments, "_sweep", segments),
    (deletions_not_flushed, Segments, "append", segments),
    (checksums_not_compared, store, "verify", flipped_checksum),
    (write_ahead_log_not_checked, sqlite_wal, "find_damage", flipped_frame),
)


@pytest.fixture(scope="module")
def passed() -> Iterator[set[Check]]:
    """Provide the set of checks that have passed without a defect. Several defects share a check."""
    yield set()
    gc.collect()  # the stores that the defects left open: here, and not in the middle of another test


@only_long
@pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")  # Python 3.13, of a store that a defect opens
@pytest.mark.parametrize(("defect", "target", "name", "check"), DEFECTS, ids=[row[0].__name__ for row in DEFECTS])
def test_a_defect_of_the_store_is_noticed(
    tmp_path: Path, passed: set[Check], defect: Callable[..., Any], target: Any, name: str, check: Check
) -> None:
    for directory in ("without", "with"):
        (tmp_path / directory).mkdir()
    if check not in passed:
        check(tmp_path / "without")
        passed.add(check)
    with replaced(target, name, defect), pytest.raises((AssertionError, StoreBroken, pytest.fail.Exception)):
        check(tmp_path / "with")
