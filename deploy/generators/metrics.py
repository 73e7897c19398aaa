"""Generate the reference page of metrics, by collecting them from a gateway whose node reports everything."""

from __future__ import annotations

from types import SimpleNamespace

from prometheus_client.core import Metric

from food.client.status import Promotion
from food.conditions.catalog import Code
from food.gateway.services.metrics import Metrics
from food.shared.wire.status import MemberStatus, NodeStatus, Trouble
from generators import markdown

INTRODUCTION = """\
Each node serves these Prometheus metrics at `/metrics`, on `metrics_port` and on `etcd_port`.
[Monitor a cluster](../guides/monitoring.md#prometheus) shows how to enable and scrape them.

A gauge whose description begins with "Whether" is 1 or 0. A node omits a metric whose value it does not know: for
example, only the primary reports `food_failover_ready`. [Status output](status.md#metric-labels) lists the labels'
values.
"""

# The gateway omits a metric whose value is unknown, so this status has every value that a metric is made from.
MEMBER = MemberStatus(
    node="n1",
    voting=True,
    answers=True,
    last_epoch=1,
    lag=0,
    since_s=1,
    state_code=Code.PRIMARY,
    troubles=(Trouble("role", "x"),),
)
STATUS = NodeStatus(
    node="n1",
    promise=(1, "store"),
    last=1,
    commit=1,
    applied=1,
    revision=1,
    users_on=False,
    members=(MEMBER,),
    failover={"n1": ""},
    takeover_ms=1,
    size_bytes=1,
    quota_bytes=1,
    memory_limit_bytes=1,
    denied=0,
    failures=0,
    fenced_leases_ended=0,
    damage_findings=0,
    scrubbed_s_ago=0,
    saves=(1, 1.0),
    writes=(1, 1.0),
    reads=(1, 1.0),
    save_buckets=((1.0, 1),),
    write_buckets=((1.0, 1),),
)


def families() -> list[Metric]:
    """Return every metric family that the gateway can export, each with at least one sample."""
    metrics = Metrics(None, SimpleNamespace(status=STATUS))
    metrics._promotions, metrics._resident_bytes = [Promotion(1, "n1", "n2", "", 1, 1)], 1
    metrics.refusals, metrics.expiries = {"user": 1}, {"etcd_cert": (1, 1)}
    metrics.counter("KV/Put")(0, 1.0)
    return sorted(metrics.collect(), key=lambda family: family.name)


def list_item(family: Metric) -> str:
    name = family.name + ("_total" if family.type == "counter" else "")
    labels = ", ".join(f"`{label}`" for label in family.samples[0].labels if label != "le")
    return f"- `{name}` ({family.type}): {family.documentation}" + (f" Labels: {labels}." if labels else "")


def reference_page() -> str:
    items = "\n".join(map(list_item, families()))
    return markdown.page("Metrics", "food/gateway/services/metrics.py", INTRODUCTION, items)
