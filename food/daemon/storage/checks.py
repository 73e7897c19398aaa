"""Verifies the files of a running daemon's store, one bounded step at a time. Only the scrubber process runs this.

The daemon must not: closing a second descriptor of the database would drop SQLite's lock.

The database file is read as of its last checkpoint, and the write-ahead log on its own. SQLite reads through the
kernel's cache, as a restart does. So `blocks` also compares every byte in that cache with what the device returns.

Each check takes the data directory and a request's arguments. It returns the cursor for its next step, or None at its
end. Tables are read newest row first, so that a check ends however fast rows are added.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from zlib import crc32

import msgpack

from food.daemon.storage import sqlite_wal
from food.daemon.storage.database import FILES, Database, verify
from food.daemon.storage.errors import StoreCorrupt, is_damage

STEP_BYTES = 8 * 1024 * 1024
READ_BYTES = 1024 * 1024  # a multiple of any device's block size, as O_DIRECT requires
ROW_BYTES = 4 * 1024  # the fixed cost of verifying a row, expressed in bytes
NUMBER_MAX = 2**63 - 1

_last_good_wal_crc: dict[Path, int] = {}  # an idle node's write-ahead log stays the same


def _read_device(path: Path, start: int = 0, end: int = NUMBER_MAX) -> Iterator[bytes]:
    """Yield a file's content from `start` to at least `end`, in blocks of READ_BYTES, bypassing the kernel's cache."""
    with path.open("rb", buffering=0) as cached, contextlib.ExitStack() as stack:
        block = stack.enter_context(mmap.mmap(-1, READ_BYTES))  # aligned to a page
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECT)
            stack.callback(os.close, descriptor)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            descriptor = cached.fileno()  # this file system has no O_DIRECT, so empty the cache instead
            os.posix_fadvise(descriptor, start, 0 if end == NUMBER_MAX else end - start, os.POSIX_FADV_DONTNEED)
        for offset in range(start, end, READ_BYTES):
            size = os.preadv(descriptor, [block], offset)
            yield block[:size]
            if size < READ_BYTES:
                return


def check_blocks(directory: Path, cursor: int | None) -> int | None:
    """Compare the database file on the device with the kernel's cached copy, from the offset `cursor` on."""
    path, offset = directory / FILES[0], cursor or 0
    with path.open("rb", buffering=0) as cached:
        for block in _read_device(path, offset, offset + STEP_BYTES):
            if block != os.pread(cached.fileno(), READ_BYTES, offset):
                raise StoreCorrupt(f"{path}: the device and the kernel's cache differ in the MiB after byte {offset}")
            if len(block) < READ_BYTES:
                return None
            offset += READ_BYTES
    return offset


def check_wal(directory: Path, cursor: None) -> None:
    """Verify the committed frames of the write-ahead log, both on the device and in the kernel's cache."""
    path = directory / FILES[1]
    cached, on_device = path.read_bytes(), b"".join(_read_device(path))
    is_cache_suspect = cached != on_device and cached == path.read_bytes()  # otherwise a save came in between
    for wal in (on_device, cached) if is_cache_suspect else (on_device,):
        if (crc := crc32(wal)) != _last_good_wal_crc.get(path):  # SQLite's checksum is far slower in Python
            if found := sqlite_wal.find_bad_committed_frame(wal):
                offset, salts = found
                raise StoreCorrupt(f"{path}: damaged at byte {offset} of generation {salts[0]:08x}")
            _last_good_wal_crc[path] = crc


def check_log(directory: Path, cursor: int | None) -> int | None:
    """Verify the rows of the log, from the one that begins with the entry `cursor` downward."""
    with _checkpointed(directory) as db:
        if "log" not in db.tables():  # a new store, before its first checkpoint
            return None
        size, newer_first = 0, None
        for first, last, data, stored_sum in _rows_downward(db, "log", "first, last, data, sum", cursor):
            verify(first, data, stored_sum, f"log entries {first} to {last}")
            row = msgpack.unpackb(data)
            runs = row[1] if type(row[0]) is int else row
            if first + sum(len(entries) for _, entries in runs) != last + 1 or newer_first not in (None, last + 1):
                raise ValueError(f"the log has a gap or an overlap after entry {last}")
            size += ROW_BYTES + len(data)
            if size >= STEP_BYTES and newer_first:
                return int(first)  # the next step reads this row again, to check what precedes it
            newer_first = first
    return None


def check_segments(directory: Path, cursor: int | None) -> int | None:
    """Verify the segments of the state, from the number `cursor` downward."""
    with _checkpointed(directory) as db:
        if "segments" not in db.tables():
            return None
        size, newer_number = 0, None
        for number, data, stored_sum in _rows_downward(db, "segments", "number, data, sum", cursor):
            verify(number, data, stored_sum, f"segment {number} of the state")
            if newer_number not in (None, number + 1):
                raise ValueError(f"segment {number + 1} of the state is missing")
            size += ROW_BYTES + len(data)
            if size >= STEP_BYTES and newer_number:
                return int(number)
            newer_number = number
    return None


def _rows_downward(db: Database, table: str, columns: str, cursor: int | None) -> Iterator[Any]:
    """Yield rows by their first column, from `cursor` downward. Raise ValueError if a search for a row misses it.

    No checksum covers the keys in SQLite's interior pages. A damaged one hides a row from searches and deletions, and
    can make a step begin above its cursor, so that the check would never end.
    """
    key, highest = columns.partition(",")[0], cursor or NUMBER_MAX
    for row in db.execute(f"SELECT {columns} FROM {table} WHERE {key} <= ? ORDER BY {key} DESC", highest):
        if row[0] > highest or not db.execute(f"SELECT 1 FROM {table} WHERE {key} = ?", row[0]).fetchone():
            raise ValueError(f"the search tree of table {table} is damaged near row {row[0]}")
        yield row


def check_tables(directory: Path, cursor: None, applied: int, last_index: int, segments: list[int]) -> None:
    """Verify the small tables, and that each table ends where it should, right after a checkpoint.

    `segments` has the first and the last segment's number, or is empty. A write that the disk has lost leaves valid
    checksums, but an older end.
    """
    with _checkpointed(directory) as db:
        for table in ("meta", "log", "sessions"):
            if is_damage(db.path, finding := db.execute(f"PRAGMA quick_check({table})").fetchone()[0]):
                raise ValueError(f"SQLite's check of table {table} failed: {finding}")
        for number, data, stored_sum in db.execute("SELECT id, data, sum FROM sessions"):
            verify(number, data, stored_sum, f"record {number} of the sessions, leases and users")
        meta = {}
        for name, value, stored_sum in db.execute("SELECT name, value, sum FROM meta"):
            verify(name, value, stored_sum, name)
            meta[name] = msgpack.unpackb(value)
        base_index = meta["base"][0][1]
        first = db.execute("SELECT min(first) FROM log").fetchone()[0] or base_index + 1
        last = db.execute("SELECT last FROM log ORDER BY first DESC LIMIT 1").fetchone() or (base_index,)
        ends = db.execute("SELECT (SELECT min(number) FROM segments), (SELECT max(number) FROM segments)").fetchone()
        found = meta["state"][0], max(*last, base_index), [number for number in ends if number is not None]
        if found != (applied, last_index, segments) or first > base_index + 1:
            raise ValueError(
                f"it has the applied index, last index and segments {found} and the log from {first},"
                f" instead of {applied, last_index, segments} and the log from {base_index + 1}"
            )


def check_history(directory: Path, cursor: int | None, files: list[tuple[str, int, int]]) -> None:
    """Verify history files, each given as its name, its size and the CRC of that many bytes."""
    for name, size, expected in files:
        path = directory / name
        try:
            copies = b"".join(_read_device(path, 0, size)), path.read_bytes()
        except FileNotFoundError:
            raise StoreCorrupt(f"{path} is missing") from None
        if any(crc32(data[:size]) != expected for data in copies):
            raise StoreCorrupt(f"the checksum of {path} does not match")


def check_start(directory: Path, cursor: None) -> None:
    """Load the checkpointed database as a start would, including the state hash. This takes seconds for each GiB."""
    from food.daemon.storage.trial_start import TrialStart  # it would double this process's memory

    with _checkpointed(directory) as db:
        TrialStart(db)


@contextlib.contextmanager
def _checkpointed(directory: Path) -> Iterator[Database]:
    with contextlib.closing(Database(directory / FILES[0])) as db:
        db.open_checkpointed()
        yield db


CHECKS: dict[str, Callable[..., int | None]] = {
    "blocks": check_blocks,
    "wal": check_wal,
    "log": check_log,
    "segments": check_segments,
    "tables": check_tables,
    "history": check_history,
    "start": check_start,
}
