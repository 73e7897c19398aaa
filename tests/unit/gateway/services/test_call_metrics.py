"""Tests that each way in which a unary call can fail is counted once, under the code that etcd's alerts expect."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest
from support.http2_wire import Wire, run_ready_tasks
from support.virtual_time import now, virtually
from support.waiting import HOUR_S
from unit.gateway.state_daemons import StateDaemons

from food.gateway.api import Api, Services
from food.gateway.backend.identity import Identity
from food.gateway.services.etcd_metrics import grpc_metrics
from food.gateway.transport.frames import CANCEL, NUMBER, RST_STREAM, frame

KEY, TIMEOUT = b"\n\1a", ("grpc-timeout", "1S")
JSON_FIELDS = [(":method", "POST"), (":scheme", "http"), (":path", "/v3/kv/put"), (":authority", "localhost")]
CALLS = {
    "fast path": lambda wire: wire.call(1, "/etcdserverpb.KV/Put", KEY, TIMEOUT),
    "task": lambda wire: wire.call(1, "/etcdserverpb.Lease/LeaseLeases", b"", TIMEOUT),
    "JSON": lambda wire: wire.send(1, [*JSON_FIELDS, TIMEOUT], b'{"key": "YQ=="}'),
}


async def connect(monkeypatch, reply=lambda *_, **__: asyncio.sleep(HOUR_S)):
    """Return a gateway's services and a connection to it. By default, its daemons never reply."""
    for module in ("transport.grpc_calls", "proto.deadlines"):
        monkeypatch.setattr(f"food.gateway.{module}.monotonic", now, raising=False)
    state = StateDaemons()
    identity = Identity(state.as_daemons())
    await identity.wait_for_cluster()
    services = Services(state.as_daemons(), identity)
    state.read = state.write = reply
    return services, Wire(api=Api(services, lambda *_: ""))


async def counted(services):
    await asyncio.sleep(2)
    await run_ready_tasks()
    _, handled, _ = grpc_metrics(services.metrics._calls)
    return Counter(sample.labels["grpc_code"] for sample in handled.samples for _ in range(int(sample.value)))


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("cancels_after_s", "code"), [(None, "DeadlineExceeded"), (0.99, "DeadlineExceeded"), (0.5, "Canceled")]
)
@virtually
async def test_call_that_ends_at_its_deadline_counts_as_failed(monkeypatch, call, cancels_after_s, code):
    services, wire = await connect(monkeypatch)
    CALLS[call](wire)
    if cancels_after_s:
        await asyncio.sleep(cancels_after_s)
        wire.connection.receive(frame(RST_STREAM, 0, 1, NUMBER.pack(CANCEL)))
    assert await counted(services) == {code: 1}


@virtually
async def test_calls_that_time_out_while_they_wait_for_memory_are_counted(monkeypatch):
    services, wire = await connect(monkeypatch)
    for stream in range(1, 200, 2):
        wire.call(stream, "/etcdserverpb.KV/Range", KEY + b"\x12\1z", TIMEOUT)
    await run_ready_tasks()
    assert wire.connection._streams.response_memory["RangeResponse"]._waiting
    assert await counted(services) == {"DeadlineExceeded": 100}


@virtually
async def test_refusal_for_lack_of_a_leader_is_counted(monkeypatch):
    services, wire = await connect(monkeypatch)
    monkeypatch.setattr(services.identity.connectivity, "is_isolated", lambda waits: True)
    wire.call(1, "/etcdserverpb.KV/Put", KEY, ("hasleader", "true"))
    wire.call(3, "/v3lockpb.Lock/Lock", KEY, ("hasleader", "true"))
    assert await counted(services) == {"Unavailable": 2}


@pytest.mark.parametrize(("error", "code"), [(MemoryError, "Unavailable"), (KeyError, "Internal")])
@virtually
async def test_unexpected_exception_is_counted_as_the_client_sees_it(monkeypatch, error, code):
    async def fail(*_, **__):
        raise error

    services, wire = await connect(monkeypatch, fail)
    CALLS["task"](wire)
    assert await counted(services) == {code: 1}
