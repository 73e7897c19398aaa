"""Measures how much of the daemon's shared limits (food/shared/limits.py) the clients use."""

from __future__ import annotations

from food.core.replica import Replica
from food.core.requests.watches import WATCHES_MAX
from food.core.state.commands import MANY_LEASES_VERSION
from food.core.state.growth import LEASE_BYTES
from food.core.state.leases import FEW_LEASES_MAX, LEASES_MAX
from food.core.state.users import TABLE_BYTES_MAX
from food.daemon.health.food_state import NodeHealth
from food.daemon.memory.request_memory import RequestMemory
from food.daemon.net.transport import Transport
from food.shared.limits import SAMPLE_INTERVAL_MS, Limit, LimitUsage, NearLimits
from food.shared.wire.codec import FRAME_BYTES_MAX


class DaemonLimits:
    """Samples the usage of each limit for the status, and reports the limits that are near to `health`."""

    def __init__(self, health: NodeHealth, transport: Transport, request_memory: RequestMemory):
        self.usages: dict[Limit, LimitUsage] = {}
        self._health = health
        self._transport = transport
        self._request_memory = request_memory
        self._near = NearLimits()
        self._next_sample_ms = 0

    def sample_if_due(self, replica: Replica, now_ms: int) -> None:
        if now_ms < self._next_sample_ms:
            return
        self._next_sample_ms = now_ms + SAMPLE_INTERVAL_MS
        self.usages = self._measure(replica, now_ms)
        self._near.on_sample(
            {limit: usage for limit, usage in self.usages.items() if replica.primary or not limit.value.is_replicated}
        )
        self._health.limit_warnings = self._near.warnings

    def _measure(self, replica: Replica, now_ms: int) -> dict[Limit, LimitUsage]:
        local, state = replica.local, replica.local.state
        backlog, memory = self._transport.reply_backlog, self._request_memory
        deferred_bytes = replica.primary.bulk_writes.deferred_bytes if replica.primary else 0
        # A backup's entries use no client's share: only the primary makes large writes wait.
        in_flight = local.log.between(local.commit, local.log.last.index) if replica.primary else ()
        write_bytes = memory.reserved_bytes(now_ms) + deferred_bytes + sum(len(entry.data) for entry in in_flight)
        leases_max = min(LEASES_MAX, replica.raft.quota.limit.bytes // LEASE_BYTES)
        if state.log_version < MANY_LEASES_VERSION:
            leases_max = min(leases_max, FEW_LEASES_MAX)
        return {
            Limit.LEASES: (len(state.leases), leases_max),
            Limit.USERS: (len(state.access.packed or b""), TABLE_BYTES_MAX),
            Limit.WATCHES: (replica.watches.open_count, WATCHES_MAX),
            Limit.CONNECTIONS: (self._transport.client_count, self._transport.connections_max),
            Limit.OLD_VALUES: (sum(view.kept_bytes for view in state.views), local.budget.views),
            Limit.LOG: (local.log.size + deferred_bytes, local.budget.log),
            Limit.REPLIES: (backlog.bytes, backlog.bytes_max),
            Limit.LARGE_WRITES: (write_bytes, max(FRAME_BYTES_MAX, memory.usable_bytes)),  # one always fits
        }
