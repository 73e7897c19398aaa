"""The size of a state as the quota counts it, and by how much a command would raise it.

The count is close to the memory that the state takes, but unlike that it is the same on every node, and falls with each
deletion. Sessions are left out: their number is bounded, and no operator could delete them to make room.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple

import msgpack

from food.core.state import imports
from food.core.state.machine import State
from food.core.state.transaction import span

KEY_BYTES = 320  # of memory for each key, besides its own bytes and its value's
LEASE_BYTES = 1024


class Put(NamedTuple):
    key: bytes
    value: bytes
    lease: int | None = 0  # None: the key keeps the one that it has


class Growth(NamedTuple):
    size: int  # 0 if the state would shrink
    offset_by: list[bytes]  # keys that a transaction deletes or shortens, and without which it would grow by more


def size(state: State) -> int:
    return state.bytes + KEY_BYTES * len(state.rows) + LEASE_BYTES * len(state.leases)


def puts(op: str, args: Sequence[Any]) -> Iterator[Put]:
    """Every value that a checked command may write, whichever way its compares go."""
    if op == "txn":
        for name, *more in chain(args[1], args[2]):
            yield from puts(name, more)
    elif op == "cas":
        yield Put(args[0], args[2])
    elif op == "put" and args[1] is not None:
        yield Put(*args)
    elif op == imports.ROWS:
        yield from (Put(row[0], row[1]) for row in msgpack.unpackb(args[2]))


def new_leases(state: State, op: str, args: Sequence[Any]) -> int:
    """How many a checked command may add."""
    if op == imports.ROWS:
        return sum(number not in state.leases for number, _ in msgpack.unpackb(args[1]))
    return op == "grant"


def of_import(args: Sequence[Any]) -> int:
    """The size of the state once the import that these arguments announce has ended."""
    _, keys, leases, data_bytes, *_ = args
    return int(data_bytes + KEY_BYTES * keys + LEASE_BYTES * leases)


def upper_bound(op: str, args: Sequence[Any]) -> int:
    """By how much a command can raise the size of any state. Quick, because it looks up no key."""
    if op == "put":
        return KEY_BYTES + len(args[0]) + len(args[1])
    if op == "txn":
        most = 0
        for part in chain(args[1], args[2]):  # as `puts`, which takes five times as long
            if part[0] == "txn":
                most += upper_bound("txn", part[1:])
            elif part[0] == "put" and part[2] is not None:
                most += KEY_BYTES + len(part[1]) + len(part[2])
        return most
    if op == "grant":
        return LEASE_BYTES
    leases = len(msgpack.unpackb(args[1])) if op == imports.ROWS else 0
    return LEASE_BYTES * leases + sum(KEY_BYTES + len(key) + len(value) for key, value, _ in puts(op, args))


def of_put(state: State, key: bytes, value_bytes: int) -> int:
    """Below 0 if the value gets shorter."""
    row = state.rows.get(key)
    return value_bytes - row.size if row else KEY_BYTES + len(key) + value_bytes


def of_command(state: State, op: str, args: Sequence[Any]) -> Growth:
    """Of a transaction, the larger branch counts."""
    if op == "txn":
        then, otherwise = _of_branch(state, args[1]), _of_branch(state, args[2])
        return Growth(max(then.size, otherwise.size), then.offset_by + otherwise.offset_by)
    return Growth(LEASE_BYTES * new_leases(state, op, args) + _added(state, op, args), [])


def _added(state: State, op: str, args: Sequence[Any]) -> int:
    """Without regard to what is deleted or shortened."""
    if op == "txn":
        return max(sum(_added(state, name, more) for name, *more in branch) for branch in args[1:])
    return sum(max(0, of_put(state, key, len(value))) for key, value, _ in puts(op, args))


def _of_branch(state: State, ops: Sequence[Any]) -> Growth:
    left = sum(_added(state, name, args) for name, *args in ops)
    offset_by: dict[bytes, None] = {}
    for key, freed in _freed(state, ops):
        if left <= 0:
            break
        if key not in offset_by:  # ranges may overlap
            offset_by[key] = None
            left -= freed
    return Growth(max(0, left), [*offset_by])


def _freed(state: State, ops: Sequence[Any]) -> Iterator[tuple[bytes, int]]:
    """What these operations certainly free, by key. A nested transaction may take its other branch."""
    for name, *args in ops:
        if name == "del":
            for key in state.keys.irange(*span(args), inclusive=(True, False)):
                yield key, KEY_BYTES + len(key) + state.rows[key].size
        elif name == "put" and args[1] is not None and (change := of_put(state, args[0], len(args[1]))) < 0:
            yield args[0], -change
