"""Keys as the servers show them: single rows, lists, and events.

A list comes in pages. Each names the first key of the next one, so that no key is left out and nobody has to guess
whether there is more.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from food.client.conditions import Condition, Text, to_bytes
from food.client.errors import BadRequest, ProtocolError
from food.client.retry import KEY_BYTES_MAX, check_key
from food.shared.codec import short_repr

PAGE_KEYS = 1_000  # the servers would give 10,000, but a primary serves nobody else while it collects a page
LEGACY_LIST_KEYS, LEGACY_LIST_BYTES = 10_000, 1024 * 1024  # where older nodes cut a list without saying so
ROW, WHOLE_ROW = (bytes, bytes, int), (bytes, bytes, int, int, int, int)  # of an export


class Row(NamedTuple):
    """A key's value and revision."""

    value: bytes
    revision: int  # of the key's last change

    @property
    def text(self) -> str:
        return self.value.decode()


class Item(NamedTuple):
    """A key with its value and revision, as lists return it."""

    key: bytes
    value: bytes
    revision: int

    @property
    def text(self) -> str:
        return self.value.decode()

    @property
    def id(self) -> str:
        """The part of the key after its last slash."""
        return last_part(self.key)

    def unchanged(self) -> Condition:
        """For `only_if` and transactions: nobody has changed or deleted the key since."""
        return Condition(self.key, "revision", "=", self.revision)


class Event(NamedTuple):
    """A key was written or deleted."""

    key: bytes
    value: bytes | None  # None: deleted
    revision: int
    created: int  # the revision that made the key; 0 if it was deleted
    lease: int
    after: int  # a later watch `after` this misses nothing, even if this event was the last one that you took
    cluster: str  # whose revisions these are

    @property
    def deleted(self) -> bool:
        return self.value is None

    @property
    def text(self) -> str:
        return (self.value or b"").decode()

    @property
    def id(self) -> str:
        """The part of the key after its last slash."""
        return last_part(self.key)


def last_part(key: bytes) -> str:
    return key.rpartition(b"/")[2].decode("utf-8", "backslashreplace")


class Listed(NamedTuple):
    """Keys as they were at one revision."""

    items: list[Item]
    revision: int


class Snapshot(Listed):
    """The result of `snapshot`. It unpacks as `items, revision = food.snapshot("settings/")`."""

    cluster = ""  # whose revision it is


class Page(NamedTuple):
    items: list[Item]
    next: bytes | None  # None: there are no more keys
    revision: int


def span(prefix: Text, start: Text = b"", end: Text | None = None, limit: int | None = None) -> tuple[bytes, bytes]:
    """Returns where the keys that are asked for begin, and the first key after them. Raises BadRequest, TooLarge."""
    first, at, to = to_bytes(prefix), to_bytes(start), to_bytes(end)
    for what, key in (("prefix", first), ("start", at), ("end", b"" if to is None else to)):
        error = check_key("items", what, key, 0)
        if error:
            try:
                raise error
            finally:
                del error  # its traceback holds this frame
    if limit is not None and (type(limit) is not int or limit < 0):
        raise BadRequest(f"items: the limit must be a whole number from 0 on, or None, not {short_repr(limit)}")
    return max(bytes(first), bytes(at)), prefix_end(first) if to is None else min(prefix_end(first), bytes(to))


def prefix_end(prefix: bytes) -> bytes:
    """A bound after all keys with this prefix."""
    return bytes(prefix).ljust(KEY_BYTES_MAX + 1, b"\xff")  # no key is so long


def parse_row(answer: Any) -> Row | None:
    match answer:
        case None:
            return None
        case [bytes(value), int(revision)]:
            return Row(value, revision)
    raise ProtocolError("get was answered with neither a row nor nil")


def parse_page(answer: Any, start: bytes) -> Page:
    """Raises ProtocolError, also if the next page would begin no further than this one: the list would never end."""
    match answer:
        case [[*rows], None | bytes() as following, int(revision)] if following is None or following > start:
            return Page(parse_items(rows), following, revision)
    raise ProtocolError("rows was answered with something other than rows, the key after them and a revision")


def parse_legacy_list(answer: Any, limit: int | None) -> list[Item] | None:
    """The answer of an older node, which does not say whether it was cut. None if it may have been."""
    items = parse_items(answer)
    size = sum(len(item.key) + len(item.value) for item in items)
    whole = len(items) == limit or (len(items) < LEGACY_LIST_KEYS and size <= LEGACY_LIST_BYTES)
    return items if whole else None


def parse_items(rows: Any) -> list[Item]:
    if type(rows) is not list:
        raise ProtocolError("a question for keys was answered with something other than rows")
    return [parse_item(row) for row in rows]


def parse_item(row: Any) -> Item:
    match row:
        case [bytes(key), bytes(value), int(revision), *_]:
            return Item(key, value, revision)
    raise ProtocolError("a list of keys holds something other than [key, value, revision]")


def parse_rows(rows: Any, types: Sequence[type]) -> list[list[Any]]:
    """Checks a column at a time, which is many times as fast as row by row. Cuts off fields that a newer food adds."""
    if type(rows) is list and {*map(type, rows)} <= {list}:
        found: list[list[Any]] = rows
        if max(map(len, found), default=0) > len(types):
            found = [row[: len(types)] for row in found]
        if not found or [{*map(type, column)} for column in zip(*found, strict=False)] == [{kind} for kind in types]:
            return found
    raise ProtocolError("an export was answered with something other than rows")


class LeaseInfo(NamedTuple):
    """A lease, as the primary sees it."""

    remaining_s: float
    ttl_s: float
    keys: list[bytes]


def parse_lease_info(answer: Any) -> LeaseInfo | None:
    match answer:
        case None:
            return None
        case [int(remaining_ms), int(ttl_ms), [*keys]] if all(type(key) is bytes for key in keys):
            return LeaseInfo(remaining_ms / 1000, ttl_ms / 1000, keys)
    raise ProtocolError("lease was answered with something other than its times and keys")


class Changes(NamedTuple):
    """One reply to a watch: all changes up to `revision`."""

    cluster: str
    revision: int
    events: list[Event]


def parse_changes(answer: Any, asked: str = "") -> Changes:
    """`asked` is the cluster that the request named: while it waited, the servers may have got another name."""
    match answer:
        case [str(name), int(revision), [*rows]]:
            cluster = asked or name
            events = [_event(row) for row in rows]
            # Going on from the middle of a transaction would miss its other changes, so go back to before it.
            ends = [*(one.revision < following.revision for one, following in pairwise(events)), True]
            after = [event.revision if end else event.revision - 1 for event, end in zip(events, ends, strict=False)]
            events = [event._replace(after=at, cluster=cluster) for event, at in zip(events, after, strict=True)]
            return Changes(cluster, revision, events)
    raise ProtocolError("a watch was answered with something other than [cluster, revision, events]")


def _event(row: Any) -> Event:
    match row:
        case [bytes(key), bytes(value), int(revision), int(created), int(_), int(lease)]:
            return Event(key, value, revision, created, lease, 0, "")
        case [bytes(key), None, int(revision)]:
            return Event(key, None, revision, 0, 0, 0, "")
    raise ProtocolError("a watch was answered with something other than rows")
