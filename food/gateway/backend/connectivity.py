"""Whether this node is in a failover or cut off: so whether a call should wait here, or its client go elsewhere.

etcd's clients send the header `hasleader` if they prefer "no leader" to waiting at a node that has no majority. Go's
does so for all renewals of leases; etcdctl and Kubernetes do for their watches.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from enum import Enum, auto
from typing import TypeVar

from food.client.errors import Unavailable
from food.client.status import NodeStatus
from food.gateway.backend.daemons import Daemons
from food.gateway.proto.errors import NO_LEADER, EtcdError, refuse_if

# A daemon has missed the others for isolation_ms (1.5 s) before it says so. A busy machine may do that, too. But a
# lease of 10 s has only 6.7 s left when Go's client renews it, and the client must find another node in that time.
CUT_OFF_S = 1.5
# One of two members has no majority during each fencing, and its clients have no better node. At "no leader" they give
# their watches up, and Kubernetes lists everything again.
FENCING_S = 30.0
OUTAGE_S_MAX = 300.0  # longer than any failover
RETRY_S = 0.2

Found = TypeVar("Found")


class Reachable(Enum):
    PRIMARY = auto()
    MAJORITY = auto()  # but no primary
    MINORITY = auto()


def reach_of(status: NodeStatus) -> Reachable:
    if status.reaches_primary:
        return Reachable.PRIMARY
    return Reachable.MAJORITY if status.reaches_majority else Reachable.MINORITY


class Connectivity:
    """A call `waits` if it is open until something else happens: a watch, an observer, a lock, a campaign."""

    def __init__(self, daemons: Daemons):
        self.reaches = Reachable.PRIMARY
        self._daemons = daemons
        self._since = self._seen = 0.0  # the first and the last look that found this: a pause proves nothing
        self._members = 0  # as last heard
        self._refreshing = asyncio.Lock()
        self._led: dict[asyncio.Timeout, bool] = {}  # the open calls that need a leader, and whether each waits

    async def on_status(self, own: NodeStatus) -> None:
        """While its own daemon is down, the gateway may still be served by the others."""
        statuses = [own] if own.node else await self._daemons.statuses()
        found = min(map(reach_of, statuses), key=lambda reaches: reaches.value, default=Reachable.MINORITY)
        self._members = sum(member.voting is True for member in own.members) or self._members
        self._seen = asyncio.get_running_loop().time()
        if found is not self.reaches:
            self.reaches, self._since = found, self._seen
        for timeout, waits in [*self._led.items()]:
            if self.is_isolated(waits):
                del self._led[timeout]
                timeout.reschedule(0)

    def is_isolated(self, waits: bool) -> bool:
        if self.reaches is Reachable.MINORITY:
            return self._seen - self._since >= (FENCING_S if waits and self._members <= 2 else CUT_OFF_S)
        return self.reaches is Reachable.MAJORITY and self._seen - self._since >= OUTAGE_S_MAX

    @asynccontextmanager
    async def require_leader(self, waits: bool) -> AsyncIterator[None]:
        """Cancels what runs inside once this node is cut off, and raises "no leader". Not for a write: clients take
        that error for "nothing was executed"."""
        refuse_if(self.is_isolated(waits), NO_LEADER)
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                self._led[timeout] = waits
                try:
                    yield
                finally:
                    self._led.pop(timeout, None)
        except TimeoutError:
            refuse_if(timeout.expired(), NO_LEADER)
            raise

    async def retry_during_failover(self, ask: Callable[[], Awaitable[Found]]) -> Found:
        """Asks again while a failover is the reason why no daemon answers. Raises what `ask` does."""
        clock = asyncio.get_running_loop().time
        while True:
            began = clock()
            try:
                return await ask()
            except (Unavailable, EtcdError) as error:
                if isinstance(error, EtcdError) and error.args != NO_LEADER:
                    raise
                await self._refresh(clock())
                # With a primary all the time, others may be writing, and this gateway does not hear of it.
                if self.is_isolated(waits=True) or (self.reaches is Reachable.PRIMARY and self._since <= began):
                    raise
            await asyncio.sleep(RETRY_S)

    async def _refresh(self, after: float) -> None:
        """Before anybody gives up on the word of an older status. All who ask at one time share a look."""
        async with self._refreshing:
            if self.reaches is Reachable.PRIMARY and self._seen < after:
                await self.on_status(await self._daemons.status())
