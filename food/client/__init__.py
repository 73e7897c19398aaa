"""The blocking client library, which applications import with `from food import Client`.

It implements the daemon's wire protocol, but imports none of the daemon's code. food/aio has the same client for
asyncio, and deploy/dev/generate derives the modules here that say so from that.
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
from food.client.keys import Export
from food.client.leases import Job, Lease, Locking, Queue, Term
from food.client.listing import Changes, Event, Item, LeaseInfo, Row, Snapshot
from food.client.status import Status
from food.client.transact import Transaction
from food.client.transaction import Delete, Found, Get, Put, Txn
from food.client.watches import Mirror, Watch

__all__ = [
    "BadRequest",
    "Changes",
    "Client",
    "Compacted",
    "CompareFailed",
    "Condition",
    "Delete",
    "Event",
    "Export",
    "FoodError",
    "Found",
    "Get",
    "Item",
    "Job",
    "Lease",
    "LeaseInfo",
    "LeaseLost",
    "Locking",
    "Members",
    "Mirror",
    "NoSpace",
    "OutcomeUnknown",
    "PermissionDenied",
    "ProtocolError",
    "Put",
    "Queue",
    "Refused",
    "Row",
    "Snapshot",
    "Status",
    "Taken",
    "Term",
    "TooLarge",
    "Transaction",
    "Txn",
    "Unavailable",
    "Watch",
    "absent",
    "at_revision",
]
