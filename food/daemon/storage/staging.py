"""Stages incoming snapshots in the store, and gradually deletes the tables that they replace.

A snapshot's chunks are saved as they arrive, in separate tables that the state does not see. Once all have arrived, the
tables are renamed in one short transaction, regardless of the number of keys. Anything staged before a restart is
discarded, because the sender starts over.
"""

from __future__ import annotations

from food.core.raft.messages import START
from food.core.raft.snapshot import SnapshotHeader, StagedChunk
from food.daemon.storage.database import Database
from food.daemon.storage.segments import Segments

SEGMENTS = "segments (number INTEGER PRIMARY KEY, data BLOB NOT NULL, sum BLOB NOT NULL)"
SESSIONS = "sessions (id INTEGER PRIMARY KEY, data BLOB NOT NULL, sum BLOB NOT NULL)"
DISCARDED = "discarded_"  # prefix of segment tables that await deletion
# How much of a discarded table one save deletes. Deleting it all at once could exceed the watchdog timeout.
DELETE_ROWS_MAX = 100
DELETE_BYTES_MAX = 1024 * 1024
DELETE_WAL_BYTES = 64 * 1024  # about what such a deletion adds to the write-ahead log


class Staging:
    """Manages the tables of a snapshot that is being received, and the discarded tables that await deletion."""

    def __init__(self, db: Database):
        self._db = db
        self._segments = Segments(db, "staged_segments")
        self._records = self._keys = 0
        self._discarded: list[str] = []
        self.is_receiving = False  # a part of a snapshot is staged

    def add(self, chunk: StagedChunk) -> None:
        if chunk.number == 0:
            self._begin()
            self.is_receiving = chunk.at != START  # that position only discards the staged chunks
        self._segments.append(chunk.rows)
        self._db.replace_rows("staged_sessions", chunk.records)
        self._records += len(chunk.records)
        self._keys += len(chunk.rows)

    def _begin(self) -> None:
        self.discard()
        self._db.execute(f"CREATE TABLE staged_{SEGMENTS}")
        self._db.execute(f"CREATE TABLE staged_{SESSIONS}")
        self._segments = Segments(self._db, "staged_segments")
        self._records = self._keys = 0

    def install(self, snapshot: SnapshotHeader) -> Segments:
        """Replace the state's tables with those of the fully received snapshot, and return the new table of keys."""
        staged, announced = (self._records, self._keys), (snapshot.records, snapshot.keys)
        assert staged == announced, f"snapshot has {staged} (sessions and leases, keys), but announced {announced}"
        self._discard_table("segments")
        self._db.execute("DROP TABLE sessions")
        self.is_receiving = False
        self._segments.rename("segments")
        self._db.execute("ALTER TABLE staged_sessions RENAME TO sessions")
        installed, self._segments = self._segments, Segments(self._db, "staged_segments")
        return installed

    def empty_segments(self) -> Segments:
        """Replace the SQLite table that holds the state's keys with an empty one, and return the new table.

        The old table is deleted gradually, during later saves.
        """
        self._discard_table("segments")
        self._db.execute(f"CREATE TABLE {SEGMENTS}")
        return Segments(self._db)

    # --- Discarded tables ---

    def discard(self) -> None:
        """Abandon any partly received snapshot, and list the obsolete tables that later saves delete gradually."""
        tables = self._db.tables()
        self._discarded = [name for name in tables if name.startswith(DISCARDED)]
        if "staged_segments" in tables:
            self._discard_table("staged_segments")
            self._db.execute("DROP TABLE staged_sessions")

    def _discard_table(self, table: str) -> None:
        number = max((int(name.removeprefix(DISCARDED)) for name in self._discarded), default=0) + 1
        self._db.execute(f"ALTER TABLE {table} RENAME TO {DISCARDED}{number}")
        self._discarded.append(f"{DISCARDED}{number}")

    @property
    def has_obsolete_tables(self) -> bool:
        return bool(self._discarded)

    def cleanup_step(self) -> None:
        """Delete a bounded number of rows from one obsolete table of keys, or drop the table once it is empty."""
        if not self._discarded:
            return
        table = self._discarded[0]
        last_segment, size = None, 0
        query = f"SELECT number, coalesce(length(data), 0) FROM {table} LIMIT {DELETE_ROWS_MAX}"
        for number, length in self._db.execute(query).fetchall():
            last_segment, size = number, size + length
            if size >= DELETE_BYTES_MAX:
                break
        if last_segment is None:
            self._db.execute(f"DROP TABLE {table}")
            self._discarded.pop(0)
        else:
            self._db.execute(f"DELETE FROM {table} WHERE number <= ?", last_segment)
        self._db.uncheckpointed_bytes += DELETE_WAL_BYTES
