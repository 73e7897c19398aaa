"""The state's keys on the disk: a log of segments, in which newer rows replace older ones.

Each flush appends the keys that changed, and the oldest segments are swept: their current rows are copied to the end
and the rest goes. So writing one of a million keys costs as much as writing one of a few; in a table with a row for
each key it would rewrite a page (Rosenblum and Ousterhout, The Design and Implementation of a Log-Structured File
System, 1992).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

import msgpack

from food.core.state.machine import Changes
from food.core.state.rows import StateBuilder, stored_rows
from food.daemon.storage.database import Database, checksum, verify

SEGMENT_ROWS_MAX = 1_000
SEGMENT_BYTES_MAX = 1024 * 1024
ROW_BYTES = 33  # about what a row with a lease takes in a segment, beside its key and value
# Sweeping begins when the segments hold more than this multiple of the current rows, plus the slack. About a fifth of
# what is swept then is still current.
STORED_MAX, STORED_LOW_SPACE_MAX = 2.0, 1.1
SLACK_BYTES, SLACK_LOW_SPACE_BYTES = 1024 * 1024, 64 * 1024
# One flush sweeps this much, plus twice the size of the log entries that it covers. More would delay writers.
SWEEP_BYTES_MAX, SWEEP_LOW_SPACE_BYTES_MAX = 256 * 1024, 4 * 1024 * 1024
DROP_BYTES_MAX = 64 * 1024 * 1024  # and during a defragmentation so much more, of which nothing is current

StateRow = tuple[Any, ...]  # the arguments of `Row.of`, or (key, None, 0) for a deleted key


class Segments:
    """One table of segments: the state's, or that of a snapshot that is being received."""

    def __init__(self, db: Database, table: str = "segments"):
        self._db = db
        self._table = table
        self._last = 0  # the newest segment's number
        self.stored_bytes = 0
        self._current_bytes = 0  # what the state itself took at the last flush

    def recover(self) -> StateBuilder:
        """The newest row of each key. Raises ValueError if a segment is damaged."""
        draft, deleted = StateBuilder(), set[bytes]()
        self.stored_bytes = 0
        for number, data, stored in self._db.rows(f"SELECT number, data, sum FROM {self._table} ORDER BY number DESC"):
            self._last = max(self._last, number)
            self.stored_bytes += len(data)
            for key, value, *numbers in _unpack(number, data, stored):
                if key in draft.rows or key in deleted:
                    continue
                if value is None:
                    deleted.add(key)
                else:
                    draft.add(key, value, *numbers)
            self._db.feed_watchdog()
        self._current_bytes = draft.bytes + ROW_BYTES * len(draft.rows)
        return draft

    def newest_first(self) -> Iterator[StateRow]:
        """All rows, with one segment in memory at a time. A key's first one counts. Raises ValueError."""
        for number, data, stored in self._db.rows(f"SELECT number, data, sum FROM {self._table} ORDER BY number DESC"):
            yield from _unpack(number, data, stored)

    def flush(self, changes: Changes, log_bytes: int, thorough: bool = False) -> None:
        """Appends the changed keys. `log_bytes`: the size of the log entries that changed them."""
        swept = self._sweep(changes, log_bytes, thorough)
        self.append(chain(swept, stored_rows(changes.rows)))

    def append(self, rows: Iterable[StateRow]) -> None:
        total = 0
        for data in _pack(rows):
            self._last += 1
            row = self._last, data, checksum(self._last, data)
            self._db.execute(f"INSERT INTO {self._table} VALUES (?, ?, ?)", *row)
            total += len(data)
            self._db.feed_watchdog()  # a large save may take longer than the watchdog waits
        self.stored_bytes += total
        self._db.uncheckpointed_bytes += total

    def rename(self, table: str) -> None:
        """A staged snapshot becomes the state: all its rows are current."""
        self._db.execute(f"ALTER TABLE {self._table} RENAME TO {table}")
        self._table, self._current_bytes = table, self.stored_bytes

    # --- Sweeping ---

    def needs_sweep(self, thorough: bool) -> bool:
        low = thorough or self._db.low_on_space
        multiple, slack = (STORED_LOW_SPACE_MAX, SLACK_LOW_SPACE_BYTES) if low else (STORED_MAX, SLACK_BYTES)
        return self.stored_bytes > multiple * self._current_bytes + slack

    def _sweep(self, changes: Changes, log_bytes: int, thorough: bool) -> list[StateRow]:
        """Deletes the oldest segments while too much is stored, and returns the rows that were current in them.

        A row is current if its revision is that of the key in the state. Then no other segment has it, and the key is
        not among the changes. A deletion in the oldest segment hides nothing older, so it is dropped.
        """
        current = changes.live
        self._current_bytes = changes.live_bytes + ROW_BYTES * len(current)
        sweep_max = SWEEP_LOW_SPACE_BYTES_MAX if thorough or self._db.low_on_space else SWEEP_BYTES_MAX
        budget_bytes = sweep_max + 2 * log_bytes
        kept: list[StateRow] = []
        dropped_bytes = DROP_BYTES_MAX if thorough else 0
        while self.needs_sweep(thorough) and budget_bytes > 0:
            query = f"SELECT number, data, sum FROM {self._table} ORDER BY number LIMIT 1"
            number, data, stored = self._db.execute(query).fetchone()
            before = len(kept)
            kept += [
                row
                for row in _unpack(number, data, stored)
                if (found := current.get(row[0])) and found.revision == row[2] and row[0] not in changes.rows
            ]
            self._db.execute(f"DELETE FROM {self._table} WHERE number = ?", number)
            self.stored_bytes -= len(data)
            if len(kept) == before and dropped_bytes > 0:
                dropped_bytes -= len(data)
            else:
                budget_bytes -= len(data)
            self._db.feed_watchdog()
        return kept


def _pack(rows: Iterable[StateRow]) -> Iterator[bytes]:
    """Segments of bounded size."""
    batch: list[StateRow] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += len(row[0]) + len(row[1] or b"")
        if size >= SEGMENT_BYTES_MAX or len(batch) >= SEGMENT_ROWS_MAX:
            yield msgpack.packb(batch)
            batch, size = [], 0
    if batch:
        yield msgpack.packb(batch)


def _unpack(number: int, data: bytes, stored: bytes) -> tuple[StateRow, ...]:
    verify(number, data, stored, f"segment {number} of the state")
    found: tuple[StateRow, ...] = msgpack.unpackb(data, use_list=False)
    return found
