"""Generate the reference page of metrics, by collecting them from a gateway whose node reports everything."""

from __future__ import annotations

from types import SimpleNamespace

from prometheus_client.core import Metric

from food.conditions.catalog import Code
from food.conditions.timeline import Event
from food.gateway.services.metrics import Metrics
from food.shared.limits import BURST_SAMPLES, Limit
from food.shared.wire.status import MemberStatus, NodeStatus, Trouble
from generators import markdown

INTRODUCTION = """\
Each node serves these Prometheus metrics at `/metrics`, on `metrics_port` and on `etcd_port`.
[Monitor a cluster](../guides/monitoring.md#prometheus) shows how to enable and scrape them.

A gauge whose description begins with "Whether" is 1 or 0. A node omits a metric whose value it does not know: for
example, only the primary reports `food_failover_ready`. The section [Labels](#labels) explains the labels' values.
"""
LABELS = """\
## Labels

The labels `code` and `severity` of `food_condition` are those of a [condition](conditions.md). The label `why` holds a
text for people, which may be reworded, so do not match it in an alert rule.

### Kinds of problems

The label `kind` of the metric `food_trouble` has one of these values:

| kind | the problem concerns |
|---|---|
| `writes` | a primary that acknowledges no writes |
| `role` | the node's role, or its ability to be promoted |
| `members` | members that are missing or not in sync |
| `differs` | data that differs between nodes |
| `damage` | damaged data in a node's memory or on its disk |
| `quota` | the size limit of the data |
| `limits` | a [shared limit](#shared-limits) that is near |
| `import` | an unfinished restore, which blocks requests |
| `restore` | an unfinished restore that foodctl 0.10.0 or older has begun |
| `backup` | a scheduled backup |
| `memory`, `space`, `inodes` | a shortage of memory, disk space or inodes |
| `links` | a Corosync link that food cannot use |
| `slow_disk`, `slow_link` | a slow disk, or a slow link to a peer; `why` has the measured time |
| `fencing` | a fault of the fencing, or a false report that a node was fenced or stopped |
| `witness` | the witness of a two-node cluster |
| `resource` | the Pacemaker resource or its agent |
| `pacemaker` | Pacemaker's command-line tools |
| `guardian` | parameters, the files that they name, or the etcd gateway |

### Why a connection was refused

These are the values of the label `reason` of `food_refused_connections`. They also appear in `foodctl status`, and in
the log line `refused N incoming connections`.

| reason | meaning |
|---|---|
| `no key, or hung up`, `hung up` | A client without a key file, a port check, or a node that died at that moment. |
| `made for another key` | A node of another cluster, or a client with an outdated key file. |
| `key not admitted` | Usually a client that has connected to one of the two ports that are only for nodes. |
| `no ZMTP` | Something that does not speak ZeroMQ's protocol, such as an HTTP client or a port scan. |
| `silent` | The other side connected and then sent nothing. |
| `it has a key, and here is none` | Only this node runs without encryption. Check the parameter `plaintext`. |
| `too many connections for this node's memory` | Close some clients, or give the node more memory. |

### Reasons for refusing an etcd client

The label `reason` of the metric `food_etcd_refusals_total` has one of these values:

| reason | meaning |
|---|---|
| `user` | The parameter `etcd_local` does not admit this local user. |
| `origin` | The request has an `Origin` header, so it may come from a web page. |
| `host` | The request's `Host` header is not a name of this node. |
| `revoked` | The client's certificate was revoked, or its authority was removed. |
| `login` | The user name or the password is wrong. |
| `handshake` | The TLS handshake failed. |
| `connections` | The gateway has reached its limit of connections. |
| `streams` | A connection has more streams or watches than the node's memory allows. |
| `unread` | The gateway ended a stream that its client did not read, because memory for events was short. |
"""
SHARED_LIMITS = f"""\
### Shared limits

These are the values of the label `limit`. Each is one of the [limits](limits.md) that all clients share. A node reports
the condition [`limit_near`](conditions.md) at the usage in the last column. *Lasting* means that the usage
must stay there for about {BURST_SAMPLES} s, because short bursts are normal.

| limit | unit | warning at |
|---|---|---|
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
    limits={"leases": (1, 1)},
    denied=0,
    failures=0,
    fenced_leases_ended=0,
    alone_count=0,
    backup_made_s=1,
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
    metrics._promotions, metrics._resident_bytes = [Event(1, "n1", "n2", "", 1, 1)], 1
    metrics.refusals, metrics.expiries = {"user": 1}, {"etcd_cert": (1, 1)}
    metrics.counter("KV/Put")(0, 1.0)
    return sorted(metrics.collect(), key=lambda family: family.name)


def list_item(family: Metric) -> str:
    name = family.name + ("_total" if family.type == "counter" else "")
    labels = ", ".join(f"`{label}`" for label in family.samples[0].labels if label != "le")
    return f"- `{name}` ({family.type}): {family.documentation}" + (f" Labels: {labels}." if labels else "")


def limit_row(limit: Limit) -> str:
    entry = limit.value
    unit = f"bytes {entry.what}" if entry.is_bytes else entry.what.removeprefix("for ")
    return f"| `{limit}` | {unit} | {entry.warn_percent} %{', lasting' if entry.fills_in_bursts else ''} |"


def reference_page() -> str:
    items = "\n".join(map(list_item, families()))
    source = "food/gateway/services/metrics.py and deploy/dev/generators/metrics.py"
    return markdown.page(
        "Metrics", source, INTRODUCTION, items, LABELS, SHARED_LIMITS + "\n".join(map(limit_row, Limit))
    )
