"""Etcd's Lease service. Food counts in milliseconds, etcd in seconds."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import AsyncGenerator, AsyncIterator

from food.aio.leases import now_s
from food.gateway.backend.caller import CALLER, GATEWAY, Caller, acting_as
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.proto.errors import TTL_TOO_LARGE, UNSUPPORTED_REASONS, EtcdError, refuse_if
from food.gateway.proto.messages import Message
from food.shared import queries

TTL_S_MIN, TTL_S_MAX = 2, 9_000_000_000
RENEWALS_MAX = 128  # of one stream that are under way, or whose answers the client has not read

Renewal = asyncio.Task[tuple[int, float]]  # gives the lease, and when it ends


class Leases:
    def __init__(self, daemons: Daemons, identity: Identity):
        self._daemons, self._identity = daemons, identity

    async def grant(self, request: Message) -> Message:
        ttl_s = max(request["TTL"], TTL_S_MIN)
        refuse_if(ttl_s > TTL_S_MAX, TTL_TOO_LARGE)
        number = request["ID"] or random.randrange(1, 2**63)
        await self._daemons.execute(queries.grant(number, ttl_s * 1000))
        return {"header": self._identity.header(), "ID": number, "TTL": ttl_s}

    async def revoke(self, request: Message) -> Message:
        return {"header": self._identity.header(await self._daemons.execute(queries.revoke(request["ID"])))}

    async def keep_alive(self, requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
        """Answers in the order of the requests. The answer for a lease that has ended has no TTL.

        A client renews all its leases on one stream. One after the other, thousands would take longer than their TTL.
        """
        renewals: asyncio.Queue[Renewal | None] = asyncio.Queue()  # None: there are no more
        slots = asyncio.Semaphore(RENEWALS_MAX)

        async def begin_each() -> None:
            try:
                async for request in requests:
                    await slots.acquire()
                    renewals.put_nowait(asyncio.create_task(self._renew(request["ID"])))
            finally:
                renewals.put_nowait(None)

        reader = asyncio.create_task(begin_each())
        try:
            while renewal := await renewals.get():
                number, ends_s = await renewal
                # Clients of etcd count from the answer. It may have waited for others, or this machine may have slept.
                yield {"header": self._identity.header(), "ID": number, "TTL": max(0, math.ceil(ends_s - now_s()))}
                slots.release()
            await reader  # it raises if a request could not be decoded
        finally:
            reader.cancel()
            while not renewals.empty():
                if renewal := renewals.get_nowait():
                    renewal.cancel()
            renewal = None  # a failed task holds its exception, whose traceback holds this frame
            del reader

    async def _renew(self, number: int) -> tuple[int, float]:
        """An expired token will do, as it does on a stream that was opened in time. The daemons still judge its user.

        Patroni 3.0 does not log in again when a renewal is refused: it would demote PostgreSQL at each token's end.
        """

        async def renew() -> float:
            asked_s = now_s()  # food counts from the question
            left_ms = await self._daemons.query(queries.renew(number))
            return asked_s + left_ms / 1000

        caller = CALLER.get()
        with acting_as(Caller(caller.expired) if caller.expired else caller):
            return number, await self._identity.connectivity.retry_during_failover(renew)

    async def time_to_live(self, request: Message) -> Message:
        number = request["ID"]
        with acting_as(CALLER.get() if request["keys"] else GATEWAY):  # any user may know how long it has
            found = await self._daemons.query(queries.lease(number))
        if found is None:
            return {"header": self._identity.header(), "ID": number, "TTL": -1}
        remaining_ms, ttl_ms, keys = found
        response = {"header": self._identity.header(), "ID": number, "TTL": remaining_ms // 1000}
        return response | {"grantedTTL": ttl_ms // 1000, "keys": keys if request["keys"] else []}

    async def all(self, request: Message) -> Message:
        try:
            leases = await self._daemons.query(queries.LEASES_BY_EXPIRY)
        except EtcdError as error:
            if error.reason not in UNSUPPORTED_REASONS:
                raise
            leases = await self._daemons.query(queries.LEASES)
        return {"header": self._identity.header(), "leases": [{"ID": number} for number in leases]}
