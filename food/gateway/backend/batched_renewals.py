"""Batching of lease renewals across streams: those that start in the same event loop iteration share one query.

A busy gateway has long iterations, so its batches grow, and each renewal costs less.

Invariants: a query is sent only after all of its renewals have started. They all have the same user, and either all or
none of their clients are local, so they have the same boot token (K6).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from food.gateway.backend.caller import CALLER, IS_LOCAL
from food.gateway.proto.errors import EtcdError
from food.shared.wire.queries import RENEWALS_MAX

Outcomes = dict[int, float | EtcdError]  # each lease's expiry time or refusal


@dataclass(slots=True)
class Batch:
    lease_ids: dict[int, None]
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)
    outcomes: Outcomes | None = None  # stays None if the call that sends the batch is canceled


class RenewalBatcher:
    def __init__(self, send: Callable[[list[int]], Awaitable[Outcomes]]):
        """`send` renews distinct leases with one query. Its result may lack some of them."""
        self._send = send
        self._open: dict[tuple[bytes, bool], Batch] = {}  # by credential, and whether the clients are local

    async def renew(self, lease_ids: list[int]) -> Outcomes:
        """Return what `send` would return for these leases. The first call of a batch sends it for all."""
        key = CALLER.get().credential, IS_LOCAL.get()
        batch = self._open.get(key)
        if batch and len(batch.lease_ids) + len(lease_ids) <= RENEWALS_MAX:
            batch.lease_ids.update(dict.fromkeys(lease_ids))
            await batch.has_ended.wait()
        else:
            batch = Batch(dict.fromkeys(lease_ids))
            await self._collect_and_send(key, batch)
        if batch.outcomes is None:  # in a further batch, another client could hold them up again
            return await self._send(lease_ids)
        return {lease_id: batch.outcomes[lease_id] for lease_id in lease_ids if lease_id in batch.outcomes}

    async def _collect_and_send(self, key: tuple[bytes, bool], batch: Batch) -> None:
        self._open[key] = batch
        try:
            await asyncio.sleep(0)
            self._close(key, batch)
            batch.outcomes = await self._send([*batch.lease_ids])
        finally:
            self._close(key, batch)
            batch.has_ended.set()

    def _close(self, key: tuple[bytes, bool], batch: Batch) -> None:
        if self._open.get(key) is batch:
            del self._open[key]
