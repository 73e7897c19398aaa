"""Conversion of a daemon's changes to etcd's events. Each is built and encoded once, and shared by all watches."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

from food.gateway.proto.key_values import to_key_value
from food.gateway.proto.messages import SCHEMAS, Message, encode, to_json
from food.gateway.services.kv import Span
from food.shared.wire.queries import ROW_KEY, ROW_REVISION

PUT, DELETE = 0, 1  # EventType, and the FilterType that filters it out
EVENT_BYTES = 200  # overhead of a response or an event, on top of its keys and values
IDS_KEPT = 10_000  # size of the cache of encoded watch IDs
RESPONSE = SCHEMAS["WatchResponse"]


class Header(dict[str, Any]):
    """A response header that caches its protobuf encoding. It is shared by many responses: do not modify it."""

    protobuf = b""


class Event(dict[str, Any]):
    """A watch event that caches its encodings. It is shared by many responses: do not modify it."""

    __slots__ = ("json", "lacks_previous", "protobuf", "revision", "size")

    def __init__(self, kind: int, kv: Message, previous: Message | None = None, *, lacks_previous: bool = False):
        super().__init__(type=kind, kv=kv)
        self.revision: int = kv["mod_revision"]
        self.size = EVENT_BYTES + len(kv["key"]) + len(kv.get("value", b""))
        self.lacks_previous = lacks_previous  # the watch wants prev_kv, but the daemon omitted it
        self.protobuf = b""
        self.json: Message | None = None
        if previous:
            self["prev_kv"] = previous
            self.size += len(previous["key"]) + len(previous["value"])


class Events(list[Event]):
    """A list of watch events, oldest first, with their total size."""

    __slots__ = ("lack_previous", "size")

    def __init__(self, events: Iterable[Event]):
        super().__init__(events)
        self.size = sum(event.size for event in self)
        self.lack_previous = any(event.lacks_previous for event in self)


class EventsResponse(dict[str, Any]):
    """A WatchResponse with the fields `header`, `watch_id`, `events` and optionally `fragment`."""

    __slots__ = ()

    def protobuf(self) -> bytes:
        """Encode the response as protobuf, by joining the cached encodings of its fields."""
        header = self["header"]
        header.protobuf = header.protobuf or encode(RESPONSE, {"header": dict(header)})
        parts = [header.protobuf, _encoded(self["watch_id"], "fragment" in self)]
        for event in self["events"]:
            event.protobuf = event.protobuf or encode(RESPONSE, {"events": [event]})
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
        self._by_key = sorted((row[ROW_KEY], number) for number, (row, _) in enumerate(changes))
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
            numbers = sorted(number for _, number in self._by_key[low:high])
            found = self._lists[keys, prev_kv] = Events(self._event(number, prev_kv) for number in numbers)
        return found

    def _event(self, number: int, prev_kv: bool) -> Event:
        if (number, prev_kv) not in self._events:
            row, before = self._changes[number]
            key, value, revision, *_ = row
            kind, kv = (DELETE, {"key": key, "mod_revision": revision}) if value is None else (PUT, to_key_value(row))
            lacks = prev_kv and not before and kv.get("create_revision") != revision
            previous = to_key_value(before) if prev_kv and before else None
            self._events[number, prev_kv] = Event(kind, kv, previous, lacks_previous=lacks)
        return self._events[number, prev_kv]
