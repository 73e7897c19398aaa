"""How large the answer to a write may become. Once a write is executed it is too late to say "busy"."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from food.core.state.commands import InvalidCommand, decode
from food.core.state.machine import State
from food.core.state.transaction import OPS_MAX, READ_BYTES_MAX, READ_ROW_BYTES

TXN, GET = b"\xa3txn", b"\xa3get"  # as msgpack writes them
HEAD_BYTES = 40  # a command's three numbers and its operation
LOOKED_AT_MAX = 16  # keys of a range. The others are taken to be like these


def expected_bytes(state: State, command: bytes) -> int:
    """What a transaction would read now, in both branches. Not a bound: earlier writes may still change the keys."""
    if command.find(TXN, 0, HEAD_BYTES) < 0 or command.find(GET) < 0:  # for bytes, `in` is slower
        return 0
    try:
        *_, args = decode(command)
    except InvalidCommand:
        return 0  # the core says what is wrong
    return min(READ_BYTES_MAX, sum(islice(_sizes(state, args[1:]), OPS_MAX)))  # the core refuses more


def _sizes(state: State, branches: list[Any]) -> Iterator[int]:
    while branches:
        branch = branches.pop()
        for op in branch if type(branch) is list else ():
            match op:
                case ["get", bytes(key)]:
                    yield len(state.rows.get(key, b""))
                case ["get", bytes(first), None | bytes() as end, int(limit), keys_only] if limit > 0:
                    yield _of_range(state, first, end, limit, bool(keys_only))
                case ["txn", _, then, otherwise]:
                    branches += [then, otherwise]


def _of_range(state: State, first: bytes, end: bytes | None, limit: int, keys_only: bool) -> int:
    if end == first + b"\0":
        return 0 if keys_only else len(state.rows.get(first, b""))
    keys = [*islice(state.keys.irange(first, end, inclusive=(True, False)), min(limit, LOOKED_AT_MAX))]
    size = sum(READ_ROW_BYTES + len(key) + (0 if keys_only else state.rows[key].size) for key in keys)
    return size if len(keys) < LOOKED_AT_MAX else size * min(limit, state.count(first, end)) // LOOKED_AT_MAX
