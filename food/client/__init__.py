"""The blocking client library, which applications import with `from food import Client`.

It implements the daemon's wire protocol, but imports none of the daemon's code. food/aio has the same client for
asyncio, and deploy/sync-client generates range_reader.py, keys.py, leases.py and client.py from that.
"""

from food.client.client import Client, Members
from food.client.conditions import Condition, absent, at_revision
from food.client.errors import (
    BadRequest,
    Compacted,
    CompareFailed,
    FoodError,
    LeaseLost,
    NoSpace,
    OutcomeUnknown,
    PermissionDenied,
    ProtocolError,
    Refused,
    Taken,
    TooLarge,
    Unavailable,
)
from food.client.leases import Lease, Term
from food.client.listing import Event, Item, Row
from food.client.status import Status
from food.client.transaction import Delete, Get, Put

__all__ = [
    "BadRequest",
    "Client",
    "Compacted",
    "CompareFailed",
    "Condition",
    "Delete",
    "Event",
    "FoodError",
    "Get",
    "Item",
    "Lease",
    "LeaseLost",
    "Members",
    "NoSpace",
    "OutcomeUnknown",
    "PermissionDenied",
    "ProtocolError",
    "Put",
    "Refused",
    "Row",
    "Status",
    "Taken",
    "Term",
    "TooLarge",
    "Unavailable",
    "absent",
    "at_revision",
]
