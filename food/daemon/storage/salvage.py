"""Reads a store for `food salvage`, even one too large for memory. No daemon may run; the content is not changed.

The keys are copied to a scratch database, where the core's own `State` applies the log to them. The whole log is
applied: the saved commit index trails what was acknowledged, and the outcome of later writes is undetermined anyway.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, MutableMapping, Sequence
from pathlib import Path
from typing import Any, cast

import msgpack

from food.core.raft.local_metadata import LocalMetadata, LogEnd
from food.core.raft.log import unpack_members, unpack_version
from food.core.raft.messages import COMMAND, MEMBERS, VERSION, Entry, Epoch, MemberList, Position
from food.core.raft.replica_state import LOST_REVISIONS, LogTooNew
from food.core.requests.restore_guard import has_temporary_root
from food.core.state.commands import LOG_VERSION
from food.core.state.deletion import Deletion
from food.core.state.machine import State
from food.core.state.rows import Row, StateBuilder
from food.daemon.storage.database import FILES, Database, check_not_emptied, checksum
from food.daemon.storage.errors import StoreBroken, classify
from food.daemon.storage.segments import Segments, StateRow
from food.daemon.storage.store import FORMAT_SEGMENTS, FORMATS_READ, METADATA_PREFIX, Store


class ScratchFailed(Exception):
    """The scratch database failed. That says nothing about the store."""


class DiskRows(MutableMapping[bytes, Row]):
    """A mapping of keys to rows that is kept in a scratch SQLite database, for stores too large for memory.

    While a store is copied in, newest rows first, a deleted key is kept as NULL so that its older rows are ignored.
    `drop_deleted` then removes those keys.
    """

    def __init__(self, path: Path):
        self._db = sqlite3.connect(path, isolation_level=None)
        for setting in ("journal_mode=OFF", "synchronous=OFF", "secure_delete=OFF", "cache_size=-8192"):
            self._db.execute(f"PRAGMA {setting}")
        self._db.execute("CREATE TABLE rows (key BLOB PRIMARY KEY, row BLOB)")
        self._db.execute("BEGIN")

    def _execute(self, statement: str, values: Sequence[Any] = ()) -> sqlite3.Cursor:
        try:
            return self._db.execute(statement, values)
        except sqlite3.Error as error:
            raise ScratchFailed(str(error)) from error

    def add_if_absent(self, key: bytes, row: Row | None) -> bool:
        """Insert a row unless its key was already added, and return whether it was inserted."""
        return bool(self._execute("INSERT OR IGNORE INTO rows VALUES (?, ?)", (key, row)).rowcount)

    def has_row_or_deletion(self, key: bytes) -> bool:
        return self._execute("SELECT 1 FROM rows WHERE key = ?", (key,)).fetchone() is not None

    def drop_deleted(self) -> None:
        for (key,) in self._execute("SELECT key FROM rows WHERE typeof(row) = 'null'"):
            del self[key]

    def __getitem__(self, key: bytes) -> Row:
        found = self._execute("SELECT row FROM rows WHERE key = ?", (key,)).fetchone()
        if found is None:
            raise KeyError(key)
        return Row(found[0])

    def __setitem__(self, key: bytes, row: Row) -> None:
        self._execute("INSERT OR REPLACE INTO rows VALUES (?, ?)", (key, row))

    def __delitem__(self, key: bytes) -> None:
        self._execute("DELETE FROM rows WHERE key = ?", (key,))

    def __iter__(self) -> Iterator[bytes]:
        return self.between(b"", None)

    def __len__(self) -> int:
        return self.count(b"", None)

    def between(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        return (key for (key,) in self._select("key", start, end, "ORDER BY key"))

    def count(self, start: bytes, end: bytes | None) -> int:
        return int(self._select("count(*)", start, end).fetchone()[0])

    def _select(self, what: str, start: bytes, end: bytes | None, order: str = "") -> sqlite3.Cursor:
        where, bounds = ("key >= ?", [start]) if end is None else ("key >= ? AND key < ?", [start, end])
        return self._execute(f"SELECT {what} FROM rows WHERE {where} {order}", bounds)

    def close(self) -> None:
        self._db.close()


class _DiskKeys:
    """A replacement for `State.keys` that reads from the scratch database, which keeps the keys sorted itself."""

    def __init__(self, rows: DiskRows):
        self._rows = rows

    def add(self, key: bytes) -> None:
        pass

    def remove(self, key: bytes) -> None:
        pass

    def between(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        return self._rows.between(start, end)


class _DiskState(State):
    """A `State` whose rows are on disk, and which tracks no history or changes.

    Only sessions, leases and the names of leased keys stay in memory.
    """

    def use_disk_rows(self, rows: DiskRows) -> None:
        self._disk = rows
        self.rows, self.keys = cast(Any, rows), cast(Any, _DiskKeys(rows))

    def count(self, start: bytes, end: bytes | None) -> int:
        return self._disk.count(start, end)

    def check_written_keys(self, keys: Iterable[bytes]) -> None:
        """Verify nothing, because no row stays in memory."""

    def _record_change(self, key: bytes, old: Row | None, row: Row | None) -> None:
        self._has_written = True

    def _delete_when_prepared(self, pending: Deletion) -> int:
        """Delete the keys one by one, because a preparation would hold all their values in memory."""
        keys = [*pending.remaining_keys]
        for key in keys:
            self.delete(key)
        return len(keys)

    def page(
        self, start: bytes, end: bytes | None, limit: int, keys_only: bool, page_bytes: int = 0
    ) -> tuple[list[Any], bytes | None]:
        """Return no rows for a transaction's get. Nobody receives its result, and the rows may not fit into memory."""
        return [], None

    def _record_created(self, rows: dict[bytes, Row]) -> None:
        pass

    def _record_new_rows_for_views_and_flush(self, rows: Mapping[bytes, Row]) -> None:
        pass

    def _record_row_for_views_and_flush(self, key: bytes, row: Row | None) -> None:
        pass


class Salvage(Store):
    """An offline reader that copies a store's keys to a scratch database and applies its whole log to them.

    Afterward, `rows` has all keys, `revision` is their revision, and `last` is the position of the last log entry.
    """

    def __init__(self, directory: Path, rows: DiskRows):
        """Copy the keys of the store in `directory` to `rows`, and apply its whole log.

        Raises StoreBroken, StoreCorrupt, LogTooNew, or ScratchFailed if `rows` cannot be written.
        """
        self.path, self.rows = directory / "food.db", rows
        if not any((directory / name).is_file() for name in FILES[:2]):
            raise StoreBroken(
                f"{self.path} does not exist: the path must be food's data directory, such as /var/lib/food/food"
            )
        self._db = self._database()
        self._state = _DiskState()
        self._members: MemberList | None = None
        with contextlib.closing(self._db):
            try:
                self._db.open_for_reading()  # after a checkpoint, a start could no longer drop a torn last save
                self._db.execute("BEGIN EXCLUSIVE")
                self._read_state()
                self.last = self._apply_log()
                self._check_log_end()
            except (LogTooNew, ScratchFailed):
                raise
            except Exception as error:
                raise classify(self.path, error) from error
        imported = self._state.imported
        if imported.is_partial and imported.is_replacing:
            raise StoreBroken(
                f"{self.path} cannot be salvaged: foodctl restore --replace was unfinished; restore its file instead,"
                f" or the former keys, which it saved in {imported.replacement.saved_at.decode(errors='replace')}"
            )
        if imported.is_partial:
            raise StoreBroken(
                f"{self.path} cannot be salvaged: a restore was unfinished, so it lacks keys; restore that file again"
            )
        self.revision = self._state.revision
        self.users = self._state.access.table.to_wire()
        self.has_temporary_root = has_temporary_root(self._state)  # an unfinished restore made the shared key root
        self.leases = [[lease_id, lease.ttl_ms] for lease_id, lease in self._state.leases.items()]

    def _database(self) -> Database:
        check_not_emptied(self.path)
        return Database(self.path)

    def _segment_rows(self) -> Iterator[StateRow]:
        return Segments(self._db).newest_first()

    def _read_state(self) -> None:
        """Copy each key's newest row to the scratch database, and restore the rest of the state in memory."""
        stored_format = self._get_meta("format")
        if stored_format not in FORMATS_READ:
            raise StoreBroken(
                f"{self.path} has unknown format {stored_format}: install the version of food that wrote it"
            )
        self._run_sqlite_quick_check()
        builder = StateBuilder()
        has_segments = stored_format >= FORMAT_SEGMENTS
        stored_rows = self._segment_rows() if has_segments else self._db.execute("SELECT * FROM state")
        for key, value, *numbers in stored_rows:
            row = None if value is None else Row.of(key, value, *numbers)
            is_newest = self.rows.add_if_absent(key, row)
            if is_newest and row:
                builder.hash ^= row.hash
                builder.bytes += len(key) + row.size
                if row.lease:
                    builder.leased.setdefault(row.lease, set()).add(key)
                    builder.leased_bytes += len(key) + row.size
        self.rows.drop_deleted()
        self._restore_state(self._state, builder)
        self._state.use_disk_rows(self.rows)
        _require_version(self._state.log_version)

    def _apply_log(self) -> Position:
        """Apply all stored entries, committed or not, and return the last one's position. Raises ValueError."""
        (base_epoch, base_index), base_members = self._get_meta("base")
        last = Position(Epoch(*base_epoch), base_index)
        if base_members:
            self._on_members(unpack_members(base_members), applies=False)
        for _, entries in self._saved_entries():
            for entry in (entry for entry in entries if entry.index > base_index):
                if entry.index != last.index + 1:
                    raise ValueError(
                        f"gap in the stored replication log: entry {entry.index} follows entry {last.index}"
                    )
                last = Position(entry.epoch, entry.index)
                self._apply(entry)
        if self._state.applied != last.index or last.index < self._get_meta("commit"):
            raise ValueError(
                f"the stored replication log (entries {base_index} to {last.index}) contradicts the applied index "
                f"({self._state.applied}) or the commit index"
            )
        return last

    def _check_log_end(self) -> None:
        """Raise ValueError if the log had once gone further, according to the watermark or to an earlier start."""
        store_id = self._get_meta("store")
        lost = self._recorded_loss(store_id)
        saved = self._read_watermark(store_id)
        # Under a later promise, another primary's log may have replaced the entries that the watermark counts.
        if not lost and saved and self._get_meta("promise")[0] <= saved.promised_epoch:
            lost = saved.log_end
        if lost and not lost.is_reached_by(self.last):
            raise ValueError(f"the writes after log entry {self.last.index}, up to entry {lost.log_index}, are missing")

    def _recorded_loss(self, store_id: str) -> LogEnd | None:
        """Return how far the log had reached if a start has marked the store as having lost saves, else None."""
        rows = {}
        with contextlib.suppress(sqlite3.DatabaseError):  # other checks report a damaged table
            for name, value, stored_sum in self._db.execute("SELECT name, value, sum FROM meta"):
                if str(name).startswith(METADATA_PREFIX) and stored_sum == checksum(name, value):
                    rows[name.removeprefix(METADATA_PREFIX)] = tuple(msgpack.unpackb(value))
        return LocalMetadata.from_rows(store_id, rows).lost_saves

    def _apply(self, entry: Entry) -> None:
        """Apply one log entry to the salvaged state as a running node would, unless the state already includes it."""
        state, (index, _, kind, data) = self._state, entry
        if kind == MEMBERS:
            self._on_members(unpack_members(data), applies=index > state.applied)
        if index <= state.applied:
            return
        if kind == COMMAND:
            state.apply(index, data)
        elif kind == VERSION:
            _require_version(unpack_version(data))
            state.raise_log_version(index, unpack_version(data))
        else:
            state.skip(index)

    def _on_members(self, members: MemberList, applies: bool) -> None:
        if applies and self._members and members.cluster != self._members.cluster:
            self._state.revision += LOST_REVISIONS
        self._state.set_session_base(members.cluster)
        self._members = members


def _require_version(version: int) -> None:
    if version > LOG_VERSION:
        raise LogTooNew(version)
