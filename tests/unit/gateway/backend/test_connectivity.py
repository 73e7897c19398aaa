"""Tests, in virtual time, for the `hasleader` header and for calls that wait through a failover."""

import asyncio
import json

import pytest
from support.http2_wire import Socket, Wire
from support.marks import plain_cases
from support.virtual_time import now
from unit.gateway.outages import CUT_OFF, FAILOVER, in_virtual_time

from food.client.status import parse
from food.gateway.transport.http1 import Http1
from food.gateway.transport.peer import Peer

BODIES = {
    "watch": {"create_request": {"key": "YQ=="}},
    "election/observe": {"name": "YQ=="},
    "lock/lock": {"name": "YQ==", "lease": 2},
    "election/campaign": {"name": "YQ==", "lease": 2},
    "lease/keepalive": {"ID": 2},
    "kv/put": {"key": "Yg=="},
}
WAITING = [*BODIES][:4]


def call(api, path, hasleader=True):
    socket, body = Socket(), json.dumps(BODIES[path])
    socket.connection = Http1(socket, api, Peer())
    head = "Connection: close\r\n" + "Grpc-Metadata-Hasleader: true\r\n" * hasleader
    socket.connection.receive(f"POST /v3/{path} HTTP/1.1\r\n{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
    return socket


async def seconds_until(found, most):
    began = now()
    while not found() and now() - began < most:
        await asyncio.sleep(0.1)
    return now() - began


async def held_lock(state):
    for lease in (1, 2):
        await state.write("grant", lease, 3_600_000)
    await state.write("txn", [], [["put", b"a/1", b"", 1]], [])


@plain_cases(1)
@pytest.mark.parametrize("path", WAITING)
@pytest.mark.parametrize(("members", "least_s", "most_s"), [(3, 2.5, 5), (2, 30, 34)])
def test_a_waiting_call_that_needs_a_leader_ends_where_there_is_no_majority(path, members, least_s, most_s):
    async def test(api, state):
        await held_lock(state)
        socket = call(api, path)
        await asyncio.sleep(5.3)
        state.begin(CUT_OFF, 100)
        assert least_s < await seconds_until(lambda: socket.closed, 60) < most_s and b"no leader" in socket.sent
        later = call(api, path)
        assert await seconds_until(lambda: later.closed, 60) < 0.2 and b"no leader" in later.sent
        await state.over()
        await asyncio.sleep(2)
        assert [*state.state.rows] == [b"a/1"], "who was refused is in no queue"

    in_virtual_time(members, test)


@plain_cases(1)
@pytest.mark.parametrize("path", WAITING)
@pytest.mark.parametrize(("members", "seconds"), [(3, 200), (2, 28)])
def test_waiting_call_survives_failover_even_if_started_during_it(path, members, seconds):
    async def test(api, state):
        await held_lock(state)
        sockets = [call(api, path)]
        await asyncio.sleep(5)
        state.begin(FAILOVER, seconds)
        await asyncio.sleep(10)
        sockets.append(call(api, path))
        await state.over()
        await state.write("txn", [], [["put", b"a", b"", 0], ["put", b"a/3", b"", 0], ["del", b"a/1"]], [])
        await asyncio.sleep(2)
        await state.write("put", b"a", b"")
        await state.write("del", b"a/3")
        await asyncio.sleep(2)
        assert all(b'"key"' in socket.sent and b"error" not in socket.sent for socket in sockets)

    in_virtual_time(members, test)


def test_watch_without_hasleader_ends_with_retryable_error():
    async def test(api, state):
        socket = call(api, "watch", hasleader=False)
        await asyncio.sleep(5)
        state.begin(CUT_OFF, 100)
        assert await seconds_until(lambda: socket.closed, 60) < 5 and b"server stopped" in socket.sent

    in_virtual_time(3, test)


@pytest.mark.parametrize("members", [2, 3])
def test_an_idle_stream_of_renewals_ends_in_time_for_a_lease_of_10_s(members):
    async def test(api, state):
        wire = Wire(api=api)
        wire.connection.receive(wire.headers(1, "/etcdserverpb.Lease/LeaseKeepAlive", ("hasleader", "true")))
        await asyncio.sleep(5.6)
        state.begin(CUT_OFF, 100)
        assert await seconds_until(lambda: not wire.connection._streams.open, 60) < 5
        assert (await wire.answer())["grpc-message"] == "etcdserver: no leader"
        put = call(api, "kv/put")
        assert await seconds_until(lambda: put.closed, 60) < 0.2 and b"no leader" in put.sent

    in_virtual_time(members, test)


@pytest.mark.parametrize(("path", "members", "hasleader", "seconds"), [
    ("lease/keepalive", 2, False, 25), ("lease/keepalive", 3, True, 60), ("kv/put", 3, True, 6)
])  # fmt: skip
def test_renewals_and_writes_wait_in_a_failover(path, members, hasleader, seconds):
    async def test(api, state):
        await held_lock(state)
        state.begin(FAILOVER, seconds)
        socket = call(api, path, hasleader)
        assert await seconds_until(lambda: socket.closed, 100) > seconds - 1 and b"error" not in socket.sent

    in_virtual_time(members, test)


@pytest.mark.parametrize("others_answer", [True, False])
def test_gateway_uses_other_daemons_status_while_its_own_is_down(others_answer):
    async def test(api, state):
        await asyncio.sleep(2)
        healthy = await state.status()
        state.status = lambda: asyncio.sleep(0, parse(None))
        state.statuses = lambda: asyncio.sleep(0, [healthy] * others_answer)
        socket = call(api, "watch")
        await asyncio.sleep(10)
        assert socket.closed != others_answer

    in_virtual_time(3, test)
