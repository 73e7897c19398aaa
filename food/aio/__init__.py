"""The asyncio client: `from food import aio`, then `aio.Client`. It has the same methods as `food.Client`."""

from food.aio.client import Client
from food.aio.leases import Lease, Term

__all__ = ["Client", "Lease", "Term"]
