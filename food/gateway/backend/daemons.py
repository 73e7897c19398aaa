"""Sends requests to food's daemons, with the client for asyncio, and translates their errors into etcd's.

A write is executed once, even if it is sent again. So a client of etcd that writes during a failover just waits.
Every read and write names the user of the running call (caller.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any

from food.aio.channels import Done
from food.client.channels import Settings
from food.client.errors import FoodError
from food.client.retry import Request
from food.client.status import NodeStatus, parse
from food.conditions.refusals import Reason
from food.gateway.backend.caller import CALLER, GATEWAY
from food.gateway.backend.fast_channel import FastChannel
from food.gateway.proto.errors import EtcdError, to_etcd_error
from food.shared import queries
from food.shared.queries import Command, Query, ReplyT

TIMEOUT_S = 7.0  # etcd's
EXCHANGE_S = STATUS_S = 1.0
RETRY_UNTIL_KNOWN = ContextVar("until_known", default=False)  # this task's writes: see Request

Cancel = Callable[[], None]


class Daemons:
    def __init__(self, endpoints: Sequence[str]):
        """The first one is this node's own."""
        self.endpoints, self._own = endpoints, endpoints[0]
        self._channels = FastChannel(Settings(endpoints, None, None))

    def execute(self, command: Command[ReplyT]) -> Awaitable[ReplyT]:
        return self.write(command.op, *command.args)

    def write(self, op: str, *args: Any) -> Awaitable[Any]:
        return self._run(Request("w", op, args, None, CALLER.get().credential, RETRY_UNTIL_KNOWN.get()))

    def query(self, query: Query[ReplyT], *, stale: bool = False) -> Awaitable[ReplyT]:
        return self.read(query.op, *query.args, stale=stale)

    def read(self, op: str, *args: Any, stale: bool = False) -> Awaitable[Any]:
        """With `stale`, any node answers, usually this one."""
        return self._run(Request("s" if stale else "r", op, args, None, CALLER.get().credential))

    def start(self, request: Request, done: Done) -> Cancel:
        """Without a task. `done` gets an outcome whose error is food's. Raises EtcdError."""
        try:
            return partial(self._channels.cancel, self._channels.start(request, TIMEOUT_S, done), done)
        except FoodError as error:
            raise to_etcd_error(error) from None

    def query_local(self, query: Query[ReplyT]) -> Awaitable[ReplyT]:
        """Only this node's daemon answers."""
        return self._run(Request("s", *query, self._own, CALLER.get().credential))

    async def exchange_token_expiries(self, packed: bytes) -> list[bytes]:
        """Gives this table to all daemons, and returns the tables of those that have one and answer soon."""
        requests = (
            Request("s", *queries.token_expiries(packed), endpoint, GATEWAY.credential) for endpoint in self.endpoints
        )
        found = await asyncio.gather(*(self._channels.run(one, EXCHANGE_S) for one in requests), return_exceptions=True)
        return [table for table in found if isinstance(table, bytes)]

    async def _run(self, request: Request) -> Any:
        try:
            return await self._channels.run(request, TIMEOUT_S)
        except FoodError as error:
            raise to_etcd_error(error) from None

    async def query_auth(self, query: Query[ReplyT], *, stale: bool = False) -> ReplyT | None:
        """None from an older daemon, which has no users."""
        try:
            return await self.query(query, stale=stale)
        except EtcdError as error:
            if error.reason != Reason.UNKNOWN_OPERATION:
                raise
        return None

    async def secret(self) -> bytes:
        """What all gateways of the cluster know, and no client does. Empty without keys."""
        keys = await self._run(Request("k", "", (), self._own))
        secret: bytes = (keys or {}).get("proof", b"")
        return secret

    async def watch(self, *args: Any, timeout_s: float) -> Sequence[Any]:
        """Returns a revision, all events up to it, and the users' hash if there ever were any. `args` are a
        queries.Watch, or WATCH_START. It asks as the gateway: permissions.py judges the clients.

        Raises Compacted, Unavailable.
        """
        answer: list[Any] = await self._channels.run(Request("e", "", args, None, GATEWAY.credential), timeout_s)
        return answer[1:]

    async def status(self) -> NodeStatus:
        """This node's status; all fields are empty if its daemon does not answer."""
        try:
            return parse(await self._channels.run(Request("i", "", (), self._own), STATUS_S))
        except FoodError:
            return parse(None)

    async def statuses(self) -> list[NodeStatus]:
        """Of all daemons that answer."""
        return [*(await self._channels.status(TIMEOUT_S)).nodes.values()]
