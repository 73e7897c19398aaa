"""Give rows to readers and commands only after checking them against their hashes (protocol.md, D3).

Invariant: a result depends only on verified keys and rows. A command checks all that it reads, overwrites or deletes
before it changes anything, so damage is never its result.
"""

from __future__ import annotations

from binascii import crc32
from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from typing import Protocol

from food.conditions.refusals import Reason
from food.core.state.commands import EXACT_LIMITS_VERSION, InvalidCommand
from food.core.state.leases import Lease, LeaseTable
from food.core.state.rows import (
    Row,
    RowPage,
    cut_page,
    is_intact,
    is_key_damaged,
    split_intact,
)
from food.core.state.sorted_keys import RowDamaged, SortedKeys, has_flipped_bit

CHECKED_BYTES_MAX = 32 * 1024 * 1024  # for one transaction or page: about 40 ms
SMALL_ROW_BYTES = 1024  # one command's rows up to this size are verified in a single step


class State(Protocol):
    rows: MutableMapping[bytes, Row]
    keys: SortedKeys
    leases: LeaseTable
    applied: int
    log_version: int
    work: int
    work_max: int


class Unprepared(Exception):
    """A command was not applied and changed nothing, because its preparation needs another loop iteration."""


def checked_row(rows: Mapping[bytes, Row], key: bytes) -> Row | None:
    """Return a key's row, or None if there is no such key. Raise RowDamaged if a bit of either has flipped."""
    row = rows.get(key)
    if row is None:
        if is_key_damaged(key, rows):
            raise RowDamaged(key)
    elif not is_intact(key, row):
        raise RowDamaged(key)
    return row


def check_lease_holds(leases: Mapping[int, Lease], lease_id: int, key: bytes) -> None:
    """Raise RowDamaged unless the lease that an intact row names has the row's key. It may have its own copy of it."""
    lease = leases.get(lease_id)
    if lease is None or key not in lease.keys:
        raise RowDamaged(key)


def checked_page(keys: list[bytes], rows: Mapping[bytes, Row], bytes_max: int, keys_only: bool) -> RowPage:
    """Return the first of `keys` with their rows, as `cut_page` does. Raise RowDamaged if one of them is damaged.

    A row's hash covers its value. So a page without values also ends once checking them has taken long enough.
    """
    if keys_only:
        keys = cut_page(keys, rows, CHECKED_BYTES_MAX, keys_only=False).keys
    page = cut_page(keys, rows, bytes_max, keys_only)
    split_intact(page.keys, page.rows)
    return page


def is_event_intact(key: bytes, row: Row | None, before: Row | None) -> bool:
    """Return whether a watch event may be sent. `row` is None for a deletion, and `before` if it is not sent."""
    if before and not is_intact(key, before):
        return False
    return is_intact(key, row) if row else not has_flipped_bit(key)


class TransactionRows:
    """Checks each row that one transaction uses once, and limits the time that this takes."""

    def __init__(self, state: State):
        self._state = state
        self._checked: set[bytes] = set()
        self._bytes = 0

    def get(self, key: bytes) -> Row | None:
        """Return a key's row, or None. Raise RowDamaged, or InvalidCommand if the transaction has used too much."""
        state = self._state
        row = state.rows.get(key)
        if key in self._checked:
            return row
        size = len(row or b"")
        self._bytes += size
        if self._bytes <= CHECKED_BYTES_MAX:
            self._checked.add(key)
            state.work += size >> 10
            return checked_row(state.rows, key)
        if state.log_version < EXACT_LIMITS_VERSION:  # it has no such limit, and checking more could stall every node
            return row
        text = f"the keys that the transaction examines hold more than {CHECKED_BYTES_MAX} bytes: use smaller ranges"
        raise InvalidCommand("too_large", text, Reason.READ_SIZE)

    def check_range(self, first: bytes, end: bytes | None, keys: Sequence[bytes]) -> None:
        """Check the `keys` that were found in [first, end). A single key is also checked if it seems to be missing."""
        for key in [first] if end == first + b"\0" else keys:
            self.get(key)


class WrittenRows:
    """Checks the keys that one command is about to create, overwrite or delete.

    Their rows may hold gigabytes, so this can take several loop iterations.
    """

    def __init__(self) -> None:
        self._applied = -1  # when `_verified_headers` was begun
        self._verified_headers: dict[bytes, bytes] = {}  # copies, because a bit may flip between two iterations

    def check(self, state: State, keys: Iterable[bytes], crcs: Mapping[bytes, int]) -> None:
        """Raise RowDamaged if a write of one of `keys` would depend on damage, or Unprepared to continue later.

        `crcs` has the CRCs of the unsaved rows, which are five times as fast to check as their hashes.
        """
        if self._applied != state.applied:
            self._applied = state.applied
            self._verified_headers = {}
        hashed_bytes = 0
        for key in keys:
            row = state.rows.get(key)
            if row is None:
                state.keys.find(key)  # if the key only seems to be missing, it is a neighbor of its own place
                continue
            if len(row) <= SMALL_ROW_BYTES:
                if not is_intact(key, row):
                    raise RowDamaged(key)
            elif self._verified_headers.get(key) != row.header:  # a write does not use the old value
                if hashed_bytes > CHECKED_BYTES_MAX and state.work >= state.work_max:
                    raise Unprepared
                if not (key in crcs and crcs[key] == crc32(row, crc32(key))) and not is_intact(key, row):
                    raise RowDamaged(key)
                self._verified_headers[key] = row.header
                hashed_bytes += len(row)
                state.work += len(row) >> 10
            if lease_id := row.lease:
                check_lease_holds(state.leases, lease_id, key)
