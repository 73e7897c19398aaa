"""The page /metrics, for Prometheus: the state of food on this node, and the calls of clients of etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import accumulate

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from food.client.status import NodeStatus, Promotion, parse_history
from food.conditions.refusals import ConnectionRefusal
from food.gateway.backend.caller import GATEWAY, acting_as
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import FRESH_S, Identity
from food.gateway.proto.errors import EtcdError
from food.gateway.services.call_metrics import CallMetrics
from food.shared import queries
from food.shared.roles import Role

WRONG_KEYS = ConnectionRefusal.OTHER_KEY, ConnectionRefusal.NOT_ADMITTED  # an alert needs their series from the start


class Metrics:
    def __init__(self, daemons: Daemons, identity: Identity):
        self._daemons, self._identity = daemons, identity
        self._promotions: list[Promotion] = []
        self._resident_bytes: int | None = None
        self.refusals: Mapping[str, int] = {}  # by reason
        self.expiries: Mapping[str, tuple[int, int]] = {}
        self._registry = CollectorRegistry()
        self._calls = CallMetrics()
        self.counted, self.counter = self._calls.counted, self._calls.counter
        self._registry.register(self)

    async def render(self) -> bytes:
        with suppress(EtcdError, ValueError), acting_as(GATEWAY):
            self._promotions = parse_history(await self._daemons.query(queries.PROMOTIONS, stale=True))
        self._resident_bytes = self._identity.status.resident_bytes
        with suppress(TimeoutError):  # `etcdctl check datascale` reads it right before and after its writes
            self._resident_bytes = (await asyncio.wait_for(self._daemons.status(), FRESH_S)).resident_bytes
        page: bytes = generate_latest(self._registry)
        return page

    def collect(self) -> Iterator[Metric]:
        """Called by the registry."""
        yield self._calls.histogram()
        for name, (text, value) in gauges(self._identity.status, self._promotions).items():
            yield GaugeMetricFamily(f"food_{name}", text, value)
        refused = GaugeMetricFamily("food_refused_connections", "Connections refused lately", labels=["reason"])
        for reason, count in {**dict.fromkeys(WRONG_KEYS, 0), **self._identity.status.refused}.items():
            if type(count) is int:
                refused.add_metric([str(reason)], count)
        yield refused
        if (resident := self._resident_bytes) is not None:
            # Prometheus's usual name, which dashboards for etcd ask for. The daemon is the process that holds the data.
            yield GaugeMetricFamily("process_resident_memory_bytes", "Memory that this node's daemon takes", resident)
        yield from admission(self.refusals, self.expiries)
        yield from counters(self._identity.status)
        yield from latency_histograms(self._identity.status)
        yield from failover_blockers(self._identity.status)
        yield legacy_conditions(self._identity.status)
        yield conditions(self._identity.status)


def admission(refusals: Mapping[str, int], expiries: Mapping[str, tuple[int, int]]) -> Iterator[Metric]:
    refused = CounterMetricFamily("food_etcd_refusals", "Requests and certificates turned away", labels=["reason"])
    for reason, count in refusals.items():
        refused.add_metric([reason], count)
    yield refused
    for at, (name, text) in enumerate((("renewal", "should be renewed"), ("expiry", "expires"))):
        metric = f"food_etcd_certificate_{name}_timestamp_seconds"
        times = GaugeMetricFamily(metric, f"When a certificate of the etcd port {text}", labels=["parameter"])
        for parameter, both in expiries.items():
            times.add_metric([parameter], both[at])
        if expiries:
            yield times


def failover_blockers(status: NodeStatus) -> Iterator[Metric]:
    """Only the primary knows them."""
    if status.failover:
        text = "Whether writes would stop if the node `lost` were lost now, and why"
        blocked = GaugeMetricFamily("food_failover_blocked", text, labels=["lost", "why"])
        for node, why in status.failover.items():
            blocked.add_metric([node, why], bool(why))
        yield blocked


def legacy_conditions(status: NodeStatus) -> Metric:
    """Of all nodes that answer this one, because a node's own gateway may be down."""
    found = GaugeMetricFamily(
        "food_trouble", "What is amiss by the food-state of `node`", labels=["node", "kind", "why"]
    )
    for member in status.stores:
        for kind, text in dict.fromkeys(member.troubles):
            found.add_metric([member.node, kind, text], 1)
        if member.answers and not member.troubles:
            found.add_metric([member.node, "", ""], 0)
    return found


def conditions(status: NodeStatus) -> Metric:
    """Return the same conditions as `troubles` by code, for rules that must survive a rewording."""
    found = GaugeMetricFamily("food_condition", "Health conditions of `node`", labels=["node", "code", "severity"])
    current = ((node, one.code, one.severity) for node, each in status.conditions.items() for one in each)
    for node, code, severity in dict.fromkeys(current):
        found.add_metric([node, str(code), severity.name.lower()], 1)
    return found


def counters(status: NodeStatus) -> Iterator[Metric]:
    """Without those that this node does not know."""
    for name, text, timed in (
        ("save", "Times that this node has written to its disk", status.saves),
        ("write", "Writes of all clients that this node has answered", status.writes),
        ("read", "Up-to-date reads and renewals of leases that this node has answered", status.reads),
    ):
        if timed:
            yield CounterMetricFamily(f"food_{name}s", text, timed[0])
            yield CounterMetricFamily(f"food_{name}_seconds", "How long these took together", timed[1])
    if status.denied is not None:
        yield CounterMetricFamily("food_denied", "Requests that this node has denied to users", status.denied)
    if status.failures is not None:
        text = "How often food has failed on this node since the machine's start, for Pacemaker to recover it"
        yield CounterMetricFamily("food_failures", text, status.failures)


def latency_histograms(status: NodeStatus) -> Iterator[Metric]:
    """Yield the histograms of disk syncs and commits, unless the daemon is too old to send them."""
    for name, text, buckets, total in (
        ("disk_sync", "Time to write and sync one transaction to this node's disk", status.save_buckets, status.saves),
        ("commit", "Time from receiving a write to acknowledging it", status.write_buckets, status.writes),
    ):
        if buckets and total:
            bounds, counts = zip(*buckets, strict=True)
            cumulative = [*zip(map(str, bounds), accumulate(counts), strict=True), ("+Inf", total[0])]
            yield HistogramMetricFamily(f"food_{name}_duration_seconds", text, cumulative, total[1])


def gauges(status: NodeStatus, promotions: list[Promotion]) -> dict[str, tuple[str, float]]:
    """(help, value) by name, without the values that this node does not know."""
    own = next((member for member in status.members if member.node == status.node), None)
    voting = [member for member in status.members if member.voting]
    away = [member for member in status.members if member.away]
    last, usage = promotions[-1] if promotions else None, status.usage
    found: dict[str, tuple[str, float | None]] = {
        "up": ("Whether this node's daemon answers", status.node is not None),
        "primary": ("Whether this node is the primary", status.role == Role.PRIMARY),
        "primary_known": ("Whether this node reaches a majority, and a primary", status.reaches_primary),
        "epoch": ("The number of the epoch, which rises with each promotion", status.epoch),
        "revision": ("The newest revision here", status.revision),
        "members": ("Nodes that vote", len(voting) if voting else None),
        "members_in_sync": ("Those of them that are in sync", sum(member.in_sync for member in voting) or None),
        "members_differing": ("Nodes whose state differs from this node's", len(status.differing)),
        "alone": ("Whether one of two nodes goes on alone, on one disk", bool(away) and len(voting) == 1),
        "failover_ready": ("Whether writes would go on after the loss of any one node", status.failover_ready),
        "users_on": ("Whether users and roles are turned on", status.users_on),
        "lag_entries": ("How many log entries this node lacks", own.lag if own else None),
        "no_space": ("Whether the disk is nearly full, so that only deletes are taken", status.no_space is not None),
        "size_bytes": ("The store's size, as the quota counts it", usage.size if usage else None),
        "quota_bytes": ("The size beyond which writes that need room are refused", usage.quota if usage else None),
        "full": ("Whether such writes are being refused", usage.full if usage else None),
        "importing": ("Whether an import is unfinished, so that no key is served", status.importing is not None),
        "memory_limit_bytes": ("Memory that this node's daemon may take", status.memory_limit_bytes),
        "role_seconds": ("For how long this node has had its role", own.since_s if own else None),
        "promotion_timestamp_seconds": ("When a node became primary last", last.at_ms / 1000 if last else None),
        "promotion_unserved_seconds": (
            "How long nobody had served then",
            last.unserved_ms / 1000 if last and last.unserved_ms >= 0 else None,
        ),
    }
    return {name: (text, float(value)) for name, (text, value) in found.items() if value is not None}
