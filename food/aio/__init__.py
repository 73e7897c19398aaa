"""The client for asyncio: `from food import aio`, then `aio.Client`. Its methods are those of `food.Client`."""

from food.aio.client import Client
from food.aio.leases import Lease, Term

__all__ = ["Client", "Lease", "Term"]
