"""Rows by key for a large state, in many dictionaries, so that no resize blocks the loop for long.

A resize of a dictionary cannot be interrupted, and takes about 0.2 s for each million keys. All nodes would stall at
the same entry. A plain dictionary is faster, so a state keeps it for as long as it is small.

Invariant: no dictionary with many more than PLAIN_KEYS_MAX keys gets a new key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping
from itertools import chain
from typing import Any, TypeVar

PLAIN_KEYS_MAX = 1_300_000  # a growing dictionary is next resized at 1,398,101 keys
SHARDS = 1_021  # a prime, because a dictionary places a key by the low bits of the same hash
FREED_ROWS_MAX = 100_000  # between two heartbeats

Value = TypeVar("Value")


class ShardedRows(MutableMapping[bytes, Value]):
    """A mapping that takes a dictionary over without copying it, and puts all further keys into shards."""

    def __init__(self, first: dict[bytes, Value]):
        self._first = first  # to overwrite or delete a key never resizes it
        self._shards: list[dict[bytes, Value]] = [{} for _ in range(SHARDS)]
        self._sharded_count = 0

    @property
    def dictionaries(self) -> list[dict[bytes, Value]]:
        return [self._first, *self._shards]

    # Each method chooses the dictionary by itself, because one more call would double its time.

    def get(self, key: bytes, default: Any = None) -> Any:
        return (self._first if key in self._first else self._shards[hash(key) % SHARDS]).get(key, default)

    def __contains__(self, key: object) -> bool:
        return key in self._first or key in self._shards[hash(key) % SHARDS]

    def __getitem__(self, key: bytes) -> Value:
        return (self._first if key in self._first else self._shards[hash(key) % SHARDS])[key]

    def __setitem__(self, key: bytes, row: Value) -> None:
        if key in self._first:
            self._first[key] = row
            return
        shard = self._shards[hash(key) % SHARDS]
        self._sharded_count += key not in shard
        shard[key] = row

    def __delitem__(self, key: bytes) -> None:
        if key in self._first:
            del self._first[key]
            return
        del self._shards[hash(key) % SHARDS][key]
        self._sharded_count -= 1

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self.dictionaries)

    def __len__(self) -> int:
        return len(self._first) + self._sharded_count


def sharded_if_large(rows: MutableMapping[bytes, Value]) -> MutableMapping[bytes, Value]:
    """Return the mapping that the caller must use in place of `rows` from now on."""
    return ShardedRows(rows) if isinstance(rows, dict) and len(rows) > PLAIN_KEYS_MAX else rows


def free_rows(rows: MutableMapping[bytes, Value], on_progress: Callable[[], None]) -> None:
    """Free the rows of a discarded state in steps. To free millions at once takes longer than the watchdog waits."""
    for dictionary in rows.dictionaries if isinstance(rows, ShardedRows) else [rows]:
        while dictionary:
            for _ in range(min(len(dictionary), FREED_ROWS_MAX)):
                dictionary.popitem()
            on_progress()
