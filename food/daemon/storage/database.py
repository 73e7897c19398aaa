"""The store's SQLite file: exclusive, durable at every commit, and checked for damage before it is used.

Knows SQLite, and nothing of what the tables mean (food/daemon/storage/store.py). SQLite's pages have no checksums, so
every row has one of its own, in the column `sum`.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Any

from food.daemon.storage import sqlite_wal
from food.daemon.storage.errors import StoreBroken, StoreCorrupt, describe, is_damage

FILES = ("food.db", "food.db-wal", "food.db-shm", "food.db-journal")
READ_BYTES = 1024 * 1024  # read from a file between two heartbeats
# A checkpoint copies the write-ahead log into the database. It runs between saves: its two fsyncs delay no answer.
CHECKPOINT_BYTES = 8 * 1024 * 1024
CHECKPOINT_LOW_SPACE_BYTES = 1024 * 1024  # earlier while the disk is nearly full: the log's space is reused sooner
WAL_KEPT_BYTES_MAX = 2 * CHECKPOINT_BYTES


class Database:
    """One open SQLite file. `uncheckpointed_bytes` estimates the write-ahead log; callers add what they write."""

    def __init__(self, path: Path):
        self.path = path
        self.uncheckpointed_bytes = 0
        self.low_on_space = False  # whether the disk is nearly full: then space is reclaimed sooner
        self.feed_watchdog: Callable[[], None] = lambda: None  # called during long work, for the watchdog
        self._wal_path = path.with_name("food.db-wal")
        self._connection: sqlite3.Connection | None = None
        self._opened: dict[Path, os.stat_result] = {}  # the files that SQLite writes to

    # --- Opening ---

    def open(self) -> None:
        """Creates the file if there is none. Raises StoreBroken, StoreCorrupt, sqlite3.Error and OSError."""
        # Both checks come before SQLite opens the file: it would silently drop every transaction after a bad frame.
        self._check_header()
        self._check_wal()
        self._connection = sqlite3.connect(self.path, isolation_level=None, timeout=1)
        self._configure()

    def open_in_memory(self) -> None:
        """An empty database without any file."""
        self._connection = sqlite3.connect(":memory:", isolation_level=None)

    def _check_header(self) -> None:
        """SQLite treats a database with a later "write version" as read-only, without an error that says so."""
        if self.path.exists():
            with self.path.open("rb", buffering=0) as file:
                head = file.read(20)
            version = head[18:19]
            if head.startswith(b"SQLite format 3\0") and version > b"\2":  # SQLite itself reports any other header
                raise StoreCorrupt(f"{self.path}: its header names write version {version.hex()}")

    def _check_wal(self) -> None:
        try:
            damaged_at = sqlite_wal.find_damage(self._wal_path)
        except OSError as error:
            raise StoreBroken(describe(self._wal_path, error)) from error
        if damaged_at is not None:
            raise StoreCorrupt(f"{self._wal_path}: damaged at byte {damaged_at}, with good frames after it")

    def _configure(self) -> None:
        self.execute("PRAGMA locking_mode=EXCLUSIVE")
        if not self.execute("PRAGMA page_count").fetchone()[0]:  # only a new file can get the map for defragmenter.py
            self.execute("PRAGMA auto_vacuum=INCREMENTAL")
        mode = self.execute("PRAGMA journal_mode=WAL").fetchone()[0]
        self.execute("PRAGMA synchronous=FULL")
        level = self.execute("PRAGMA synchronous").fetchone()[0]
        if (mode, level) != ("wal", 2):
            raise StoreBroken(f"{self.path}: this SQLite or file system offers no WAL ({mode}, {level})")
        self.execute("PRAGMA wal_autocheckpoint=0")
        self.execute(f"PRAGMA journal_size_limit={WAL_KEPT_BYTES_MAX}")
        self.execute("PRAGMA cache_size=-16384")
        # Debian's SQLite overwrites deleted rows with zeros: dropping 1 GiB took 16 s, and takes 0.5 s without it.
        self.execute("PRAGMA secure_delete=OFF")
        try:
            sqlite_wal.rewrite(self._wal_path)  # now that SQLite holds the lock
        except OSError as error:
            raise StoreBroken(describe(self._wal_path, error)) from error
        # Begin with an empty log, so that no frame of an interrupted transaction can be taken for one of ours.
        self.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()

    # --- Statements ---

    def execute(self, statement: str, *values: Any) -> sqlite3.Cursor:
        assert self._connection is not None
        return self._connection.execute(statement, values)

    def run_script(self, statements: str) -> None:
        """Outside a transaction. Unlike `execute`, it runs each statement to its end."""
        assert self._connection is not None and not self._connection.in_transaction
        self._connection.executescript(statements)

    def execute_many(self, statement: str, rows: Iterable[tuple[Any, ...]]) -> None:
        assert self._connection is not None
        self._connection.executemany(statement, rows)

    def rows(self, query: str) -> Iterator[Any]:
        return iter(self.execute(query))

    def tables(self) -> list[str]:
        return [name for (name,) in self.rows("SELECT name FROM sqlite_master WHERE type = 'table'")]

    def replace_rows(self, table: str, rows: Iterable[tuple[int, bytes]]) -> None:
        """Writes rows of a table whose columns are a number, data and checksum."""
        complete = [(number, data, checksum(number, data)) for number, data in rows]
        self.execute_many(f"INSERT OR REPLACE INTO {table} VALUES (?, ?, ?)", complete)
        self.uncheckpointed_bytes += sum(len(data) for _, data, _ in complete)

    # --- The write-ahead log ---

    def checkpoint_if_due(self) -> None:
        """Copies the write-ahead log into the database once it has grown. Raises StoreBroken."""
        if self.uncheckpointed_bytes < (CHECKPOINT_LOW_SPACE_BYTES if self.low_on_space else CHECKPOINT_BYTES):
            return
        try:
            self.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
        except sqlite3.Error as error:
            raise self.failure("the checkpoint of the write-ahead log", error) from error
        self.uncheckpointed_bytes = 0

    # --- Failures ---

    def record_file_identities(self) -> None:
        """To be called after the first commit, for `check_files`. Raises OSError."""
        self._opened = {path: path.stat() for path in (self.path, self._wal_path)}

    def check_files(self) -> None:
        """Raises StoreBroken if a file was moved, deleted or replaced, and OSError.

        SQLite would go on writing to it, and the next start would find none of these writes.
        """
        for path, opened in self._opened.items():
            with contextlib.suppress(FileNotFoundError):
                if os.path.samestat(opened, path.stat()):
                    continue
            raise StoreBroken(f"{path} was moved, deleted or replaced while food ran: stop it first")

    def check_readable(self) -> None:
        """Reads every file of the store, and raises StoreBroken if that fails.

        This gives up the process's locks: closing a file drops all POSIX locks that the process has on it.
        """
        for name in FILES:
            path = self.path.with_name(name)
            try:
                with contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                    while file.read(READ_BYTES):
                        self.feed_watchdog()
            except OSError as error:
                raise StoreBroken(describe(path, error)) from error

    def failure(self, what: str, error: Exception) -> StoreBroken:
        """The exception with which this process must end.

        Some damage shows only when a save meets it, such as a damaged index. Called corrupt, the store is quarantined;
        otherwise the next process would start on it and end in the same way.
        """
        text = f"{what} failed: {describe(self.path, error)}"
        if not getattr(error, "sqlite_errorname", "").startswith("SQLITE_CORRUPT"):
            return StoreBroken(text)
        try:
            self.check_readable()  # SQLite reports a failed read as corruption, too
            if self._connection and self._connection.in_transaction:
                self.execute("ROLLBACK")
            found = self.execute("PRAGMA integrity_check(1)").fetchone()[0]
            damaged = is_damage(self.path, found)
        except (StoreBroken, sqlite3.Error) as further:
            return StoreBroken(f"{text}; {further}")
        return StoreCorrupt(f"{text}: {found}") if damaged else StoreBroken(text)


def checksum(key: int | str, data: bytes) -> bytes:
    """Covers the row's key as well, so that rows which changed places are noticed."""
    return blake2b(data, digest_size=8, key=str(key).encode()[:64]).digest()


def verify(key: int | str, data: bytes, stored: bytes, what: str) -> None:
    """Raises ValueError if the row's checksum is not that of its key and data."""
    if stored != checksum(key, data):
        raise ValueError(f"the checksum of {what} does not fit")
