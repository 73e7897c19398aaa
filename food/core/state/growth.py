"""Compute the state's size as the quota counts it, and how much a command would increase it.

The size approximates the state's memory use, but is the same on every node and falls with each deletion. Sessions are
not counted: their number is bounded, and an operator could not delete them to free space.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any, NamedTuple

import msgpack

from food.core.state import imports, replacement
from food.core.state.machine import State
from food.core.state.rows import keys_in
from food.core.state.transaction import CHANGED_KEYS_MAX, span

KEY_BYTES = 320  # memory overhead per key, besides the key and its value
LEASE_BYTES = 1024


class Put(NamedTuple):
    key: bytes
    value: bytes
    lease: int | None = 0  # None keeps the key's current lease


class Growth(NamedTuple):
    """The increase in the state's size that a command would cause."""

    size: int  # 0 if the state would shrink
    offset_by: list[bytes]  # keys that a transaction deletes or shortens, and whose freed space is deducted from `size`


def size(state: State) -> int:
    return state.bytes + KEY_BYTES * len(state.rows) + LEASE_BYTES * len(state.leases)


def puts(op: str, args: Sequence[Any]) -> Iterator[Put]:
    """Yield every put that a validated command may perform, whatever the outcome of its compares."""
    if op == "txn":
        for name, *more in chain(args[1], args[2]):
            yield from puts(name, more)
    elif op == "cas":
        yield Put(args[0], args[2])
    elif op == "put" and args[1] is not None:
        yield Put(*args)
    elif op in (imports.ROWS, replacement.ROWS):
        yield from (Put(row[0], row[1]) for row in msgpack.unpackb(args[2]))


def new_leases(state: State, op: str, args: Sequence[Any]) -> int:
    """Return the number of leases that a validated command may add."""
    if op == imports.ROWS:
        return sum(lease_id not in state.leases for lease_id, _ in msgpack.unpackb(args[1]))
    return op == "grant"


def of_import(args: Sequence[Any]) -> int:
    """Return the state's size after the import that these `import_begin` arguments announce."""
    _, keys, leases, data_bytes, *_ = args
    return int(data_bytes + KEY_BYTES * keys + LEASE_BYTES * leases)


def after_replacement(state: State, keys: int, data_bytes: int) -> int:
    """Return the most that the state's size can be once `keys` keys have replaced all those without a lease."""
    old_keys, old_bytes = replacement.replaceable(state)
    return size(state) + data_bytes - old_bytes + KEY_BYTES * (keys - old_keys)


def upper_bound(op: str, args: Sequence[Any]) -> int:
    """Return the most that a command can add to the size of any state. This is fast because it looks up no key."""
    if op == "put":  # [key, value]
        return KEY_BYTES + len(args[0]) + len(args[1])
    if op == "txn":
        bound = 0
        for step in chain(args[1], args[2]):  # both branches. `puts` is inlined, which is five times as fast
            if step[0] == "txn":
                bound += upper_bound("txn", step[1:])
            elif step[0] == "put" and step[2] is not None:  # ["put", key, value, lease]; None keeps the value
                bound += KEY_BYTES + len(step[1]) + len(step[2])
        return bound
    if op == "grant":
        return LEASE_BYTES
    lease_count = len(msgpack.unpackb(args[1])) if op == imports.ROWS else 0
    return LEASE_BYTES * lease_count + sum(KEY_BYTES + len(key) + len(value) for key, value, _ in puts(op, args))


def of_put(state: State, key: bytes, value_bytes: int) -> int:
    """Return the change in the state's size from putting one key. It is negative if the value gets shorter."""
    row = state.rows.get(key)
    return value_bytes - row.size if row else KEY_BYTES + len(key) + value_bytes


def of_command(state: State, op: str, args: Sequence[Any]) -> Growth:
    """Return how much a command would grow the state. For a transaction, the larger branch counts."""
    if op == "txn":
        then, otherwise = _of_branch(state, args[1]), _of_branch(state, args[2])
        return Growth(max(then.size, otherwise.size), then.offset_by + otherwise.offset_by)
    return Growth(LEASE_BYTES * new_leases(state, op, args) + _added(state, op, args), [])


def _added(state: State, op: str, args: Sequence[Any]) -> int:
    """Return the bytes that a command's puts add, ignoring what it deletes or shortens."""
    if op == "txn":
        return max(sum(_added(state, name, more) for name, *more in branch) for branch in args[1:])
    return sum(max(0, of_put(state, key, len(value))) for key, value, _ in puts(op, args))


def _of_branch(state: State, ops: Sequence[Any]) -> Growth:
    left = sum(_added(state, name, args) for name, *args in ops)
    offset_by: dict[bytes, None] = {}
    # A branch that changes more keys fails anyway. Hundreds of overlapping ranges would take seconds to go through.
    for key, freed in islice(_freed(state, ops), CHANGED_KEYS_MAX):
        if left <= 0:
            break
        if key not in offset_by:  # ranges may overlap
            offset_by[key] = None
            left -= freed
    return Growth(max(0, left), [*offset_by])


def _freed(state: State, ops: Sequence[Any]) -> Iterator[tuple[bytes, int]]:
    """Yield (key, bytes) for the space that a transaction branch is certain to free.

    Nested transactions are ignored, because they may take either branch.
    """
    for name, *args in ops:
        if name == "del":
            for key in keys_in(state, *span(args)):
                yield key, KEY_BYTES + len(key) + state.rows[key].size
        elif name == "put" and args[1] is not None and (change := of_put(state, args[0], len(args[1]))) < 0:
            yield args[0], -change
