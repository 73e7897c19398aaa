"""Keys in memory: one row, a state that is put together, and a state that is read out while it changes."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from functools import reduce
from hashlib import blake2b
from itertools import accumulate, islice
from operator import add, length_hint, xor
from struct import Struct, unpack
from typing import Any, NamedTuple, Protocol

from sortedcontainers import SortedList

HASH_BYTES = 8
_META = Struct(">QQQq")  # revision, created, version, lease
_HASH, _HASH_AND_META = Struct(">Q"), Struct(">QQQQq")  # unpack_from is faster than slicing
VALUE_AT = HASH_BYTES + _META.size
VIEW_STRIDE_KEYS = 1_000
KEPT_BYTES = 200  # of memory that a view takes for a row that it keeps, besides the row and its key
# For every write, which would feel the cost of a property. The numbers are the hash and those of `_META`.
HASH_OF_ROW, NUMBERS_OF_ROW = _HASH.unpack_from, _HASH_AND_META.unpack_from

# Sessions and leases are kept alike: packed, by number. Leases are below 0 (food/core/state/leases.py). The users have
# 0, and an import has the greatest number.
Records = dict[int, bytes]


class Row(bytes):
    """What belongs to a key: a hash of everything, the four numbers of `_META`, and the value.

    They are one object because, with a million keys, most of a write's time goes into reaching memory. The
    history's files hold rows in this form (food/daemon/storage/history_files.py).

    The state's hash combines those of all keys, and members compare it. So the hash is part of the protocol. A row that
    was written before log version 2 has version 0 here, and the hash of that time, until the key is written again.
    """

    __slots__ = ()

    @classmethod
    def of(cls, key: bytes, value: bytes, revision: int, created: int = 0, version: int = 0, lease: int = 0) -> Row:
        if version:
            meta = _META.pack(revision, created, version, lease)
            digest = blake2b(b"%d %b%b%b" % (len(key), meta, key, value), digest_size=HASH_BYTES).digest()
        else:
            meta = _META.pack(revision, revision, 0, 0)
            digest = blake2b(b"%d %d %b%b" % (len(key), revision, key, value), digest_size=HASH_BYTES).digest()
        return cls(digest + meta + value)

    @property
    def hash(self) -> int:
        number: int = _HASH.unpack_from(self)[0]
        return number

    @property
    def revision(self) -> int:
        """Of the last write to this key."""
        number: int = _HASH.unpack_from(self, HASH_BYTES)[0]
        return number

    @property
    def created(self) -> int:
        """The revision at which the key was created."""
        return int.from_bytes(self[16:24], "big")

    @property
    def version(self) -> int:
        """How often the key was written since it was created."""
        return int.from_bytes(self[24:32], "big") or 1

    @property
    def lease(self) -> int:
        """The lease that the key goes with; 0 if none."""
        return int.from_bytes(self[32:40], "big", signed=True)

    @property
    def value(self) -> bytes:
        return self[VALUE_AT:]

    def value_prefix(self, size: int) -> bytes:
        """The value's first bytes, without copying the others."""
        return self[VALUE_AT : VALUE_AT + size]

    @property
    def size(self) -> int:
        """The value's length, without copying it."""
        return len(self) - VALUE_AT

    @property
    def stored(self) -> tuple[Any, ...]:
        """The arguments of `of` after the key: what the disk and a snapshot keep."""
        revision, created, version, lease = _META.unpack_from(self, HASH_BYTES)
        return (self.value, revision, created, version, lease) if version else (self.value, revision)

    def to_wire(self, key: bytes, keys_only: bool = False) -> list[Any]:
        """For clients: [key, value, revision, created, version, lease]."""
        revision, created, version, lease = _META.unpack_from(self, HASH_BYTES)
        return [key, b"" if keys_only else self.value, revision, created, version or 1, lease]


def first_rows(values: Mapping[bytes, bytes], revision: int) -> tuple[dict[bytes, Row], int]:
    """`Row.of` for keys without a lease that this revision creates, and the exclusive-or of their hashes."""
    meta, rows, digests = _META.pack(revision, revision, 1, 0), {}, []
    for key, value in values.items():
        digests.append(digest := blake2b(b"%d %b%b%b" % (len(key), meta, key, value), digest_size=HASH_BYTES).digest())
        rows[key] = Row(digest + meta + value)
    return rows, reduce(xor, unpack(f">{len(digests)}Q", b"".join(digests)), 0)


def stored_rows(rows: Mapping[bytes, Row | None]) -> Iterator[tuple[Any, ...]]:
    """(key, *row.stored), or (key, None, 0) without a row. Written out, as `rows_to_wire` is."""
    numbers = _META.unpack_from
    for key, row in rows.items():
        if row is None:
            yield key, None, 0
        else:
            revision, created, version, lease = numbers(row, HASH_BYTES)
            value = row[VALUE_AT:]
            yield (key, value, revision, created, version, lease) if version else (key, value, revision)


def rows_to_wire(
    keys: Iterable[bytes], rows: Mapping[bytes, Row], keys_only: bool, bytes_max: int
) -> tuple[list[Any], int]:
    """`Row.to_wire` of these keys, up to the one that takes keys and values beyond `bytes_max`, and their size.

    Written out, because a call for each row would take a third of a long list's time.
    """
    found, size, numbers = [], 0, _META.unpack_from
    for key in keys:
        row = rows[key]
        revision, created, version, lease = numbers(row, HASH_BYTES)
        value = b"" if keys_only else row[VALUE_AT:]
        found.append([key, value, revision, created, version or 1, lease])
        size += len(key) + len(value)
        if size > bytes_max:
            break
    return found, size


class StateBuilder:
    """A state that is put together a few rows at a time, so that no step takes long. Fastest in the order of keys."""

    def __init__(self) -> None:
        self.rows: dict[bytes, Row] = {}
        self.leased: dict[int, set[bytes]] = {}  # keys by lease
        self.records: Records = {}
        self.added = self.bytes = 0
        self.hash = 0

    def add(self, key: bytes, value: bytes, *numbers: int) -> None:
        """The arguments are those of `Row.of`."""
        row = self.rows[key] = Row.of(key, value, *numbers)
        row_hash, _, _, _, lease = NUMBERS_OF_ROW(row)
        if lease:
            self.leased.setdefault(lease, set()).add(key)
        self.hash ^= row_hash
        self.bytes += len(key) + len(value)
        self.added += 1


class StateMetadata(NamedTuple):
    """What the state is besides its rows, sessions and leases."""

    revision: int
    hash: int
    log_version: int = 1  # food/core/state/commands.py
    compacted: int = 0  # older revisions cannot be read any more


class Viewed(Protocol):
    """What a view needs of the state."""

    rows: dict[bytes, Row]
    keys: SortedList
    views: list[View]

    @property
    def numbers(self) -> StateMetadata:
        """What there is besides rows, sessions and leases."""

    def pack_records(self) -> Records:
        """Sessions and leases."""

    def count(self, start: bytes, end: bytes | None) -> int:
        """How many keys a range has."""


class View:
    """The state, or a range of keys, as it was at one index. It is read out in the order of keys while writes go on.

    Copy on write: a row that changes before it was read out is kept first. So a view takes the memory of the rows that
    change ahead of it. Opening it copies only sessions and leases, and keys are listed a stride at a time.
    """

    def __init__(self, state: Viewed, records: bool, start: bytes, end: bytes | None):
        self.numbers = state.numbers
        self._records = state.pack_records() if records else {}
        self.size = len(self._records), state.count(start, end)  # how many items of both kinds there are
        self._left = self.size[1]  # keys that were not read out yet
        self._mean_bytes = 0  # of the rows that were taken last
        self.is_export = not records
        self.kept_bytes = 0
        self.aborted = False  # it must not be read any more
        self._views = state.views
        self._keys, self._rows = state.keys, state.rows
        self._next, self._end = start, end  # the keys between these were not read out yet
        self._kept: dict[bytes, Row | None] = {}  # rows as they were; None: there was none
        self._kept_keys = SortedList()  # of the rows in `_kept`: they may be deleted from `_keys` by now

    @property
    def exhausted(self) -> bool:
        """Whether all its keys were taken."""
        return not self._left

    def close(self) -> None:
        """Nobody reads on, so no row needs to be kept any more."""
        if self in self._views:
            self._views.remove(self)
        # Its reader may keep it for a while, and must not keep a state in memory that a snapshot has replaced.
        self._records, self._kept, self._rows, self.kept_bytes = {}, {}, {}, 0
        self._keys = self._kept_keys = SortedList()

    def abort(self) -> None:
        """Closes it against its reader's will."""
        self.close()
        self.aborted = True

    def preserve_row(self, key: bytes) -> None:
        """`key` is about to change."""
        if key >= self._next and (self._end is None or key < self._end) and key not in self._kept:
            row = self._kept[key] = self._rows.get(key)
            self.kept_bytes += KEPT_BYTES + len(key) + len(row or b"")
            if row:
                self._kept_keys.add(key)

    def items(self) -> Iterator[tuple[Any, ...]]:
        """(number, packed) of each session and lease, then (key, *row.stored) of each key; () for a key that is new."""
        yield from self._records.items()
        for key, row in self.rows():
            yield (key, *row.stored) if row else ()

    def rows(self) -> Iterator[tuple[bytes, Row | None]]:
        """The keys in order. None stands for one that is new since: passing over many of them takes time, too."""
        while self._left and (stride := self._stride(VIEW_STRIDE_KEYS)):
            for key in stride:
                self._next = key + b"\0"
                row = self._release(key) if key in self._kept else self._rows[key]
                self._left -= row is not None
                yield key, row

    def take(self, bytes_max: int, row_bytes: int) -> tuple[list[bytes], list[Row | None], int]:
        """The next keys, their rows as in `rows`, and the size of their keys and values with `row_bytes` more for each.

        It ends with the key that takes the size to `bytes_max`, or earlier. No line here runs for each key.
        """
        assert self._left and not self.aborted, "there is nothing to take"
        assert bytes_max > 0 and row_bytes >= VALUE_AT, "sizes must rise from key to key"
        keys = self._stride(min(VIEW_STRIDE_KEYS, bytes_max // max(self._mean_bytes, row_bytes) + 1))
        rows = [*map(self._rows.get, keys)]
        changed = self._kept.keys() & keys if self._kept else set()
        if changed:
            rows = [*map(self._kept.get, keys, rows)]
        ends: list[int] = [*accumulate(map(add, map(len, keys), map(length_hint, rows)))]  # the hint for None is 0

        def size_to(at: int) -> int:
            return ends[at] + (at + 1) * (row_bytes - VALUE_AT)

        last = min(len(keys) - 1, bisect_left(range(len(keys)), bytes_max, key=size_to))
        del keys[last + 1 :], rows[last + 1 :]
        new = [self._release(key) for key in changed if key <= keys[last]].count(None)
        self._next, self._left = keys[last] + b"\0", self._left - len(keys) + new
        self._mean_bytes = size_to(last) // len(keys)
        return keys, rows, size_to(last)

    def _release(self, key: bytes) -> Row | None:
        """The row that was kept for this key."""
        row = self._kept.pop(key)
        self.kept_bytes -= KEPT_BYTES + len(key) + len(row or b"")
        if row:
            self._kept_keys.remove(key)
        return row

    def _stride(self, count: int) -> list[bytes]:
        """The next keys, deleted ones included."""
        present, kept = (
            [*islice(keys.irange(self._next, self._end, inclusive=(True, False)), count)]
            for keys in (self._keys, self._kept_keys)
        )
        if not kept:
            return present
        to = min((keys[-1] for keys in (present, kept) if len(keys) == count), default=None)
        found = sorted(present + [key for key in kept if key not in self._rows])  # two runs: it only merges them
        return found if to is None else found[: bisect_right(found, to)]
