"""The asyncio client: `from food import aio`, then `aio.Client`. It has the same methods as `food.Client`."""

from food.aio.client import Client
from food.aio.keys import Export
from food.aio.leases import Job, Lease, Locking, Queue, Term
from food.aio.transact import Transaction
from food.aio.watches import Mirror, Watch

__all__ = ["Client", "Export", "Job", "Lease", "Locking", "Mirror", "Queue", "Term", "Transaction", "Watch"]
