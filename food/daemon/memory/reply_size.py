"""Estimates the size of a write's reply in advance, because an executed write can no longer be refused as "busy"."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from food.core.state.callers import ROOT
from food.core.state.commands import InvalidCommand, decode
from food.core.state.machine import State
from food.core.state.transaction import OPS_MAX, READ_BYTES_MAX, READ_ROW_BYTES, SHORT_PARTS_MAX

TXN, GET, PUT, DEL = b"\xa3txn", b"\xa3get", b"\xa3put", b"\xa3del"  # as msgpack writes them
WRITE_RESULT_BYTES = 9  # of a put or a deletion: one number
HEADER_BYTES = 40  # a command's three numbers and its operation
SAMPLE_KEYS_MAX = 16  # keys sampled from a range; the rest are assumed to be similar
SAMPLED_RANGES_MAX = 16  # further ones count like the last, because one batch of requests can hold 100,000


def expected_reply_bytes(state: State, command: bytes, caller: bytes = ROOT) -> int:
    """Estimate the size of the data that an encoded write command would return if it ran on `state` now.

    A transaction's reads count, from both branches, and so do its writes if they are many. Any other command gives 0.
    This is not an upper bound, because earlier writes may still change the keys.
    """
    if command.find(TXN, 0, HEADER_BYTES) < 0:
        return 0
    return _write_results_bytes(command) + _read_bytes(state, command, caller)


def _write_results_bytes(command: bytes) -> int:
    """Estimate the size of the results of a transaction's puts and deletions, without decoding it."""
    if len(command) <= SHORT_PARTS_MAX * len(PUT):
        return 0
    writes = command.count(PUT) + command.count(DEL)
    return WRITE_RESULT_BYTES * min(writes, OPS_MAX) if writes > SHORT_PARTS_MAX else 0


def _read_bytes(state: State, command: bytes, caller: bytes) -> int:
    if command.find(GET) < 0:  # for bytes, `in` is slower
        return 0
    try:
        *_, op, args = decode(command)
    except InvalidCommand:
        return 0  # the core reports the error
    if state.would_deny(caller, op, args):
        return 0  # a refusal for lack of capacity would reveal the keys' sizes (protocol.md, U5)
    return min(READ_BYTES_MAX, sum(islice(_sizes(state, args[1:]), OPS_MAX)))  # the core refuses more


def _sizes(state: State, branches: list[Any]) -> Iterator[int]:
    range_count = range_bytes = 0
    while branches:
        branch = branches.pop()
        for op in branch if type(branch) is list else ():
            match op:
                case ["get", bytes(key)]:
                    yield len(state.rows.get(key, b""))
                case ["get", bytes(first), None | bytes() as end, int(limit), keys_only] if limit > 0:
                    if end == first + b"\0":
                        yield 0 if keys_only else len(state.rows.get(first, b""))
                        continue
                    range_count += 1
                    if range_count <= SAMPLED_RANGES_MAX:
                        range_bytes = _range_bytes(state, first, end, limit, bool(keys_only))
                    yield range_bytes
                case ["txn", _, then, otherwise]:
                    branches += [then, otherwise]


def _range_bytes(state: State, first: bytes, end: bytes | None, limit: int, keys_only: bool) -> int:
    keys = [*islice(state.keys.irange(first, end, inclusive=(True, False)), min(limit, SAMPLE_KEYS_MAX))]
    size = sum(READ_ROW_BYTES + len(key) + (0 if keys_only else state.rows[key].size) for key in keys)
    if len(keys) < SAMPLE_KEYS_MAX:
        return size
    return size * min(limit, state.keys.estimate_between(first, end)) // SAMPLE_KEYS_MAX
