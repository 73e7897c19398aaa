"""Refuse a transaction whose chosen branch cannot run, before it changes anything.

Invariant: each limit is checked against what the branch really does. A dry run follows the operations in order, so a
get counts the rows that it will return, and a key that two deletions cover counts once.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain, filterfalse, islice, starmap
from typing import Any

from food.conditions.refusals import Reason
from food.core.state import transaction
from food.core.state.checked_rows import TransactionRows
from food.core.state.commands import KEY_BYTES_MAX, SCAN_MAX, InvalidCommand
from food.core.state.rows import keys_in, value_bytes
from food.core.state.transaction import READ_BYTES_MAX, READ_ROW_BYTES, Chosen, State, span

AFTER_ALL_KEYS = b"\xff" * (KEY_BYTES_MAX + 1)


def check_chosen(state: State, chosen: Chosen, rows: TransactionRows) -> None:
    """Raise InvalidCommand if the chosen branch of a transaction cannot run.

    That is the case if a key or lease is missing, if it has a `refuse`, or if it would change or read too much.
    Raise RowDamaged if it would read or keep a damaged row.
    """
    steps = [*chosen.steps()]
    _check_what_puts_need(state, steps, rows)
    for op in steps:
        if op[0] == "refuse":  # only now, because etcd reports a missing key or lease first
            raise InvalidCommand("refused", op[1])
    if _is_plainly_within_limits(state, steps):
        return
    dry_run = DryRun(state, rows)
    for name, *args in steps:
        if name == "put":
            dry_run.put(*args)
        elif name == "del":
            dry_run.delete(*span(args))
        elif len(args) == 1:
            dry_run.get(*span(args), 1, False)
        else:
            dry_run.get(*args)
    dry_run.check_writes()


def written_keys(state: State, chosen: Chosen) -> Iterable[bytes]:
    """Return the keys that the chosen branch puts or deletes, up to as many as it may change.

    Raise RowDamaged if a neighbor of a deleted range is damaged, because later operations may search there.
    """
    match chosen.ops:  # most transactions have one operation, and so no later search
        case [["put", key, _, _]]:
            return [key] if key in state.rows else []  # `State.put` itself verifies the place of a new key
        case [["del", *keys]]:
            return islice(keys_in(state, *span(keys)), transaction.CHANGED_KEYS_MAX + 1)
    put_keys = []
    deleted = KeyRanges()  # ranges may overlap
    for op in chosen.steps():
        if op[0] == "put":
            put_keys.append(op[1])
        elif op[0] == "del":
            first, end = span(op[1:])
            stop = AFTER_ALL_KEYS if end is None else end
            if first < stop:
                deleted.add(first, stop)
    deleted_keys = chain.from_iterable(state.keys.between(first, stop) for first, stop in deleted)
    return islice(chain(put_keys, deleted_keys), transaction.CHANGED_KEYS_MAX + 1)


def _check_what_puts_need(state: State, steps: Iterable[list[Any]], rows: TransactionRows) -> None:
    """Raise InvalidCommand if a put names a missing lease, or keeps the value or lease of a missing key."""
    for op in steps:
        if op[0] == "put":
            _, key, value, lease = op
            if (value is None or lease is None) and not rows.get(key):
                raise InvalidCommand("no_key", f"there is no key {key!r:.80} whose value or lease could be kept")
            if lease:
                state.check_lease(lease)


def _is_plainly_within_limits(state: State, steps: list[list[Any]]) -> bool:
    """Return whether the steps only delete keys and put new values, and an upper bound keeps them within the limits.

    That is true of most transactions, whose dry run would take as long as their execution.
    """
    changed_keys = 0
    keys_bytes_max = len(steps) * KEY_BYTES_MAX
    for op in steps:
        if op[0] == "del":
            changed_keys += state.count(*span(op[1:]))
        elif op[0] == "put" and op[2] is not None:
            changed_keys += 1
            lease = op[3]
            if lease and not transaction.has_room(state.leases[lease], len(steps), keys_bytes_max, state.log_version):
                return False
        else:
            return False
        if changed_keys > transaction.CHANGED_KEYS_MAX:  # salvage counts on disk, so it must stop early
            return False
    return True


class DryRun:
    """Follows a transaction's operations without changing the state.

    It relies on the rule that a transaction puts a key at most once, and never both puts and deletes it.
    """

    def __init__(self, state: State, rows: TransactionRows):
        self._state = state
        self._rows = rows
        self._put_bytes: dict[bytes, int] = {}  # the size of each new value
        self._put_leases: dict[bytes, int] = {}  # for the puts that name a lease, which may be 0
        self._created: list[bytes] = []  # sorted
        self._deleted = KeyRanges()
        self._puts = 0
        self._kept_bytes = 0
        self._read_bytes = 0

    def put(self, key: bytes, value: bytes | None, lease: int | None) -> None:
        if value is None:
            self._kept_bytes += self._state.rows[key].size
        else:
            self._put_bytes[key] = len(value)
        if lease is not None:
            self._put_leases[key] = lease
        if key not in self._state.rows:
            insort(self._created, key)
        self._puts += 1

    def delete(self, first: bytes, end: bytes | None) -> None:
        """Record a deletion, from the first key that it deletes to the next key that exists.

        Every gap between the deleted ranges then begins with a key, so a get never goes through many empty ones.
        """
        first_deleted = next(keys_in(self._state, first, end), None)
        if first_deleted is not None:
            later_keys = iter(()) if end is None else keys_in(self._state, end, None)
            self._deleted.add(first_deleted, next(later_keys, AFTER_ALL_KEYS))

    def get(self, first: bytes, end: bytes | None, limit: int, keys_only: bool) -> None:
        """Count what a get returns. Raise InvalidCommand if that exceeds a limit."""
        in_range = self._keys_in(first, end)
        keys = [*islice(in_range, min(limit, SCAN_MAX + 1))]
        next(in_range, None)  # verifies the key that the result names as the next one
        size = READ_ROW_BYTES * len(keys) + sum(map(len, keys))
        if not keys_only:
            size += self._value_bytes(keys)
        self._state.work += 1 + (min(size, READ_BYTES_MAX) >> 10)  # also if the transaction is refused
        self._read_bytes += size
        if len(keys) > SCAN_MAX:
            text = f"a get would return more than {SCAN_MAX} keys: give it a limit, or read them after the transaction"
            raise InvalidCommand("too_large", text, Reason.READ_SIZE)
        if self._read_bytes > READ_BYTES_MAX:
            text = f"the transaction would read more than {READ_BYTES_MAX} bytes: read the keys afterward"
            raise InvalidCommand("too_large", text, Reason.READ_SIZE)
        self._rows.check_range(first, end, keys)

    def check_writes(self) -> None:
        """Raise InvalidCommand if the puts and deletions together exceed a limit."""
        changed_keys = self._puts + sum(starmap(self._state.count, self._deleted))
        limit = transaction.CHANGED_KEYS_MAX
        if changed_keys > limit:
            text = f"the transaction would change {changed_keys} keys, the limit is {limit}: do it in parts"
            raise InvalidCommand("too_large", text, Reason.CHANGED_KEYS)
        transaction.check_kept_bytes(self._kept_bytes)
        if any(self._put_leases.values()):
            self._check_leases()

    def _check_leases(self) -> None:
        """Raise InvalidCommand if the keys of a lease would exceed a limit after the transaction."""
        rows = self._state.rows
        added_count = Counter[int]()  # by lease ID
        added_bytes = Counter[int]()
        for key, lease in self._put_leases.items():
            added_count[lease] += 1
            added_bytes[lease] += len(key)
        for key in chain(self._put_leases, self._existing_keys(self._deleted)):
            if row := rows.get(key):
                added_count[row.lease] -= 1
                added_bytes[row.lease] -= len(key)
        for lease in filter(None, self._put_leases.values()):
            self._state.check_lease(lease, added_count[lease], added_bytes[lease])

    def _keys_in(self, first: bytes, end: bytes | None) -> Iterator[bytes]:
        """Iterate over the keys in [first, end) as they are after the operations so far."""
        existing = keys_in(self._state, first, end)
        if self._deleted:
            existing = self._existing_keys(self._deleted.gaps(first, AFTER_ALL_KEYS if end is None else end))
        stop = None if end is None else bisect_left(self._created, end)
        created = self._created[bisect_left(self._created, first) : stop]
        return heapq.merge(existing, created) if created else existing

    def _value_bytes(self, keys: list[bytes]) -> int:
        """Return the total size of the values of `keys` after the operations so far."""
        unchanged_keys = [*filterfalse(self._put_bytes.__contains__, keys)]
        new_bytes = sum(map(self._put_bytes.__getitem__, filter(self._put_bytes.__contains__, keys)))
        return new_bytes + value_bytes(unchanged_keys, self._state.rows)

    def _existing_keys(self, ranges: Iterable[tuple[bytes, bytes]]) -> Iterator[bytes]:
        return chain.from_iterable(keys_in(self._state, first, end) for first, end in ranges)


class KeyRanges:
    """A set of keys, kept as half-open ranges that neither overlap nor touch."""

    def __init__(self) -> None:
        self._bounds: list[bytes] = []  # starts and stops in turn, so an odd index is inside a range

    def __bool__(self) -> bool:
        return bool(self._bounds)

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return zip(self._bounds[::2], self._bounds[1::2], strict=True)

    def add(self, start: bytes, stop: bytes) -> None:
        assert start < stop
        low = bisect_left(self._bounds, start)
        high = bisect_right(self._bounds, stop)
        self._bounds[low:high] = _outside(start, low) + _outside(stop, high)

    def gaps(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Return the parts of the range [start, stop) that are not in the set."""
        if start >= stop:
            return iter(())
        low = bisect_right(self._bounds, start)
        high = bisect_left(self._bounds, stop)
        edges = _outside(start, low) + self._bounds[low:high] + _outside(stop, high)
        return zip(edges[::2], edges[1::2], strict=True)


def _outside(key: bytes, index: int) -> list[bytes]:
    """Return [key] if its index among the bounds shows that it lies outside the ranges, otherwise []."""
    return [] if index % 2 else [key]
