"""Check a transaction's limits by the estimates of the log versions before EXACT_LIMITS_VERSION.

Stored logs replay through these functions, so their decisions and texts must not change. transaction_limits.py has
today's checks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate, islice
from typing import Any

from food.conditions.refusals import Reason
from food.core.state.checked_rows import TransactionRows
from food.core.state.commands import SCAN_MAX, InvalidCommand
from food.core.state.rows import keys_in, value_bytes
from food.core.state.transaction import (
    CHANGED_KEYS_MAX,
    COMPARED_KEYS_MAX,
    READ_BYTES_MAX,
    READ_ROW_BYTES,
    Chosen,
    State,
    size_of,
    span,
)


def check_compares(state: State, compares: Sequence[Any], *branches: Sequence[Any]) -> int:
    """Return the number of keys compared, including in nested transactions. Raise InvalidCommand if too many."""
    keys = sum(state.count(*span(compare[3:])) if len(compare) == 5 else 1 for compare in compares)
    keys += sum(check_compares(state, *op[1:]) for branch in branches for op in branch if op[0] == "txn")
    if keys > COMPARED_KEYS_MAX:
        raise InvalidCommand("too_large", f"compares of {keys} keys, the limit is {COMPARED_KEYS_MAX}")
    return keys


def check_chosen(state: State, args: Sequence[Any], chosen: Chosen, rows: TransactionRows) -> None:
    """Raise InvalidCommand if the chosen branch of the transaction `args` cannot run.

    That is the case if a key or lease is missing, if it has a `refuse`, or if it would change or read too much.
    """
    changed_keys = put_bytes = 0
    refusals = []
    new_keys_by_lease: dict[int, int] = {}
    gets = []
    for op in chosen.steps():
        if op[0] == "put":
            _, key, value, lease = op
            keeps_value_or_lease = value is None or lease is None
            if keeps_value_or_lease and not rows.get(key):
                raise InvalidCommand("no_key", f"there is no key {key!r:.80} whose value or lease could be kept")
            if lease:
                row = state.rows.get(key)
                joins_lease = row is None or row.lease != lease
                new_keys_by_lease[lease] = new_keys_by_lease.get(lease, 0) + joins_lease
                state.check_lease(lease, new_keys_by_lease[lease])  # it must exist, and have room for them
            changed_keys += 1
            put_bytes += len(value or b"")
        elif op[0] == "del":
            changed_keys += state.count(*span(op[1:]))
        elif op[0] == "get":
            gets.append(op[1:])
        else:  # ["refuse", text], with which a client makes the whole transaction fail
            refusals.append(op[1])
    if refusals:  # only now, so a missing key or lease is reported first
        raise InvalidCommand("refused", refusals[0])
    if changed_keys > CHANGED_KEYS_MAX:
        text = f"the transaction would change {changed_keys} keys, the limit is {CHANGED_KEYS_MAX}: do it in parts"
        raise InvalidCommand("too_large", text, Reason.CHANGED_KEYS)
    if not gets:
        return
    # A get may also read what this transaction puts. For a short one, assume that each get reads all new values, so
    # that stored logs replay as before. With hundreds of gets and puts, that assumption would refuse even tiny values.
    own_bytes = _bytes_of_own_puts_read(chosen, gets) if size_of(args).is_long else len(gets) * put_bytes
    _check_reads(state, gets, READ_BYTES_MAX - own_bytes, changed_keys, rows)


def _bytes_of_own_puts_read(chosen: Chosen, gets: Sequence[Any]) -> int:
    """Return the size of the rows that the chosen branch puts, counted once for each get whose range has them."""
    puts = sorted((op[1], len(op[2] or b"")) for op in chosen.steps() if op[0] == "put")
    keys = [key for key, _ in puts]
    bytes_before = [0, *accumulate(READ_ROW_BYTES + len(key) + size for key, size in puts)]
    total = 0
    for get in gets:
        first, end = span(get[:2])
        stop = len(keys) if end is None else bisect_left(keys, end)
        total += max(0, bytes_before[stop] - bytes_before[bisect_left(keys, first)])
    return total


def _check_reads(state: State, gets: Sequence[Any], bytes_left: int, changed_keys: int, rows: TransactionRows) -> None:
    """Raise InvalidCommand if the gets would read more than `bytes_left` of the existing rows."""
    for first, *range_args in gets:
        end, limit, keys_only = range_args or (first + b"\0", 1, False)
        keys = [*islice(keys_in(state, first, end), min(limit, SCAN_MAX))]
        size = READ_ROW_BYTES * len(keys) + sum(map(len, keys))
        if not keys_only:
            size += value_bytes(keys, state.rows)
        state.work += 1 + (min(size, READ_BYTES_MAX) >> 10)  # also if the transaction is refused
        bytes_left -= size
        if bytes_left < 0:
            text = f"the transaction would read more than {READ_BYTES_MAX} bytes: read the keys afterwards"
            raise InvalidCommand("too_large", text)
        # After deletions, the get returns later keys. It also names the next one.
        rows.check_range(first, end, [*islice(keys_in(state, first, end), len(keys) + changed_keys + 1)])
