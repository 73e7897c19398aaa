"""Convert the database of an early release when it is opened. Every conversion that rewrites a store lives here.

Each runs in the transaction that opens the store, so a crash leaves the former format. Later formats only add to format
3, and their readers accept the earlier forms without rewriting them (stored-formats.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any

import msgpack

from food.daemon.storage.database import Database, checksum
from food.daemon.storage.segments import Segments
from food.daemon.storage.staging import SEGMENTS


def add_checksums(db: Database, defaults: Mapping[str, Any], known_start_prefix: str) -> None:
    """Give every metadata and session row a checksum, if the store has the earliest variant of format 1.

    This also recomputes the log's checksums, and raises ValueError if the log is damaged. `defaults` supplies the
    `meta` rows that may be missing. The table `remembers` (the known start counts of other stores) becomes `meta` rows
    whose names have the prefix `known_start_prefix`.
    """
    if "remembers" not in db.tables():  # only that variant has this table
        return
    db.begin_first_write()
    for first, data, stored_sum in db.execute("SELECT first, data, sum FROM log").fetchall():
        if stored_sum != blake2b(data, digest_size=8, key=first.to_bytes(8, "big")).digest():
            raise ValueError(
                f"the stored replication log entries starting at index {first} do not match their checksum"
            )
        db.execute("UPDATE log SET sum = ? WHERE first = ?", checksum(first, data), first)
    known_starts = {
        known_start_prefix + store: last_start
        for store, *last_start in db.execute("SELECT store, starts, life FROM remembers").fetchall()
    }
    db.execute("DROP TABLE remembers")
    for name, value in {**defaults, **known_starts}.items():
        db.execute("INSERT OR IGNORE INTO meta VALUES (?, ?)", name, msgpack.packb(value))
    for table, key, column in (("meta", "name", "value"), ("sessions", "id", "data")):
        db.execute(f"ALTER TABLE {table} ADD COLUMN sum BLOB NOT NULL DEFAULT x''")
        for name, data in db.execute(f"SELECT {key}, {column} FROM {table}").fetchall():
            db.execute(f"UPDATE {table} SET sum = ? WHERE {key} = ?", checksum(name, data), name)


def convert_to_segments(db: Database, segments: Segments) -> None:
    """Move the keys of a store of format 1 or 2 from one SQLite row each into segments."""
    db.begin_first_write()
    for name in {*db.tables()} - {"meta", "log", "state", "sessions"}:  # staged and discarded tables
        db.execute(f"DROP TABLE {name}")
    db.execute(f"CREATE TABLE {SEGMENTS}")
    segments.append(db.execute("SELECT * FROM state"))
    db.execute("DROP TABLE state")
