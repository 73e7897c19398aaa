"""Measures how much of the gateway's shared limits (food/shared/limits.py) the clients use."""

from __future__ import annotations

import asyncio
import json

from food.gateway.api import Services
from food.gateway.listen.listeners import Listeners
from food.gateway.memory.streams import RENEWAL_BYTES, RENEWALS_MAX
from food.gateway.reports import NEAR_LIMITS_PREFIX, report
from food.gateway.scheduler import WEIGHT_MAX
from food.gateway.services.snapshots import CONCURRENT_MAX as SNAPSHOTS_MAX
from food.shared.limits import SAMPLE_INTERVAL_MS, Limit, LimitUsage, NearLimits


def measure(services: Services, listeners: Listeners) -> dict[Limit, LimitUsage]:
    budget, buffers = services.budget, services.request_buffers
    streams = services.stream_memory
    return {
        Limit.ETCD_CONNECTIONS: (listeners.most_clients, budget.connections_max),
        Limit.ETCD_MEMORY: (budget.bytes_max if budget.is_exceeded else budget.bytes, budget.bytes_max),
        Limit.ETCD_REQUEST_BUFFERS: (buffers.bytes, buffers.bytes_max),
        Limit.ETCD_CALLS: (services.scheduler.heaviest_lane_weight, WEIGHT_MAX),
        Limit.ETCD_SNAPSHOTS: (services.snapshots.running_count, SNAPSHOTS_MAX),
        Limit.ETCD_STREAMS: (streams.open.bytes, streams.open.bytes_max),
        Limit.ETCD_NEW_EVENTS: (streams.live.bytes, streams.live.bytes_max),
        Limit.ETCD_HISTORY_EVENTS: (streams.history.bytes, streams.history.bytes_max),
        Limit.ETCD_STREAM_VALUES: (streams.copies.bytes, streams.copies.bytes_max),
        Limit.ETCD_UNSENT: (streams.unsent.bytes, streams.unsent.bytes_max),
        Limit.ETCD_RENEWALS: (streams.renewals.bytes // RENEWAL_BYTES, RENEWALS_MAX),
    }


async def monitor_limits(services: Services, listeners: Listeners) -> None:
    """Sample the usage of each limit for the metrics, and tell the guardian of near limits and bad certificates.

    The report is repeated while it applies, because the guardian drops lines in a flood.
    """
    near = NearLimits()
    while True:
        services.limit_usages.update(measure(services, listeners))
        near.on_sample(services.limit_usages)
        if near.maximums:
            report(NEAR_LIMITS_PREFIX, json.dumps({limit.name: value for limit, value in near.maximums.items()}))
        listeners.report_warnings()
        await asyncio.sleep(SAMPLE_INTERVAL_MS / 1000)
