"""Identify the store in a directory, or compare it with a copy, without changing it, even while it is in use.

The guardian asks this before it lets a node change from one store to another (food/guardian/startup/validation.py).
"""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import msgpack

from food.core.raft.messages import START, Epoch, Position
from food.daemon.storage.database import FILES, Database
from food.daemon.storage.errors import StoreBroken
from food.daemon.storage.store import Store, unpack_log_row

COPY_BYTES_MAX = 4 * 1024 * 1024  # an empty store is far smaller


class _Summary(NamedTuple):
    store: str
    last: Position
    is_complete: bool  # otherwise the write-ahead log may hold entries after `last`


def identify(directory: Path) -> str:
    """Return "empty" if the store has no log, and otherwise its ID. Return "" if it cannot be read."""
    if (found := _summarize(directory)) is None:
        return ""
    return "empty" if found.is_complete and found.last == START else found.store


def is_up_to_date(copy_dir: Path, original_dir: Path) -> bool:
    """Return whether a copy of a store is known to have a log at least as up to date as the original's (Raft 5.4.1)."""
    copy, original = _summarize(copy_dir), _summarize(original_dir)
    if copy is None or original is None:
        return False
    return copy.store == original.store and original.is_complete and copy.last >= original.last


def _summarize(directory: Path) -> _Summary | None:
    with contextlib.suppress(OSError, StoreBroken, sqlite3.Error, ValueError, KeyError):
        files = [directory / name for name in FILES if (directory / name).exists()]
        if not (directory / FILES[0]).stat().st_size:  # SQLite would discard the write-ahead log, and show no data
            return None
        if sum(file.stat().st_size for file in files) > COPY_BYTES_MAX:
            return _summarize_checkpointed(directory / FILES[0])
        with tempfile.TemporaryDirectory(prefix="food-") as copy:
            for file in files:
                shutil.copyfile(file, Path(copy, file.name))
            with contextlib.closing(Store(Path(copy), "")) as store:
                return _Summary(store.recovered.member.store, store.recovered.log.last, is_complete=True)
    return None


def _summarize_checkpointed(path: Path) -> _Summary:
    """Read the database file alone, which needs no lock and leaves the write-ahead log as it is."""
    with contextlib.closing(Database(path)) as database:
        database.open_checkpointed()
        meta = dict(database.execute("SELECT name, value FROM meta WHERE name IN ('store', 'base')"))
        last_row = database.execute("SELECT first, data FROM log ORDER BY first DESC LIMIT 1").fetchone()
    (epoch, index), _ = msgpack.unpackb(meta["base"])
    last = Position(Epoch(*epoch), index)
    if last_row:
        entry = unpack_log_row(*last_row)[1][-1]
        last = max(last, Position(entry.epoch, entry.index))
    wal = path.with_name(FILES[1])
    return _Summary(str(msgpack.unpackb(meta["store"])), last, is_complete=not (wal.exists() and wal.stat().st_size))


def main() -> int:
    """Print `identify` of one directory, or `is_up_to_date` of two."""
    directories = [*map(Path, sys.argv[1:])]
    result = identify(*directories) if len(directories) == 1 else is_up_to_date(*directories)
    print(result, file=sys.stderr)  # the only stream that the guardian's children have
    return 0
