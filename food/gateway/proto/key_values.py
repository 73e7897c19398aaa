"""The key-value pairs of a range response.

They stay in the daemon's row format, which encodes to protobuf three times as fast as dicts.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, overload

from food.etcd_snapshot.records import varint
from food.shared.wire.queries import Row

LOW_BITS = 14  # two bytes of a varint
LOW = 2**LOW_BITS - 1
FIELDS_KEPT = 4_000
PARTS_MAX = 1_000  # then they are joined: until its join ends, each part takes 100 bytes besides its content


def to_key_value(row: Row) -> dict[str, Any]:
    key, value, revision, created, version, lease = row
    return {
        "key": key,
        "create_revision": created,
        "mod_revision": revision,
        "version": version,
        "value": value,
        "lease": lease,
    }


class KeyValues(Sequence[dict[str, Any]]):
    """A sequence of KeyValue messages, backed by a daemon's rows."""

    def __init__(self, rows: list[Row]):
        self._rows = rows

    def __len__(self) -> int:
        return len(self._rows)

    @overload
    def __getitem__(self, at: int) -> dict[str, Any]: ...
    @overload
    def __getitem__(self, at: slice) -> KeyValues: ...
    def __getitem__(self, at: int | slice) -> dict[str, Any] | KeyValues:
        return KeyValues(self._rows[at]) if isinstance(at, slice) else to_key_value(self._rows[at])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and [*self] == [*other]

    def encoded(self, tag: bytes) -> list[bytes]:
        """Encode the rows as a repeated protobuf field with this tag, and return the parts to be joined."""
        joined: list[bytes] = []
        parts: list[bytes] = []
        items, (keys, versions, values, leases, highs), lows = _items(tag), _FIELDS, _LOWS
        join = b"".join
        for key, value, revision, created, version, lease in self._rows:
            changed = lows[revision & LOW] + highs[revision >> LOW_BITS] if revision > LOW else highs[revision]
            if created == revision:
                made = changed
            else:
                made = lows[created & LOW] + highs[created >> LOW_BITS] if created > LOW else highs[created]
            one = join((
                keys[len(key)], key, b"\x10", made, b"\x18", changed, versions[version],
                values[len(value)], value, leases[lease],
            ))  # fmt: skip
            parts += items[len(one)], one
            if len(parts) >= PARTS_MAX:
                joined.append(join(parts))
                parts = []
        return joined + parts


class _Fields(dict[int, bytes]):
    """A cache from a number to its encoding as a tag and a varint. Most numbers recur often."""

    def __init__(self, tag: bytes, sends_zero: bool = True):
        self._tag, self._sends_zero = tag, sends_zero

    def __missing__(self, number: int) -> bytes:
        if len(self) >= FIELDS_KEPT:
            self.clear()
        self[number] = field = self._tag + varint(number) if number or self._sends_zero else b""
        return field


class _Lows(dict[int, bytes]):
    """A cache from a number's low 14 bits to the first two bytes of its varint, for varints of three bytes or more."""

    def __missing__(self, bits: int) -> bytes:
        self[bits] = found = bytes((bits & 0x7F | 0x80, bits >> 7 | 0x80))
        return found


_LOWS, _items = _Lows(), cache(_Fields)
_FIELDS = _Fields(b"\x0a"), _Fields(b"\x20"), _Fields(b"\x2a", False), _Fields(b"\x30", False), _Fields(b"")
