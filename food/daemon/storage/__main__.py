"""Identify the store in a directory without changing it, even while it is in use.

The guardian asks this before it lets a node change from one store to another (food/guardian/startup/validation.py).
"""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
import sys
import tempfile
from pathlib import Path

import msgpack

from food.core.raft.messages import START
from food.daemon.storage.database import FILES
from food.daemon.storage.errors import StoreBroken
from food.daemon.storage.store import Store

COPY_BYTES_MAX = 4 * 1024 * 1024  # an empty store is far smaller


def identify(directory: Path) -> str:
    """Return "empty" if the store has no log, and otherwise its ID. Return "" if it cannot be read."""
    with contextlib.suppress(OSError, StoreBroken, sqlite3.Error, ValueError):
        files = [directory / name for name in FILES if (directory / name).exists()]
        if not (directory / FILES[0]).stat().st_size:  # SQLite would discard the write-ahead log, and show no data
            return ""
        if sum(file.stat().st_size for file in files) > COPY_BYTES_MAX:
            return _checkpointed_id(directory / FILES[0])
        with tempfile.TemporaryDirectory(prefix="food-") as copy:
            for file in files:
                shutil.copyfile(file, Path(copy, file.name))
            with contextlib.closing(Store(Path(copy), "")) as store:
                return "empty" if store.recovered.log.last == START else store.recovered.member.store
    return ""


def _checkpointed_id(path: Path) -> str:
    """Read the store's ID from the database file alone, which needs no lock and leaves the write-ahead log as it is."""
    with contextlib.closing(sqlite3.connect(f"{path.absolute().as_uri()}?immutable=1", uri=True)) as database:
        row = database.execute("SELECT value FROM meta WHERE name = 'store'").fetchone()
    return str(msgpack.unpackb(row[0])) if row else ""


def main() -> int:
    print(identify(Path(sys.argv[1])), file=sys.stderr)  # the only stream that the guardian's children have
    return 0
