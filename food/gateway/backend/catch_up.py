"""A serializable read shows what this gateway has answered before, as that of a member of etcd does.

A backup learns that a write is committed only with the primary's next message, after its client was told.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from food.gateway.backend.caller import GATEWAY, acting_as
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.proto.errors import EtcdError
from food.shared.queries import CURRENT_REVISION

WAIT_S = 0.5  # then the node is cut off or far behind, and old data are what such a read is for


class CatchUp:
    def __init__(self, daemons: Daemons, identity: Identity):
        self._daemons, self._identity = daemons, identity
        self._awaited = 0  # no read waits for this revision any more

    @property
    def is_due(self) -> bool:
        return self._awaited < self._identity.revision

    async def wait(self) -> None:
        if not self.is_due:
            return
        shown = self._identity.revision
        with suppress(EtcdError, TimeoutError), acting_as(GATEWAY):
            async with asyncio.timeout(WAIT_S):
                while (await self._daemons.query(CURRENT_REVISION, stale=True))[2] < shown:
                    await self._daemons.query(CURRENT_REVISION)  # its round tells the backups what is committed
        self._awaited = max(self._awaited, shown)
