"""Upgrades the earliest variant of store format 1, which had checksums only in the log, and a `remembers` table."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any

import msgpack

from food.daemon.storage.database import Database, checksum


def add_checksums(db: Database, defaults: Mapping[str, Any], seen: str) -> None:
    """Convert an early format 1 store to the final format 1, within the caller's transaction. Raises ValueError.

    `defaults` supplies the `meta` rows that the early variant wrote only after they changed. `seen` is the prefix of
    the `meta` rows that replace the `remembers` table (the known starts of other stores).
    """
    for first, data, stored in db.execute("SELECT first, data, sum FROM log").fetchall():
        if stored != blake2b(data, digest_size=8, key=first.to_bytes(8, "big")).digest():
            raise ValueError(f"the checksum of the log entries from {first} on does not match")
        db.execute("UPDATE log SET sum = ? WHERE first = ?", checksum(first, data), first)
    remembered = {seen + store: at for store, *at in db.execute("SELECT store, starts, life FROM remembers").fetchall()}
    db.execute("DROP TABLE remembers")
    for name, value in {**defaults, **remembered}.items():
        db.execute("INSERT OR IGNORE INTO meta VALUES (?, ?)", name, msgpack.packb(value))
    for table, key, column in (("meta", "name", "value"), ("sessions", "id", "data")):
        db.execute(f"ALTER TABLE {table} ADD COLUMN sum BLOB NOT NULL DEFAULT x''")
        for name, data in db.execute(f"SELECT {key}, {column} FROM {table}").fetchall():
            db.execute(f"UPDATE {table} SET sum = ? WHERE {key} = ?", checksum(name, data), name)
