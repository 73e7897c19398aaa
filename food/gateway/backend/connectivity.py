"""Tell a failover from isolation, to decide whether a call waits here or its client should try another node.

etcd clients send the `hasleader` header if they prefer a "no leader" error to waiting at a node without a majority. The
Go client sends it for all lease renewals; etcdctl and Kubernetes send it for watches.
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

# Grace period on top of the isolation_ms (1.5 s) after which a daemon reports isolation, which a busy machine can also
# cause. It must be short: a 10 s lease has only 6.7 s left when the Go client renews it, and the client must find
# another node in that time.
ISOLATION_GRACE_S = 1.5
# In a two-member cluster, the survivor has no majority during fencing, and its clients have no better node. On "no
# leader" they drop their watches, and Kubernetes relists everything. A takeover needs no fencing, so a node that
# cannot win it gets no such time: its peer may be taking writes.
FENCING_S = 30.0
OUTAGE_S_MAX = 300.0  # longer than any failover
RETRY_S = 0.2

Found = TypeVar("Found")


class Reachable(Enum):
    PRIMARY = auto()
    MAJORITY = auto()  # but no primary
    MINORITY = auto()


def _reachable_from(status: NodeStatus) -> Reachable:
    if status.reaches_primary:
        return Reachable.PRIMARY
    return Reachable.MAJORITY if status.reaches_majority else Reachable.MINORITY


class Connectivity:
    """A tracker of whether this node reaches a primary, a majority without a primary, or neither.

    It decides when a call fails with "no leader". In its methods, `waits` is true for calls that block until another
    client acts: Watch, Observe, Lock and Campaign.
    """

    def __init__(self, daemons: Daemons):
        self.reaches = Reachable.PRIMARY
        self._daemons = daemons
        self._since = self._seen = 0.0  # first and last poll that saw this state; time without polls proves nothing
        self._awaits_fencing = True  # without a majority, this node may still be or reach the survivor of a pair
        self._epoch = 0  # the latest in which a primary was reachable
        self._refreshing = asyncio.Lock()
        self._leader_calls: dict[asyncio.Timeout, bool] = {}  # open calls that require a leader, and if each one waits

    async def on_status(self, own: NodeStatus) -> None:
        """Update whether this node reaches a primary and a majority, from the local daemon's status `own`.

        If the node is isolated, cancel the calls whose clients asked to fail without a leader (etcd's "require
        leader"). While the local daemon is down, `own` names no node. The other daemons may still serve the gateway, so
        they are queried and the best of their statuses counts.
        """
        statuses = [own] if own.node else await self._daemons.statuses()
        reachable = min(map(_reachable_from, statuses), key=lambda reaches: reaches.value, default=Reachable.MINORITY)
        if voters := [member for member in own.members if member.voting]:
            reaches_half_of_pair = len(voters) <= 2 and any(voter.answers for voter in voters)
            self._awaits_fencing = reaches_half_of_pair and not own.loses_takeover
        self._seen = asyncio.get_running_loop().time()
        # A takeover can begin and end between two polls. Then only the epoch shows that there was a failover.
        epoch = max((status.epoch or 0 for status in statuses if status.reaches_primary), default=0)
        is_new_primary, self._epoch = epoch > self._epoch, max(epoch, self._epoch)
        if reachable is not self.reaches or is_new_primary:
            self.reaches, self._since = reachable, self._seen
        for timeout, waits in [*self._leader_calls.items()]:
            if self.is_isolated(waits):
                del self._leader_calls[timeout]
                timeout.reschedule(0)

    def is_isolated(self, waits: bool) -> bool:
        """Return whether this node has lacked a primary for long enough to fail a call with "no leader".

        The grace period is short without a majority, and long with one. `waits` marks a blocking call such as a watch,
        which gets extra time in a two-node cluster, so that it survives fencing.
        """
        if self.reaches is Reachable.MINORITY:
            return self._seen - self._since >= (FENCING_S if waits and self._awaits_fencing else ISOLATION_GRACE_S)
        return self.reaches is Reachable.MAJORITY and self._seen - self._since >= OUTAGE_S_MAX

    @asynccontextmanager
    async def require_leader(self, waits: bool) -> AsyncIterator[None]:
        """Cancel the `async with` block and raise "no leader" once this node has lacked a primary for too long.

        `waits` marks a blocking call such as a watch, which may get a longer grace period. Do not use this around a
        write: clients take that error to mean that nothing was executed.
        """
        refuse_if(self.is_isolated(waits), NO_LEADER)
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                self._leader_calls[timeout] = waits
                try:
                    yield
                finally:
                    self._leader_calls.pop(timeout, None)
        except TimeoutError as error:
            if timeout.expired() and error.__context__:
                # From Python 3.12 on, the cancellation's traceback leads to contextlib's frame, which holds the
                # cancellation. That cycle would keep the call's data until the collector runs.
                error.__context__.__traceback__ = None
            refuse_if(timeout.expired(), NO_LEADER)
            raise

    async def retry_during_failover(self, query: Callable[[], Awaitable[Found]]) -> Found:
        """Return the result of `query`, retrying it while a failover explains why no daemon replies.

        Its error propagates once this node counts as isolated, if a primary was reachable throughout the attempt, or if
        the error is not about an unreachable primary.
        """
        clock = asyncio.get_running_loop().time
        while True:
            started_s = clock()
            try:
                return await query()
            except (Unavailable, EtcdError) as error:
                if isinstance(error, EtcdError) and error.args != NO_LEADER:
                    raise
                await self._refresh(clock())
                # If there was a primary throughout, others may be writing without this gateway noticing.
                if self.is_isolated(waits=True) or (self.reaches is Reachable.PRIMARY and self._since <= started_s):
                    raise
            await asyncio.sleep(RETRY_S)

    async def _refresh(self, after: float) -> None:
        """Poll the local daemon's status again if the last poll was before the time `after` and still showed a primary.

        This keeps a call from failing on outdated information. Concurrent callers share one poll.
        """
        async with self._refreshing:
            if self.reaches is Reachable.PRIMARY and self._seen < after:
                await self.on_status(await self._daemons.status())
