"""The series that etcd's standard alerts and dashboards read (contrib/mixin in etcd's repository).

Each one is derived at scrape time from a value that food has anyway. A series without such a value is left out, because
a constant would pass for a healthy measurement. That applies to traffic and round trips between peers, client traffic,
streaming calls, failed proposals, backend commits, and the database's size in use. The histogram of disk syncs is in
metrics.py, beside its twin.
"""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from food.client.status import NodeStatus
from food.gateway.proto.methods import WAITING, grpc_name
from food.gateway.services.call_metrics import CallMetrics, cumulative_buckets
from food.shared.wire.roles import Role

CALL_LABELS = "grpc_type", "grpc_service", "grpc_method"
# Waiting for a lock, or hashing a password, would raise the critical alert for slow requests.
SLOW_BY_DESIGN = *WAITING, "Auth/Authenticate", "Auth/UserAdd", "Auth/UserChangePassword"
CODE_NAMES = (  # by gRPC status code, as Go spells them
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
)


def server_metrics(status: NodeStatus) -> Iterator[Metric]:
    """Yield the series about the leader, the log and the quota, omitting values that this node does not know."""
    pending = None
    if status.last is not None and status.commit is not None:
        # Dashboards add up all nodes, so a backup node must not count the primary's entries again.
        pending = status.last - status.commit if status.role == Role.PRIMARY else 0
    for name, text, value in (
        ("server_has_leader", "Same as `food_primary_known`.", status.reaches_primary),
        ("server_quota_backend_bytes", "Same as `food_quota_bytes`.", status.quota_bytes),
        # The alerts compare this with the quota, which the size of food's file does not count toward.
        ("mvcc_db_total_size_in_bytes", "Same as `food_size_bytes`.", status.size_bytes),
        ("server_proposals_committed_total", "Commit index.", status.commit),  # gauges in etcd too
        ("server_proposals_applied_total", "Applied index.", status.applied),
        ("server_proposals_pending", "Uncommitted entries on the primary.", pending),
    ):
        if value is not None:
            yield GaugeMetricFamily(f"etcd_{name}", text, value)
    # Only an elected primary writes entries, so their epoch rises exactly when one is elected, and is the same on all
    # nodes. The alert takes the maximum over the nodes. With a count for each process, the loss of a node could lower
    # that maximum, which Prometheus reads as a counter reset followed by many changes.
    epoch = next((member.last_epoch for member in status.members if member.store == status.store), None)
    if epoch is not None:
        yield CounterMetricFamily("etcd_server_leader_changes_seen", "Epoch of the last log entry.", epoch)


def grpc_metrics(calls: CallMetrics) -> Iterator[Metric]:
    """Yield the counts and durations of unary calls. As in etcd, they include the calls of the JSON API.

    Each counter exists from the start. If it appeared with its first value, `rate()` would miss that burst of errors.
    """
    started = CounterMetricFamily("grpc_server_started", "Unary calls, counted when they end.", labels=CALL_LABELS)
    handled = CounterMetricFamily("grpc_server_handled", "Unary calls, by result.", labels=(*CALL_LABELS, "grpc_code"))
    text = "Duration of unary calls, without lock waits and password hashing."
    durations = HistogramMetricFamily("grpc_server_handling_seconds", text, labels=CALL_LABELS)
    for name, by_code in calls.series.items():
        labels = "unary", *grpc_name(name).split("/")
        counts = [sum(bucket) for bucket in zip(*(series.counts for series in by_code.values()), strict=True)]
        started.add_metric(labels, sum(counts))
        for code, code_name in enumerate(CODE_NAMES):
            handled.add_metric((*labels, code_name), sum(by_code[code].counts) if code in by_code else 0)
        if by_code and name not in SLOW_BY_DESIGN:
            durations.add_metric(labels, cumulative_buckets(counts), sum(series.seconds for series in by_code.values()))
    yield from (started, handled, durations)
