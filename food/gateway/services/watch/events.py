"""Conversion of a daemon's changes to etcd's events. Each is built and encoded once, and shared by all watches."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

from food.gateway.proto.key_values import to_key_value
from food.gateway.proto.messages import SCHEMAS, Message, encode, encode_event, encode_header, to_json
from food.gateway.services.kv import Span
from food.shared.wire.queries import ROW_KEY, ROW_REVISION, Row

PUT, DELETE = 0, 1  # EventType, and the FilterType that filters it out
EVENT_BYTES = 200  # overhead of a response or an event, on top of its keys and values
IDS_KEPT = 10_000  # size of the cache of encoded watch IDs
RESPONSE = SCHEMAS["WatchResponse"]


class Header(dict[str, Any]):
    """A response header that caches its protobuf encoding. It is shared by many responses: do not modify it."""

    protobuf = b""


class Event(dict[str, Any]):
    """A watch event that caches its encodings. It is shared by many responses: do not modify it."""

    __slots__ = ("json", "lacks_previous", "previous", "protobuf", "revision", "row", "size")

    def __init__(self, row: Row, previous: Row | None, *, wants_previous: bool = False):
        """Build the event for a changed row, which has no value if the key was deleted."""
        key, value, revision, *_ = row
        self.row = row
        self.previous = previous
        self.revision: int = revision
        self.size = EVENT_BYTES + len(key)
        if value is None:
            self["type"] = DELETE
            self["kv"] = kv = {"key": key, "mod_revision": revision}
        else:
            self["type"] = PUT
            self["kv"] = kv = to_key_value(row)
            self.size += len(value)
        # The watch wants prev_kv, but the daemon omitted it.
        self.lacks_previous = wants_previous and not previous and kv.get("create_revision") != revision
        self.protobuf = b""
        self.json: Message | None = None
        if previous:
            self["prev_kv"] = prev_kv = to_key_value(previous)
            self.size += len(key) + len(prev_kv["value"])


class Events(list[Event]):
    """A list of watch events, oldest first, with their total size."""

    __slots__ = ("lack_previous", "size")

    def __init__(self, events: Iterable[Event]):
        super().__init__(events)
        self.size = 0
        self.lack_previous = False
        for event in self:
            self.size += event.size
            self.lack_previous |= event.lacks_previous


class EventsResponse(dict[str, Any]):
    """A WatchResponse with the fields `header`, `watch_id`, `events` and optionally `fragment`."""

    __slots__ = ()

    def protobuf(self) -> bytes:
        """Encode the response as protobuf, by joining the cached encodings of its fields."""
        header = self["header"]
        header.protobuf = header.protobuf or encode_header(header)
        parts = [header.protobuf, _encoded(self["watch_id"], "fragment" in self)]
        for event in self["events"]:
            event.protobuf = event.protobuf or encode_event(event.row, event.previous)
            parts.append(event.protobuf)
        return b"".join(parts)

    def json(self) -> Message:
        for event in self["events"]:
            event.json = event.json or to_json(SCHEMAS["Event"], event)
        return to_json(RESPONSE, self | {"events": ()}) | {"events": [event.json for event in self["events"]]}


@lru_cache(IDS_KEPT)
def _encoded(watch_id: int, fragment: bool) -> bytes:
    return encode(RESPONSE, {"watch_id": watch_id, "fragment": fragment})


class Batch:
    """One reply from a daemon to a watch query: all changes to the requested keys up to a revision, indexed by key."""

    def __init__(self, header: Message, changes: Sequence[Any]):
        """Store the response header, and index `changes`, a list of [new row, previous row] pairs, by key."""
        self.header = Header(header)
        self.revision: int = header["revision"]
        self._changes = changes
        self._by_key = sorted([(row[ROW_KEY], number) for number, (row, _) in enumerate(changes)])
        self.keys = [key for key, _ in self._by_key]
        self._events: dict[tuple[int, bool], Event] = {}
        self._lists: dict[tuple[Span, bool], Events] = {}

    @property
    def revisions(self) -> int:
        """The number of distinct revisions among the changes."""
        return len({row[ROW_REVISION] for row, _ in self._changes})

    def events_for(self, keys: Span, prev_kv: bool) -> Events:
        """Return the watch events within a key range, in revision order, with previous values if `prev_kv` is set."""
        found = self._lists.get((keys, prev_kv))
        if found is None:
            first, end = keys
            low = bisect_left(self.keys, first)
            high = len(self.keys) if end is None else bisect_left(self.keys, end, low)
            numbers = sorted([number for _, number in self._by_key[low:high]])
            found = self._lists[keys, prev_kv] = Events([self._event(number, prev_kv) for number in numbers])
        return found

    def _event(self, number: int, prev_kv: bool) -> Event:
        if (number, prev_kv) not in self._events:
            row, before = self._changes[number]
            self._events[number, prev_kv] = Event(row, before if prev_kv else None, wants_previous=prev_kv)
        return self._events[number, prev_kv]
