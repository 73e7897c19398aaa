"""Give rows to readers and commands only after checking them against their hashes (protocol.md, D3).

Invariant: a row leaves the state, or decides a command, only after its hash was checked. A command checks all its rows
before it changes anything, so damage is never its result. A blind put or deletion needs no check.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from food.conditions.refusals import Reason
from food.core.state.commands import EXACT_LIMITS_VERSION, InvalidCommand
from food.core.state.rows import (
    Row,
    RowDamaged,
    RowPage,
    cut_page,
    has_flipped_bit,
    is_intact,
    is_key_damaged,
    split_intact,
)

CHECKED_BYTES_MAX = 32 * 1024 * 1024  # for one transaction or page: about 40 ms


class State(Protocol):
    rows: dict[bytes, Row]
    log_version: int
    work: int


def checked_row(rows: Mapping[bytes, Row], key: bytes) -> Row | None:
    """Return a key's row, or None if there is no such key. Raise RowDamaged if a bit of either has flipped."""
    row = rows.get(key)
    if row is None:
        if is_key_damaged(key, rows):
            raise RowDamaged(key)
    elif not is_intact(key, row):
        raise RowDamaged(key)
    return row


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
