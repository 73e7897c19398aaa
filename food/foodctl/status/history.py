"""The output of `foodctl history`."""

from __future__ import annotations

import time
from collections.abc import Sequence

from food.client.text import printable
from food.conditions.timeline import ONGOING_MS, Event, EventKind, describe_cause, describe_duration, describe_pause
from food.foodctl.health.status_text import NAME_CHARS_MAX, table

CAUSE_CHARS_MAX = 200


def describe_history(events: Sequence[Event]) -> str:
    """Format the timeline as a table, with the newest row last."""
    if not events:
        return "The node that answered knows of no event since the cluster was bootstrapped."
    rows = [
        [
            time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.began_ms / 1000)),
            str(event.epoch),
            printable(event.node, NAME_CHARS_MAX) + " (new)" * (event.kind == EventKind.PROMOTION),
            describe_pause(event),
            describe_duration(event.alone_ms) if event.alone_ms else "-",
            printable(describe_cause(event), CAUSE_CHARS_MAX),
        ]
        for event in events
    ]
    return table(["TIME", "EPOCH", "PRIMARY", "WRITES PAUSED", "ON ONE DISK", "CAUSE"], rows)


def event_as_json(event: Event) -> dict[str, object]:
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
