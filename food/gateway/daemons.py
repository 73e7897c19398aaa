"""Sends requests to food's daemons, with the client for asyncio, and translates their errors into etcd's.

A write is executed once, even if it is sent again. So a client of etcd that writes during a failover just waits.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Any

from food.aio.channels import Channels
from food.client.channels import Settings
from food.client.errors import FoodError
from food.client.retry import Request
from food.client.status import NodeStatus, parse
from food.gateway.errors import translated
from food.shared.claims import NOBODY

TIMEOUT_S = 7.0  # etcd's


class Daemons:
    def __init__(self, endpoints: Sequence[str]):
        """The first one is this node's own."""
        self._own = endpoints[0]
        self._channels = Channels(Settings(endpoints, None, None))

    def write(self, op: str, *args: Any) -> Awaitable[Any]:
        return self._run(Request("w", op, args, claim=NOBODY))

    def read(self, op: str, *args: Any, stale: bool = False) -> Awaitable[Any]:
        """With `stale`, any node answers, usually this one."""
        return self._run(Request("s" if stale else "r", op, args, claim=NOBODY))

    async def _run(self, request: Request) -> Any:
        try:
            return await self._channels.run(request, TIMEOUT_S)
        except FoodError as error:
            raise translated(error) from None

    async def watch(self, *args: Any, timeout_s: float) -> tuple[int, Sequence[Any]]:
        """Returns a revision, and all events up to it. `args` are those of food/core/watches.py.

        Raises Compacted, Unavailable.
        """
        _, revision, events = await self._channels.run(Request("e", "", args, claim=NOBODY), timeout_s)
        return revision, events

    async def status(self) -> NodeStatus:
        """This node's status; all fields are empty if its daemon does not answer."""
        found = await self._channels.status(TIMEOUT_S)
        return found.nodes.get(self._own) or parse(None)
