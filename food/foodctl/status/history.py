"""The output of `foodctl history`."""

from __future__ import annotations

import time
from collections.abc import Sequence

from food.client.client import Client
from food.client.errors import BadRequest, ProtocolError
from food.client.text import printable
from food.conditions.acts import Act, describe_act, parse_acts
from food.conditions.timeline import ONGOING_MS, Event, EventKind, describe_cause, describe_duration, describe_pause
from food.foodctl.health.status_text import NAME_CHARS_MAX, table

CAUSE_CHARS_MAX = 600

Row = Event | Act


def read_history(client: Client, *, stale: bool) -> list[Row]:
    """Return the rows of the timeline and of the audit trail, oldest first."""
    events = client._timeline(stale)
    try:
        acts = parse_acts(client._list("history", ("acts",), stale))
    except BadRequest:  # compat: 0.11, which has no audit trail
        acts = []
    except ValueError as error:
        raise ProtocolError(str(error)) from None
    rows: list[Row] = [*acts, *events]
    return sorted(rows, key=lambda row: (row.epoch, _time_ms(row)))  # each epoch's primary has its own clock


def _time_ms(row: Row) -> int:
    return row.at_ms if isinstance(row, Act) else row.began_ms


def describe_history(rows: Sequence[Row]) -> str:
    """Format the history as a table, with the newest row last."""
    if not rows:
        return "The node that answered knows of no event since the cluster was bootstrapped."
    return table(["TIME", "EPOCH", "PRIMARY", "WRITES PAUSED", "ON ONE DISK", "CAUSE"], [*map(_cells, rows)])


def _cells(row: Row) -> list[str]:
    when = [time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(_time_ms(row) / 1000)), str(row.epoch)]
    if isinstance(row, Act):
        return [*when, "-", "-", "-", printable(describe_act(row), CAUSE_CHARS_MAX)]
    return [
        *when,
        printable(row.node, NAME_CHARS_MAX) + " (new)" * (row.kind == EventKind.PROMOTION),
        describe_pause(row),
        describe_duration(row.alone_ms) if row.alone_ms else "-",
        printable(describe_cause(row), CAUSE_CHARS_MAX),
    ]


def row_as_json(row: Row) -> dict[str, object]:
    """Return a row's fields. An act has those of an event too, so that a program can treat all rows alike."""
    if isinstance(row, Event):
        return _event_as_json(row)
    event = Event(row.epoch, "", "", "", row.at_ms, 0, -row.entry, kind="act", cause=row.action)
    names = [name for name in (row.name, row.role) if name]
    own = {"user": row.user, "host": row.host, "revision": row.revision, "names": names, "keys": row.keys}
    return _event_as_json(event) | own | {"text": describe_act(row)}


def _event_as_json(event: Event) -> dict[str, object]:
    pause_ms = event.pause_ms if event.revision else event.unserved_ms
    return {
        "kind": event.kind,
        "epoch": event.epoch,
        "number": event.number,
        "node": event.node,
        "began_ms": event.began_ms,
        "pause_ms": pause_ms if pause_ms >= 0 else None,
        "pause_is_upper_bound": event.is_upper_bound,
        "alone_ms": event.alone_ms if event.alone_ms >= 0 else None,
        "is_still_alone": event.alone_ms == ONGOING_MS,
        "cause": event.cause,
        "subjects": event.subject.split(),
        "detail": event.detail,
        "text": describe_cause(event),
    }
