"""Opens a store whose damage lies only in data that it no longer needs: superseded rows, and applied log entries.

Such a store is a good copy, so it must not be quarantined. The damaged parts are dropped in the transaction that loads
the store, which is rolled back unless the rest passes every check, including the state hash.
"""

from __future__ import annotations

import contextlib

import msgpack

from food.core.raft.log import EPOCH_STARTS_MAX, unpack_members
from food.core.raft.messages import MEMBERS, Entry, Epoch, Position
from food.core.raft.replica_state import Recovered
from food.core.state.rows import Row
from food.daemon.storage import damaged_segments
from food.daemon.storage.database import checksum
from food.daemon.storage.segments import KEY, VALUE, StateRow
from food.daemon.storage.store import FORMAT_SEGMENTS, FORMATS_READ, Store, unpack_log_row

SEGMENTS_MAX = 100  # if more are damaged, some current row is bound to be among them


class MendedStore(Store):
    """A `Store` that drops damage which the state does not depend on. It raises StoreCorrupt for any other."""

    def _load(self, node: str) -> Recovered:
        if (stored_format := self._get_meta("format")) < FORMAT_SEGMENTS or stored_format not in FORMATS_READ:
            raise ValueError(f"a store of format {stored_format} cannot be mended")
        self._format = stored_format
        self._db.begin_first_write()
        self._drop_damaged_applied_entries()
        damaged: dict[int, list[StateRow]] = {}
        for number, is_intact, rows in damaged_segments.read_newest_first(self._db):
            if not is_intact:
                damaged[number] = rows
            if len(damaged) > SEGMENTS_MAX:
                raise ValueError("too many segments of the state are damaged")
        for number, rows in damaged.items():
            self._replace_segment(number, rows)
        recovered = super()._load(node)
        # Only the state hash vouches for these rows, and it covers only the current ones.
        current = recovered.state.rows
        for number, rows in damaged.items():
            kept = [row for row in rows if row[VALUE] is None or Row.of(*row) == current.get(row[KEY])]
            self._segments.stored_bytes += self._replace_segment(number, kept) - len(msgpack.packb(rows))
        return recovered

    def _replace_segment(self, number: int, rows: list[StateRow]) -> int:
        data = msgpack.packb(rows)
        self._db.execute("UPDATE segments SET data = ?, sum = ? WHERE number = ?", data, checksum(number, data), number)
        return len(data)

    def _drop_damaged_applied_entries(self) -> None:
        """Compact the log through its last damaged row. Raise ValueError if the store needs something from such a row.

        The log's new base needs an epoch and a membership. So a damaged row must still show that it has changed
        neither, and a single flipped bit cannot hide such a change.
        """
        applied = self._get_meta("state")[0]
        (epoch, base_index), packed_members = self._get_meta("base")
        position, base = Position(Epoch(*epoch), base_index), None
        epoch_starts = self._get_epoch_starts(position)
        for first, last, data, stored_sum in self._db.execute("SELECT first, last, data, sum FROM log ORDER BY first"):
            entries = unpack_log_row(first, data)[1]
            is_damaged = stored_sum != checksum(first, data)
            if first > position.index + 1 or entries[-1].index != last:
                raise ValueError(f"the log has a gap near entry {first}")
            if is_damaged and (last > applied or any(_may_change_base(entry, position.epoch) for entry in entries)):
                raise ValueError(f"the damaged log entries {first} to {last} are needed")
            for entry in entries:
                if entry.index > base_index and entry.kind == MEMBERS:
                    packed_members = entry.data
                if entry.index > base_index and entry.epoch != epoch_starts[-1].epoch:
                    epoch_starts = (*epoch_starts, Position(entry.epoch, entry.index))[-EPOCH_STARTS_MAX:]
            position = max(position, Position(entries[-1].epoch, last))
            if is_damaged:
                base = position, unpack_members(packed_members), epoch_starts
        if base:
            self._db.execute("DELETE FROM log WHERE last <= ?", base[0].index)
            self._put_base(*base)


def _may_change_base(entry: Entry, epoch: Epoch) -> bool:
    with contextlib.suppress(ValueError):
        return bool(unpack_members(entry.data))  # whatever its kind says
    return entry.kind == MEMBERS or entry.epoch != epoch
