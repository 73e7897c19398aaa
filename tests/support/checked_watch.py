"""Compare the responses of one etcd watch with the model of etcd."""

from __future__ import annotations

from enum import StrEnum

from support.etcd_model import Etcd, Event, Row

from food.gateway.proto.messages import Message

FILTERS = {"": [], "put": [0], "delete": [1]}


class Violation(AssertionError):
    """A broken guarantee. The first argument says which, and the others are the evidence."""


class WatchError(StrEnum):
    FRAGMENT = "a fragment that was not asked for"
    REVISION = "a wrong revision"
    EVENTS = "a gap, or a wrong event"
    EARLY_PROGRESS = "a progress notification before the events that it covers"
    TYPE = "a wrong type"
    PREVIOUS_VALUE = "a wrong previous value"


def require(condition: object, *what: object) -> None:
    if not condition:
        raise Violation(*what)


def row_of(kv: Message | None) -> Row | None:
    return kv and Row(**kv)


class CheckedWatch:
    """One watch and its expected position.

    `next` is the first revision not yet received. For a watch from "now", it is 0 until the watch is created.
    """

    def __init__(self, model: Etcd, request: Message):
        """Expect the responses to a WatchCreateRequest."""
        self.model, self.request = model, request
        self.next = request["start_revision"]
        self.created = False
        self._hide = next(name for name, filters in FILTERS.items() if filters == request["filters"])
        self._fragments: list[Message] = []

    def due(self, upto: int) -> list[Event]:
        """Return the events that etcd would send next, up to this revision."""
        key, end, prev_kv = (self.request[name] for name in ("key", "range_end", "prev_kv"))
        return [
            event for events in self.model.watch(key, end, self.next, prev_kv, self._hide, upto) for event in events
        ]

    def on_created(self, revision: int) -> None:
        self.next = self.next or revision + 1
        self.created = True

    def on_response(self, response: Message, forgotten: int) -> list[Event]:
        """Check a response with events or a progress notification, and return the events that it completes.

        Events up to the revision `forgotten` may lack their previous values, which were compacted.
        """
        self._fragments += response["events"]
        if response["fragment"]:
            require(self.request["fragment"], WatchError.FRAGMENT)
            return []
        revision = response["header"]["revision"]
        events, self._fragments = self._fragments, []
        require(self.next - 1 <= revision <= self.model.revision, WatchError.REVISION, revision, self.next)
        due = self.due(revision)
        require(events or not due, WatchError.EARLY_PROGRESS, revision, due)
        received = [(row_of(event["kv"]), row_of(event["prev_kv"])) for event in events]
        require([row for row, _ in received] == [row for row, _ in due], WatchError.EVENTS, received, due)
        for event, (row, previous), (_, expected) in zip(events, received, due, strict=True):
            require(event["type"] == (not row.version), WatchError.TYPE, event)
            may_lack = previous is None and row.mod_revision <= forgotten
            require(previous == expected or may_lack, WatchError.PREVIOUS_VALUE, row, previous, expected)
        self.next = revision + 1
        return received
