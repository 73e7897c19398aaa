"""The only reader of segments that may be damaged. It returns every row that can still be decoded, and never fails.

No checksum vouches for the rows of a damaged segment. The caller must verify them, or say that it cannot.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgpack

from food.daemon.storage.database import Database, checksum
from food.shared.wire.unpack import is_int64, is_uint63

UNREADABLE_MAX = 1_000  # consecutive segments; several of SQLite's pages would not list that many
VALUE_BYTES_MAX = 64 * 1024 * 1024  # far above any segment's size; a damaged length must not exhaust the memory
READ_BYTES = 4096


class Segment(NamedTuple):
    number: int
    is_intact: bool
    rows: list[tuple[Any, ...]]  # of the type `StateRow`


def read_newest_first(db: Database) -> Iterator[Segment]:
    """Yield the segments of the state, including those of which nothing can be read."""
    number, unreadable = _number_below(db, 2**63 - 1, default=None), 0
    while number is not None and unreadable < UNREADABLE_MAX:
        yield (segment := _read(db, number))
        db.feed_watchdog()
        unreadable = 0 if segment.rows else unreadable + 1
        number = _number_below(db, number, default=number - 1 if number > 1 else None)


def _number_below(db: Database, number: int, default: int | None) -> int | None:
    """Return the highest segment number below `number`, None if there is none, or `default` if the search fails."""
    with contextlib.suppress(sqlite3.DatabaseError):
        found: int | None = db.execute("SELECT max(number) FROM segments WHERE number < ?", number).fetchone()[0]
        if found is None or found < number:
            return found
    return default


def _read(db: Database, number: int) -> Segment:
    try:
        data, stored_sum = db.execute("SELECT data, sum FROM segments WHERE number = ?", number).fetchone()
        return Segment(number, stored_sum == checksum(number, data), decode_rows(data))
    except (sqlite3.DatabaseError, TypeError):
        return Segment(number, False, decode_rows(_read_until_lost_page(db, number)))


def _read_until_lost_page(db: Database, number: int) -> bytes:
    """Return the beginning of a segment whose chain of pages is broken."""
    parts = []
    with contextlib.suppress(sqlite3.DatabaseError, OverflowError), db.open_blob("segments", "data", number) as blob:
        while part := blob.read(READ_BYTES):
            parts.append(part)
    return b"".join(parts).rstrip(b"\0")  # a zeroed page can still be read, and only ends the chain


def decode_rows(data: bytes) -> list[tuple[Any, ...]]:
    """Return the well-formed rows of a segment's data, up to the first place that cannot be decoded."""
    rows = []
    with contextlib.suppress(ValueError, TypeError, msgpack.UnpackException):
        unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=VALUE_BYTES_MAX, max_array_len=6, max_map_len=0)
        unpacker.feed(data)
        unpacker.read_array_header()
        for row in unpacker:  # whatever the header's count says
            if _is_well_formed(row):
                rows.append(row)
    return rows


def _is_well_formed(row: object) -> bool:
    match row:
        case (bytes(), None, 0):
            return True
        case (bytes(), bytes(), *numbers) if len(numbers) in (1, 4):
            return all(map(is_uint63, numbers[:3])) and all(map(is_int64, numbers[3:]))
    return False
