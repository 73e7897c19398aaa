"""Tests for the /metrics values that alerts depend on, derived from a daemon's real status reply."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Awaitable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from processes.gateway.etcd_alerts import FAILURES
from prometheus_client import CollectorRegistry, Histogram, generate_latest
from simulator.node import NO_SPACE
from simulator.scripted import paired
from support.statuses import health_of, report
from support.virtual_time import virtually
from support.waiting import HOUR_S
from unit.gateway.state_daemons import StateDaemons

from food.client.status import MemberStatus, NodeStatus, parse
from food.conditions.catalog import Code
from food.conditions.refusals import ConnectionRefusal
from food.conditions.timeline import Cause, Event
from food.core.environment import Environment
from food.core.raft.log import Log, pack_members
from food.core.raft.messages import Digest, Entry, Epoch, Kind, Member, MemberList
from food.core.raft.replica_state import Recovered, ReplicaState
from food.core.replica import Replica
from food.core.state.machine import State
from food.daemon.net.transport import Transport
from food.gateway.backend.identity import Identity
from food.gateway.proto.errors import EtcdError, refuse_if
from food.gateway.services import call_metrics, etcd_metrics
from food.gateway.services.call_metrics import CallMetrics
from food.gateway.services.metrics import Metrics, counters, gauges
from food.shared.wire.codec import pack, unpack

PORT = 19_960
N1, N2 = Member("n1", "a"), Member("n2", "b")
BOTH, ALONE = MemberList(1, "cluster", (N1, N2)), MemberList(2, "cluster", (N1,), away=("n2",))
OTHER_KEY, NOT_ADMITTED = (
    f'food_refused_connections{{reason="{reason}"}}'
    for reason in (ConnectionRefusal.OTHER_KEY, ConnectionRefusal.NOT_ADMITTED)
)


@pytest.fixture
def transport() -> Iterator[Transport]:
    with tempfile.TemporaryDirectory(prefix="food-", dir="/tmp") as name:
        opened = Transport("127.0.3.9", PORT, Path(name), keys=None)
        yield opened
        opened.close()


def one_of_two(members: MemberList) -> Replica:
    epoch = Epoch(1, N1.store)
    log = Log(entries=[Entry(1, epoch, Kind.MEMBERS, pack_members(members))])
    recovered = Recovered(N1, 1, epoch, log, 1, State(), {})
    return Replica(ReplicaState(recovered, "x", Environment(("n1", "n2"), 1_500)), 0)


def page(replica: Replica, transport: Transport, now_ms: int = 0) -> dict[str, float]:
    """Render /metrics for the replica, and return the values by name and labels."""

    async def read() -> bytes:
        daemons = StateDaemons().as_daemons()
        identity = Identity(daemons)
        identity.status = parse(unpack(pack(report(replica, transport, now_ms)), 1 << 20))
        return await Metrics(daemons, identity).render()

    return samples(asyncio.run(read()))


def samples(text: bytes) -> dict[str, float]:
    lines = text.decode().splitlines()
    return {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines if line[0] != "#")}


def test_a_healthy_node_gives_no_alarm(transport: Transport) -> None:
    found = page(one_of_two(BOTH), transport)
    assert (found["food_up"], found["food_members"]) == (1, 2)
    alarms = ("food_alone", "food_no_space", "food_members_differing", OTHER_KEY, NOT_ADMITTED)
    assert [found[name] for name in alarms] == [0] * 5


@virtually
async def test_scrape_does_not_wait_for_daemons_that_hang() -> None:
    def hang(*_: object, **__: object) -> Awaitable[None]:
        return asyncio.sleep(HOUR_S)

    daemons = SimpleNamespace(query=hang, status=hang)
    async with asyncio.timeout(2):
        found = samples(await Metrics(daemons, Identity(daemons)).render())
    assert found["food_up"] == found["etcd_server_has_leader"] == 0


def test_continuing_alone_is_reported(transport: Transport) -> None:
    found = page(one_of_two(ALONE), transport)
    assert (found["food_alone"], found["food_members"]) == (1, 1)


def test_a_dropped_node_is_not_reported_as_alone(transport: Transport) -> None:
    without_this_node = ALONE._replace(members=(N2,), away=("n1",))
    assert page(one_of_two(without_this_node), transport)["food_alone"] == 0


def test_the_time_of_the_last_backup_is_a_metric(transport: Transport) -> None:
    replica = one_of_two(ALONE)
    assert "food_backup_timestamp_seconds" not in page(replica, transport)
    health_of(replica).on_guardian_packet({"backup_made_s": 1_800_000_000})
    assert page(replica, transport)["food_backup_timestamp_seconds"] == 1_800_000_000


def test_only_the_primary_says_whether_a_failover_would_work(transport: Transport) -> None:
    def failover(name: str) -> dict[str, float]:
        found = page(sim.node(name).running, transport, sim.node(name).now)
        return {name: value for name, value in found.items() if name.startswith("food_failover")}

    sim = paired()
    sim.run(500)
    assert failover("n2") == {}
    assert failover("n1") == {
        "food_failover_ready": 1,
        'food_failover_blocked{lost="n1",why=""}': 0,
        'food_failover_blocked{lost="n2",why=""}': 0,
    }
    sim.power_off("n2", "n1")
    assert failover("n1") == {
        "food_failover_ready": 0,
        f'food_failover_blocked{{lost="n1",why="{Code.BLOCKED_ALONE(node="n1", peers="n2")}"}}': 1,
    }


def test_nearly_full_disk_is_reported(transport: Transport) -> None:
    replica = one_of_two(BOTH)
    replica.environment = replica.environment._replace(no_space=NO_SPACE)
    assert page(replica, transport)["food_no_space"] == 1


def test_the_scrubbers_findings_and_last_check_are_reported() -> None:
    status = NodeStatus(damage_findings=2, scrubbed_s_ago=40)
    found = {sample.name: sample.value for metric in counters(status) for sample in metric.samples}
    assert found["food_damage_findings_total"] == 2 and gauges(status, [])["scrub_age_seconds"][1] == 40


def test_only_recent_and_unplanned_promotions_are_counted() -> None:
    now_ms = int(1000 * time.time())
    promotions = [
        Event(1, "n1", "n2", "", now_ms - age_s * 1000, 1, revision=1, cause=cause)
        for age_s in (3_700, 3_500)
        for cause in (Cause.REQUESTED, Cause.STANDBY, Cause.CRASHED, Cause.MOVED)
    ]
    assert gauges(NodeStatus(), promotions)["unplanned_promotions"][1] == 2


def test_the_times_on_one_disk_are_counted() -> None:
    found = {sample.name: sample.value for metric in counters(NodeStatus(alone_count=3)) for sample in metric.samples}
    assert found["food_times_alone_total"] == 3


def test_diverged_member_is_reported(transport: Transport) -> None:
    replica = one_of_two(BOTH)
    replica.step(N2, Digest(((1, 0xABC),), True), 0)
    assert page(replica, transport)["food_members_differing"] == 1


@pytest.mark.parametrize(("reason", "name"), [("OTHER_KEY", OTHER_KEY), ("NOT_ADMITTED", NOT_ADMITTED)])
def test_client_with_wrong_key_is_counted(transport: Transport, reason: str, name: str) -> None:
    transport.authenticator._count_refusal(ConnectionRefusal[reason], "from 10.0.0.7 on the clients' port")
    assert page(one_of_two(BOTH), transport)[name] == 1


def test_etcds_series_report_the_leader_the_log_and_the_quota(transport: Transport) -> None:
    def etcds(name: str, *series: str) -> list[float]:
        found = page(sim.node(name).running, transport, sim.node(name).now)
        for theirs, ours in (("mvcc_db_total_size_in", "size"), ("server_quota_backend", "quota")):
            assert found[f"etcd_{theirs}_bytes"] == found[f"food_{ours}_bytes"]
        return [found[f"etcd_server_{one}"] for one in series]

    sim = paired()
    sim.run(500)
    last = sim.node("n1").running.local.log.last.index
    names = "has_leader", "leader_changes_seen_total", "proposals_committed_total", "proposals_applied_total"
    assert etcds("n1", *names) == etcds("n2", *names) == [1, 1, last, last]
    assert page(one_of_two(BOTH), transport)["etcd_server_has_leader"] == 0


def test_etcds_series_are_omitted_rather_than_invented() -> None:
    def server(**status: object) -> dict[str, float]:
        families = etcd_metrics.server_metrics(NodeStatus(**status))
        return {name.removeprefix("etcd_server_"): value for one in families for name, _, value, *_ in one.samples}

    assert server() == {"has_leader": 0}, "the daemon does not reply"
    assert [server(role=role, last=9, commit=7)["proposals_pending"] for role in ("primary", "backup")] == [2, 0]
    replaced, own = MemberStatus(store="old", last_epoch=3), MemberStatus(store="a", epoch=8, last_epoch=7)
    assert server(store="a", members=(replaced, own))["leader_changes_seen_total"] == 7, "nobody leads epoch 8 yet"


def test_etcds_call_series_have_its_labels_and_ignore_deliberate_waits() -> None:
    def call(method: str, service: str = "etcdserverpb.KV") -> str:
        return f'grpc_method="{method}",grpc_service="{service}",grpc_type="unary"'

    calls = CallMetrics()
    calls.counter("KV/Range")  # never called
    for name, code, took_s in (
        ("KV/Put", 0, 0.25),
        ("KV/Put", 14, 7),
        ("Lock/Lock", 1, 9),
        ("Auth/Authenticate", 3, 1),
    ):
        calls.counter(name)(code, took_s)
    found = samples(generate_latest(SimpleNamespace(collect=lambda: etcd_metrics.grpc_metrics(calls))))
    assert {name: value for name, value in found.items() if value and "_bucket" not in name and "Auth" not in name} == {
        f"grpc_server_started_total{{{call('Put')}}}": 2,
        f"grpc_server_started_total{{{call('Lock', 'v3lockpb.Lock')}}}": 1,
        f'grpc_server_handled_total{{grpc_code="OK",{call("Put")}}}': 1,
        f'grpc_server_handled_total{{grpc_code="Unavailable",{call("Put")}}}': 1,
        f'grpc_server_handled_total{{grpc_code="Canceled",{call("Lock", "v3lockpb.Lock")}}}': 1,
        f"grpc_server_handling_seconds_count{{{call('Put')}}}": 2,
        f"grpc_server_handling_seconds_sum{{{call('Put')}}}": 7.25,
    }
    assert found[f'grpc_server_handling_seconds_bucket{{{call("Put")},le="0.5"}}'] == 1
    assert all("Put" in name for name in found if "_seconds" in name)
    for code in ("OK", *FAILURES.split("|")):  # `rate()` cannot see the increase from a missing series
        assert found[f'grpc_server_handled_total{{grpc_code="{code}",{call("Range")}}}'] == 0


def test_the_calls_histogram_is_what_the_library_would_make(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s, times, registry = 0.0, CallMetrics(), CollectorRegistry()
    monkeypatch.setattr(call_metrics, "time", SimpleNamespace(monotonic=lambda: now_s, time=lambda: 0))
    theirs = Histogram(call_metrics.NAME, "", ("call", "code"), buckets=call_metrics.BUCKETS_S, registry=registry)

    async def call(request):
        nonlocal now_s
        now_s = request["took_s"]
        refuse_if(request["code"], (request["code"], "no"))

    for took_s, code in ((0.0, 0), (0.001, 0), (0.0011, 0), (0.3, 3), (10.0, 0), (11.0, 0)):
        now_s = 0.0
        with suppress(EtcdError):
            asyncio.run(times.counted("KV/Put", call)({"took_s": took_s, "code": code}))
        theirs.labels("KV/Put", code).observe(took_s)
    ours, expected = (
        [(name, labels, "_created" in name or value) for name, labels, value, *_ in metric.samples]
        for metric in (times.histogram(), *registry.collect())
    )
    assert ours == expected
