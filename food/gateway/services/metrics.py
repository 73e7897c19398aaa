"""The Prometheus endpoint /metrics: the state of food on this node, and statistics of etcd API calls."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import accumulate

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from food.client.status import NodeStatus, parse_timeline
from food.conditions.refusals import ConnectionRefusal
from food.conditions.timeline import Event, EventKind
from food.gateway.backend.caller import GATEWAY, acting_as
from food.gateway.backend.daemons import STATUS_S, Daemons
from food.gateway.backend.identity import FRESH_S, Identity
from food.gateway.proto.errors import EtcdError
from food.gateway.services import etcd_metrics
from food.gateway.services.call_metrics import CallMetrics
from food.shared.limits import Limit, LimitUsage
from food.shared.wire import queries
from food.shared.wire.roles import Role

WRONG_KEYS = ConnectionRefusal.OTHER_KEY, ConnectionRefusal.NOT_ADMITTED  # an alert needs these series from the start


class Metrics:
    def __init__(self, daemons: Daemons, identity: Identity):
        self._daemons, self._identity = daemons, identity
        self._promotions: list[Event] = []
        self._resident_bytes: int | None = None
        self.refusals: Mapping[str, int] = {}  # by reason
        self.expiries: Mapping[str, tuple[int, int]] = {}
        self.limit_usages: Mapping[Limit, LimitUsage] = {}  # of the gateway's own limits
        self._registry = CollectorRegistry()
        self._calls = CallMetrics()
        self.counted, self.counter = self._calls.counted, self._calls.counter
        self._registry.register(self)

    async def render(self) -> bytes:
        with suppress(EtcdError, ValueError, TimeoutError), acting_as(GATEWAY):
            async with asyncio.timeout(STATUS_S):  # a scrape that times out would lose the metrics that show the outage
                events = parse_timeline(await self._daemons.query(queries.TIMELINE, stale=True))
                self._promotions = [event for event in events if event.kind == EventKind.PROMOTION]
        self._resident_bytes = self._identity.status.resident_bytes
        with suppress(TimeoutError):  # `etcdctl check datascale` reads it right before and after its writes
            async with asyncio.timeout(FRESH_S):
                self._resident_bytes = (await self._daemons.status()).resident_bytes
        page: bytes = generate_latest(self._registry)
        return page

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics. The Prometheus registry calls this."""
        yield self._calls.histogram()
        for name, (text, value) in gauges(self._identity.status, self._promotions).items():
            yield GaugeMetricFamily(f"food_{name}", text, value)
        refused = GaugeMetricFamily(
            "food_refused_connections",
            "Connections that this node's daemon refused in the last 10 minutes.",
            labels=["reason"],
        )
        for reason, count in {**dict.fromkeys(WRONG_KEYS, 0), **self._identity.status.refused}.items():
            if type(count) is int:
                refused.add_metric([str(reason)], count)
        yield refused
        if (resident := self._resident_bytes) is not None:
            # The standard Prometheus name, which etcd dashboards query. It reports the daemon, which holds the data.
            yield GaugeMetricFamily(
                "process_resident_memory_bytes", "Resident memory of this node's daemon, in bytes.", resident
            )
        yield from admission(self.refusals, self.expiries)
        own_usages = {str(limit): usage for limit, usage in self.limit_usages.items()}
        yield from shared_limits({**self._identity.status.limits, **own_usages})
        yield from counters(self._identity.status)
        yield from latency_histograms(self._identity.status)
        yield from failover_blockers(self._identity.status)
        yield troubles(self._identity.status)
        yield conditions(self._identity.status)
        yield from etcd_metrics.server_metrics(self._identity.status)
        yield from etcd_metrics.grpc_metrics(self._calls)


def admission(refusals: Mapping[str, int], expiries: Mapping[str, tuple[int, int]]) -> Iterator[Metric]:
    """Yield the gateway's refusal counters, and the renewal and expiry times of its certificates."""
    refused = CounterMetricFamily(
        "food_etcd_refusals",
        "Total requests, logins and TLS connections refused by the etcd gateway.",
        labels=["reason"],
    )
    for reason, count in refusals.items():
        refused.add_metric([reason], count)
    yield refused
    for at, (name, text) in enumerate((("renewal", "should be renewed"), ("expiry", "expires"))):
        metric = f"food_etcd_certificate_{name}_timestamp_seconds"
        times = GaugeMetricFamily(
            metric,
            f"Unix time at which the certificate in `parameter` (etcd_cert or etcd_ca) {text}.",
            labels=["parameter"],
        )
        for parameter, both in expiries.items():
            times.add_metric([parameter], both[at])
        if expiries:
            yield times


def shared_limits(usages: Mapping[str, tuple[int, int]]) -> Iterator[Metric]:
    """Yield the usage and the value of each limit that clients share."""
    used = GaugeMetricFamily("food_limit_used", "How much the clients use of a shared `limit`.", labels=["limit"])
    maximum = GaugeMetricFamily("food_limit_max", "Value of a shared `limit` on this node.", labels=["limit"])
    for name, (used_amount, max_amount) in usages.items():
        used.add_metric([name], used_amount)
        maximum.add_metric([name], max_amount)
    yield used
    yield maximum


def failover_blockers(status: NodeStatus) -> Iterator[Metric]:
    """Yield the gauge that tells, for each node, whether and why writes would stop if that node failed now.

    Only the primary knows this; other nodes yield nothing.
    """
    if status.failover:
        text = "Whether writes would stop if the node `lost` failed now; `why` gives the reason."
        blocked = GaugeMetricFamily("food_failover_blocked", text, labels=["lost", "why"])
        for node, why in status.failover.items():
            blocked.add_metric([node, why], bool(why))
        yield blocked


def troubles(status: NodeStatus) -> Metric:
    """Return the gauge food_trouble: the current health warnings of each node, labeled with their text.

    It covers all nodes that reply to this one, because a node's own gateway may be down.
    """
    found = GaugeMetricFamily(
        "food_trouble",
        "1 for each health warning of `node`, with its text in `why`; 0 if the node has none.",
        labels=["node", "kind", "why"],
    )
    for member in status.stores:
        for kind, text in dict.fromkeys(member.troubles):
            found.add_metric([member.node, kind, text], 1)
        if member.answers and not member.troubles:
            found.add_metric([member.node, "", ""], 0)
    return found


def conditions(status: NodeStatus) -> Metric:
    """Return the gauge food_condition: each node's current health warnings, labeled with a stable code and severity."""
    found = GaugeMetricFamily(
        "food_condition",
        "1 for each current health condition of `node`, by code and severity.",
        labels=["node", "code", "severity"],
    )
    current = ((node, one.code, one.severity) for node, each in status.conditions.items() for one in each)
    for node, code, severity in dict.fromkeys(current):
        found.add_metric([node, str(code), severity.name.lower()], 1)
    return found


def counters(status: NodeStatus) -> Iterator[Metric]:
    """Yield the daemon's counters, omitting those that its status lacks."""
    for name, text, timed in (
        ("save", "disk syncs on this node", status.saves),
        ("write", "client writes handled by this node", status.writes),
        ("read", "linearizable reads and lease renewals handled by this node", status.reads),
    ):
        if timed:
            yield CounterMetricFamily(f"food_{name}s", f"Total number of {text}.", timed[0])
            yield CounterMetricFamily(f"food_{name}_seconds", f"Total duration of {text}, in seconds.", timed[1])
    if status.denied is not None:
        yield CounterMetricFamily("food_denied", "Total requests denied by access control on this node.", status.denied)
    if status.failures is not None:
        text = "Total failures of the food resource on this node since the machine booted."
        yield CounterMetricFamily("food_failures", text, status.failures)
    if status.alone_count is not None:
        text = "Total times that this node's daemon has continued without its peer, so that writes went to one disk."
        yield CounterMetricFamily("food_times_alone", text, status.alone_count)
    if status.damage_findings is not None:
        text = "Total findings of damaged data in this node's memory or on its disk."
        yield CounterMetricFamily("food_damage_findings", text, status.damage_findings)
    if status.fenced_leases_ended is not None:
        text = "Total leases that this node ended because their holder's node was fenced. Needs `fenced_leases`."
        yield CounterMetricFamily("food_fenced_leases_ended", text, status.fenced_leases_ended)


def latency_histograms(status: NodeStatus) -> Iterator[Metric]:
    """Yield the histograms of disk syncs and commits, if the daemon has replied."""
    for name, text, buckets, total in (
        (
            "food_disk_sync",
            "Time to write and sync one transaction to this node's disk, in seconds.",
            status.save_buckets,
            status.saves,
        ),
        (
            "food_commit",
            "Time from receiving a write to acknowledging it, in seconds.",
            status.write_buckets,
            status.writes,
        ),
        ("etcd_disk_wal_fsync", "Same as `food_disk_sync_duration_seconds`.", status.save_buckets, status.saves),
    ):
        if buckets and total:
            bounds, counts = zip(*buckets, strict=True)
            cumulative = [*zip(map(str, bounds), accumulate(counts), strict=True), ("+Inf", total[0])]
            yield HistogramMetricFamily(f"{name}_duration_seconds", text, cumulative, total[1])


def gauges(status: NodeStatus, promotions: list[Event]) -> dict[str, tuple[str, float]]:
    """Return (help text, value) for each gauge by name, omitting values that this node does not know."""
    own = next((member for member in status.members if member.node == status.node), None)
    voting = [member for member in status.members if member.voting]
    away = [member for member in status.members if member.away]
    last, usage = promotions[-1] if promotions else None, status.usage
    hour_ago_ms = 1000 * (time.time() - 3600)
    found: dict[str, tuple[str, float | None]] = {
        "up": ("Whether this node's daemon responds.", status.node is not None),
        "primary": ("Whether this node is the primary.", status.role == Role.PRIMARY),
        "primary_known": ("Whether this node reaches a majority and a primary.", status.reaches_primary),
        "epoch": ("Current epoch (Raft term), which increases with each promotion.", status.epoch),
        "revision": ("Latest revision of the store on this node.", status.revision),
        "members": ("Number of voting members.", len(voting) if voting else None),
        "members_in_sync": (
            "Number of voting members that are in sync with the primary.",
            sum(member.in_sync for member in voting) or None,
        ),
        "members_differing": (
            "Number of nodes whose data has diverged from this node's at the same log position.",
            len(status.differing),
        ),
        "alone": (
            "Whether this node is the only member left of two, so that writes are not replicated.",
            bool(away) and [member.store for member in voting] == [status.store],
        ),
        "failover_ready": ("Whether writes would continue after the loss of any one node.", status.failover_ready),
        "takeover_ready": (
            "Whether writes would resume without fencing after the loss of the primary. Needs `takeover_ms`.",
            status.takeover_ready,
        ),
        "interim_primary": (
            "Whether this node is the primary after a takeover, and is not promoted yet. Needs `takeover_ms`.",
            bool(status.interim and not status.planned and status.role == Role.PRIMARY) if status.takeover_ms else None,
        ),
        "users_on": ("Whether authentication is enabled.", status.users_on),
        "lag_entries": ("Number of log entries by which this node lags behind.", own.lag if own else None),
        "no_space": (
            "Whether this node's disk is nearly full. As the primary, it then accepts only deletes.",
            status.no_space is not None,
        ),
        "size_bytes": ("Size of the store as counted for the quota, in bytes.", usage.size if usage else None),
        "quota_bytes": (
            "Quota of the store, in bytes. Writes that would exceed it are refused.",
            usage.quota if usage else None,
        ),
        "full": ("Whether writes are being refused because the store is at its quota.", usage.full if usage else None),
        "importing": (
            "Whether foodctl restore is unfinished and blocks requests.",
            status.importing is not None,
        ),
        "memory_limit_bytes": ("Memory limit of this node's daemon, in bytes.", status.memory_limit_bytes),
        "scrub_age_seconds": ("Time since this node last verified all of its data, in seconds.", status.scrubbed_s_ago),
        "backup_timestamp_seconds": ("Unix time of the last scheduled backup on this node.", status.backup_made_s),
        "role_seconds": ("Time since this node took its current role, in seconds.", own.since_s if own else None),
        "unplanned_promotions": (
            "Number of promotions in the last hour that were not a switchover, a standby or a stop.",
            sum(not one.is_planned and one.at_ms > hour_ago_ms for one in promotions),
        ),
        "promotion_timestamp_seconds": ("Unix time of the last promotion.", last.at_ms / 1000 if last else None),
        "promotion_unserved_seconds": (
            "Duration of the outage before the last promotion, in seconds.",
            last.unserved_ms / 1000 if last and last.unserved_ms >= 0 else None,
        ),
    }
    return {name: (text, float(value)) for name, (text, value) in found.items() if value is not None}
