"""Change a value in a store along with its checksums and hashes, so that only other nodes can detect it."""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path

import msgpack

from food.core.state.rows import Row
from food.daemon.storage.database import checksum


def tamper(database: Path, key: bytes, value: bytes) -> None:
    """Change the value of an existing key. The store must not be open."""
    with contextlib.closing(sqlite3.connect(database)) as db, db:
        for number, data in db.execute("SELECT number, data FROM segments ORDER BY number").fetchall():
            rows = {found: stored for found, *stored in msgpack.unpackb(data)}
            if key in rows:
                where, kept = number, rows
        old = Row.of(key, *kept[key])
        kept[key][0] = value
        new = Row.of(key, *kept[key])
        (packed,) = db.execute("SELECT value FROM meta WHERE name = 'state'").fetchone()
        applied, revision, state_hash, *newer = msgpack.unpackb(packed)
        changed = int(state_hash, 16) ^ old.hash ^ new.hash
        packed = msgpack.packb([applied, revision, f"{changed:x}", *newer])
        data = msgpack.packb([(found, *row) for found, row in kept.items()])
        db.execute("UPDATE segments SET data = ?, sum = ? WHERE number = ?", (data, checksum(where, data), where))
        db.execute(
            "UPDATE meta SET value = ?, sum = ? WHERE name = 'state'",
            (packed, checksum("state", packed)),
        )
