"""The promotion history for operators: which node took over from which, when, why, and after what outage.

A new primary records its promotion in its barrier (the epoch's no-op entry), so all nodes read the same history.
Nothing else depends on it, and a barrier with missing or unknown data is skipped.
"""

from __future__ import annotations

from typing import NamedTuple

import msgpack

from food.core.raft.messages import Entry
from food.shared.wire.unpack import is_uint63, unpack_one

PROMOTIONS_MAX = 100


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


def with_promotion_from(promotions: tuple[Promotion, ...], barrier: Entry) -> tuple[Promotion, ...]:
    """Return the promotion history with the record from `barrier`, a new primary's no-op entry, appended.

    An invalid or already known record is ignored. Only the last PROMOTIONS_MAX records are kept.
    """
    try:
        fields = unpack_one(barrier.data, len(Promotion._fields))
    except ValueError:
        return promotions
    if barrier.epoch.number <= (promotions[-1].epoch if promotions else 0):
        return promotions
    match fields:
        case [str(node), str(former), str(why), at_ms, int(unserved_ms)] if is_uint63(at_ms):
            added = Promotion(barrier.epoch.number, node, former, why, at_ms, unserved_ms)
            return (*promotions, added)[-PROMOTIONS_MAX:]
    return promotions
