"""Reads what is left of a damaged store, for `food salvage --allow-damage`, and records what cannot be trusted."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack

from food.core.raft.messages import Entry, Epoch, Position
from food.core.state.leases import unpack_record
from food.core.state.machine import IMPORT, TRAIL, USERS, State
from food.core.state.rows import StateBuilder, StateMetadata, is_same_hash
from food.daemon.storage import damaged_segments, sqlite_wal
from food.daemon.storage.damaged_copy import copy_readable
from food.daemon.storage.database import FILES, Database, checksum
from food.daemon.storage.errors import StoreCorrupt, classify
from food.daemon.storage.salvage import DiskRows, Salvage, ScratchFailed
from food.daemon.storage.segments import KEY, REVISION, StateRow
from food.daemon.storage.store import FORMAT, META_DEFAULTS, unpack_log_row

# What it means if a table has lost rows. For the segments, the state hash tells whether any of them was current.
LOST_ROWS = {
    "log": "a part of the log is lost, so the latest writes may be missing",
    "sessions": "some sessions, leases or users are lost: after a restore, check `foodctl auth status`",
}


class DamagedSalvage(Salvage):
    """A `Salvage` that continues after damage. It works on a copy, because SQLite drops a damaged write-ahead log.

    Afterward, `suspect_keys` has the keys that were read from a damaged segment, and `losses` describes other damage.
    If both are empty, the damage did not affect the result.
    """

    def __init__(self, directory: Path, rows: DiskRows, scratch: Path):
        self.suspect_keys: set[bytes] = set()
        self.losses: list[str] = []
        self._copy = scratch / FILES[0]
        self._newest_revision = 0  # of the rows in intact segments
        self._knows_applied_index = True
        super().__init__(directory, rows)
        if self.losses and not rows:
            raise StoreCorrupt(f"no key is left in {self.path}: use another node's store, or restore a backup")

    def _database(self) -> Database:
        if sqlite_wal.find_damage(self.path.with_name(FILES[1])) is not None:
            self.losses.append("the write-ahead log is damaged, so the latest writes are missing")
        try:
            tables = copy_readable(self.path, self._copy)
        except (OSError, sqlite3.Error) as error:
            classified = classify(self.path, error)
            raise (classified if isinstance(classified, StoreCorrupt) else ScratchFailed(str(error))) from error
        self.losses += [loss for table, loss in LOST_ROWS.items() if table in tables]
        return Database(self._copy)

    def _run_sqlite_quick_check(self) -> None:
        try:
            super()._run_sqlite_quick_check()
        except (ValueError, sqlite3.DatabaseError):
            self.losses.append("SQLite's own pages are damaged, so the latest writes may be missing")

    def _get_meta(self, name: str) -> Any:
        """Return a row of the metadata even if its checksum is wrong, or a substitute if it cannot be read."""
        with contextlib.suppress(ValueError, TypeError, sqlite3.DatabaseError):
            return super()._get_meta(name)
        with contextlib.suppress(ValueError, TypeError, sqlite3.DatabaseError):
            value = msgpack.unpackb(self._db.execute("SELECT value FROM meta WHERE name = ?", name).fetchone()[0])
            self.losses.append(f"the checksum of {name} does not match, so the revision and the position may be wrong")
            return value
        if name == "state":
            self._knows_applied_index = False
            self.losses.append(
                "the metadata is lost, so the last second's writes may be missing, and the position is 0"
            )
            return [0, self._newest_revision, "0"]
        return {"format": FORMAT, "store": "", **META_DEFAULTS}[name]

    def _segment_rows(self) -> Iterator[StateRow]:
        for _, is_intact, rows in damaged_segments.read_newest_first(self._db):
            if is_intact:
                self._newest_revision = max([self._newest_revision, *(row[REVISION] for row in rows)])
            else:
                self.suspect_keys |= {row[KEY] for row in rows if not self.rows.has_row_or_deletion(row[KEY])}
            yield from rows

    def _restore_state(self, state: State, builder: StateBuilder) -> None:
        """Restore the state from the intact records. If it has the stored hash, no key is suspect after all."""
        with contextlib.suppress(sqlite3.DatabaseError, TypeError):  # the quick check has reported that
            for number, data, stored_sum in self._db.execute("SELECT id, data, sum FROM sessions"):
                if stored_sum == checksum(number, data):
                    builder.records[number] = data
                elif number == USERS:
                    self.losses.append("the users and roles are lost, so a restore leaves authentication disabled")
                elif number not in (IMPORT, TRAIL):
                    self.losses.append("a client session or lease is lost, so its latest writes may be missing")
        self._drop_keys_of_lost_leases(builder)
        applied, revision, state_hash, *version_2_fields = self._get_meta("state")
        metadata = StateMetadata(revision, int(state_hash, 16), *version_2_fields)
        state.restore(applied, metadata, builder, verify=False)
        if is_same_hash(state.hash, metadata.hash):
            self.suspect_keys.clear()
        elif self._knows_applied_index:
            self.losses.append("the checksum over all keys does not match, so some are wrong, outdated or missing")

    def _drop_keys_of_lost_leases(self, builder: StateBuilder) -> None:
        """Remove the keys whose lease has no intact record, because nothing would ever delete them."""
        leases = {
            lease for number, data in builder.records.items() if number < 0 for lease in unpack_record(number, data)
        }
        lost_keys = [key for lease_id in builder.leased.keys() - leases for key in builder.leased.pop(lease_id)]
        for key in lost_keys:
            del self.rows[key]
        if lost_keys:
            self.losses.append(f"keys are left out because their leases are lost: {len(lost_keys):,}")

    def _saved_entries(self) -> Iterator[tuple[int, tuple[Entry, ...]]]:
        """Yield the rows of the log that the keys do not reflect yet, up to the first damaged one."""
        if not self._knows_applied_index:  # an entry that is applied twice could invent a value
            return
        next_index = self._state.applied + 1
        start = "SELECT coalesce(max(first), 0) FROM log WHERE first <= ?"
        query = f"SELECT first, data, sum FROM log WHERE first >= ({start}) ORDER BY first"
        try:
            for first, data, stored_sum in self._db.execute(query, next_index):
                if stored_sum != checksum(first, data):
                    continue  # if its entries are needed, the next row or the log's end shows that
                if first > next_index:
                    break
                commit, entries = unpack_log_row(first, data)
                next_index = max(next_index, entries[-1].index + 1)
                yield commit, entries
            is_complete = next_index > (self._db.execute("SELECT max(last) FROM log").fetchone()[0] or 0)
        except (sqlite3.DatabaseError, TypeError):
            is_complete = False
        if not is_complete:
            self.losses.append(f"the log is damaged, so the writes from entry {next_index} on are missing")

    def _check_log_end(self) -> None:
        try:
            super()._check_log_end()
        except ValueError as error:
            self.losses.append(str(error))

    def _apply_log(self) -> Position:
        (epoch, _), _ = self._get_meta("base")
        for _, entries in self._saved_entries():
            for entry in entries:
                epoch = entry.epoch
                self._apply(entry)
        return Position(Epoch(*epoch), self._state.applied)
