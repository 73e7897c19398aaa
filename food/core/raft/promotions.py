"""The history for operators: the promotions, and the other rows of the timeline (food/conditions/timeline.py).

A new primary records its promotion in its barrier (the epoch's no-op entry), so all nodes read the same history. From
log version 9 on, further no-op entries add rows or revise them. Nothing else depends on the history, and an entry with
missing or unknown data is skipped.
"""

from __future__ import annotations

from typing import NamedTuple

import msgpack

from food.conditions.timeline import PROMOTION_FIELDS, Event, EventKind, merge_events, parse_event
from food.core.raft.messages import Entry
from food.shared.wire.unpack import is_uint63, unpack_one

ROWS_MAX = 100  # of each kind
FIELDS_MAX = 32  # a later release may append some
KINDS = frozenset(EventKind)

Row = tuple[object, ...]


class Promotion(NamedTuple):
    epoch: int
    node: str
    former: str  # the primary before; "" if the new one did not know any
    why: str  # what happened to the former one
    at_ms: int  # since 1970, by the new primary's clock
    unserved_ms: int  # from the former primary's last message to this promotion; -1 if unknown


def pack_promotion(promotion: Promotion) -> bytes:
    """Encode a promotion record as the data of a barrier (no-op) entry."""
    packed: bytes = msgpack.packb(promotion[1:])
    return packed


def pack_event(event: Event) -> bytes:
    """Encode a new or revised row as the data of a no-op entry."""
    packed: bytes = msgpack.packb(event)
    return packed


def with_row_from(history: tuple[Event, ...], no_op: Entry) -> tuple[Event, ...]:
    """Return the history with the row in a no-op entry, unless that is invalid or no newer than the known one.

    The last ROWS_MAX rows of each kind are kept, so that a series of pauses displaces no promotion.
    """
    row = _unpack_row(no_op)
    if row is None or any(known.key == row.key and known.revision >= row.revision for known in history):
        return history
    rows = merge_events([*history, row])
    same_kind = [known for known in rows if known.kind == row.kind]
    if len(same_kind) > ROWS_MAX:
        rows.remove(same_kind[0])
    return tuple(rows)


def _unpack_row(no_op: Entry) -> Event | None:
    try:
        fields = unpack_one(no_op.data, FIELDS_MAX)
    except ValueError:
        return None
    match fields:
        case [str(node), str(former), str(why), at_ms, int(unserved_ms)] if is_uint63(at_ms):
            return Event(no_op.epoch.number, node, former, why, at_ms, unserved_ms)
    row = parse_event(fields)
    return row if row and row.revision > 0 and row.kind in KINDS else None


def stored_history(history: tuple[Event, ...]) -> tuple[Row, ...]:
    """Return the rows as they are stored. Only a revised one, which needs log version 9, has more than six fields."""
    return tuple(row if row.revision else row[:PROMOTION_FIELDS] for row in history)


def promotion_rows(history: tuple[Event, ...]) -> list[list[object]]:
    """Return the reply to the query `history` without arguments: the promotions, with their first six fields."""
    return [list(row[:PROMOTION_FIELDS]) for row in history if row.kind == EventKind.PROMOTION]
