"""Tests for the fast path, which serves calls without a task. test_like_etcd.py compares it with the normal path."""

import asyncio
import time
from unittest import mock

from support.http2_wire import Wire, run_ready_tasks
from support.virtual_time import until
from unit.gateway.state_daemons import StateDaemons, message, served

from food.client.retry import KEY_BYTES_MAX
from food.gateway.api import Api
from food.gateway.backend import batched_gets as gets
from food.gateway.backend import daemons
from food.gateway.proto.key_values import response_to_get
from food.gateway.proto.messages import SCHEMAS, decode, encode, encode_get, encode_put
from food.gateway.transport import frames, grpc_calls
from food.gateway.transport.http2_streams import FLUSH_BYTES

RANGE, PUT, TXN = (f"/etcdserverpb.KV/{name}" for name in ("Range", "Put", "Txn"))
KEY = encode(SCHEMAS["RangeRequest"], {"key": b"k"})


def wire_to(services, window=2**30):
    wire = Wire(window, api=Api(services, lambda node, address: address))
    wire.connection.receive(frames.frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(2**30)))
    return wire


def answered(wire):
    return [found["grpc-status"] for kind, _, found in wire.take() if kind == frames.HEADERS and "grpc-status" in found]


@served
async def test_hundreds_of_gets_on_one_connection_run_concurrently(services, state):
    wire, read, sizes = wire_to(services), state.read, []
    state.read = lambda op, *args, stale: sizes.append(len(args)) or read(op, *args)
    for stream in range(1, 1_000, 2):
        wire.call(stream, RANGE, KEY)
    await run_ready_tasks()
    assert sizes == [128, 128, 128, 116] and answered(wire) == ["0"] * 500


@served
async def test_a_client_that_does_not_read_holds_few_values_and_gets_all_later(services, state):
    await state.write("put", b"k", bytes(gets.VALUE_BYTES_MAX - 1_000))
    wire = wire_to(services)
    wire.socket_bytes = 100_000
    for stream in range(1, 2_000, 2):
        wire.call(stream, RANGE, KEY)
    await run_ready_tasks()
    assert len(wire.sent) < FLUSH_BYTES + 25 * gets.VALUE_BYTES_MAX
    wire.socket_bytes, statuses = 2**31, []
    wire.connection.paused(False)
    while len(statuses) < 1_000:
        await run_ready_tasks()
        statuses += answered(wire)
    assert statuses == ["0"] * 1_000


@served
async def test_write_is_cancelled_with_its_stream(services, state):
    wire, cancelled = wire_to(services), []
    state.start = lambda request, done: lambda: cancelled.append(request.op)
    wire.call(1, PUT, KEY)
    wire.connection.receive(frames.frame(frames.RST_STREAM, 0, 1, frames.NUMBER.pack(frames.CANCEL)))
    with mock.patch.object(grpc_calls, "monotonic", return_value=time.monotonic()):  # or it might never begin
        wire.call(3, PUT, KEY, ("grpc-timeout", "1m"))
    assert (await wire.answer())["grpc-status"] == "4" and cancelled == ["put", "put"]


@served
async def test_failed_update_returns_key_and_inherits_no_context(services, state):
    await state.write("put", b"k", b"old")
    wire, start, write, patient = wire_to(services), state.start, state.write, []

    async def as_a_lock_does(request, done):
        daemons.RETRY_UNTIL_KNOWN.set(True)
        start(request, done)

    state.start = lambda *args: asyncio.create_task(as_a_lock_does(*args)).cancel
    state.write = lambda *args: patient.append(daemons.RETRY_UNTIL_KNOWN.get()) or write(*args)
    update = {
        "compare": [{"target": 2, "key": b"k", "mod_revision": 1}],
        "success": [{"request_put": {"key": b"k", "value": b"new"}}],
        "failure": [{"request_range": {"key": b"k"}}],
    }
    wire.call(1, TXN, encode(SCHEMAS["TxnRequest"], update))
    found = decode(SCHEMAS["TxnResponse"], (await wire.answer())["body"], 5)
    assert not found["succeeded"] and found["responses"][0]["response_range"]["kvs"][0]["value"] == b"old"
    assert patient == [True, False]


@served
async def test_a_put_with_a_lease_needs_a_task_only_if_this_node_could_own_the_lease(services, state):
    await state.write("grant", 7, 60_000)
    request, responses = message("PutRequest", key=b"k", lease=7), []
    assert services.fast_path.put(request, b"", responses.append)
    await until(lambda: responses)
    assert state.state.leases[7].keys == {b"k"}
    assert decode(SCHEMAS["PutResponse"], responses[0])["header"]["revision"] == state.state.revision
    state.boot_token = lambda: b"boot"
    assert services.fast_path.put(request, b"", responses.append) is None


@served
async def test_the_deletion_of_one_key_needs_no_task_unless_the_key_is_too_long(services, state):
    revision, responses = await state.write("put", b"k", b""), []
    for _ in range(2):
        assert services.fast_path.delete_range(message("DeleteRangeRequest", key=b"k"), b"", responses.append)
    await until(lambda: len(responses) == 2)
    assert [(one["deleted"], one["header"]["revision"]) for one in responses] == [(1, revision + 1), (0, revision + 1)]
    too_long = message("DeleteRangeRequest", key=bytes(KEY_BYTES_MAX + 1))
    assert services.fast_path.delete_range(too_long, b"", responses.append) is None


def test_get_response_is_encoded_like_any_range_response():
    header = {"cluster_id": 2**64 - 1, "member_id": 2**64 - 1, "revision": 2**62, "raft_term": 2**62}
    for rows in ([], [[b"k", b"", 1, 1, 1, 0]], [[b"k" * 200, bytes(gets.VALUE_BYTES_MAX), 2**62, 5, 300, -7]]):
        assert encode_get(header, rows) == encode(SCHEMAS["RangeResponse"], response_to_get(header, rows))


def test_put_response_is_encoded_correctly_for_revisions_of_every_length():
    for revision in (2**bits - less for bits in range(1, 63) for less in (0, 1)):
        header = {"cluster_id": 2**64 - 1, "member_id": 2**64 - 1, "revision": revision, "raft_term": revision}
        ran = {"header": header, "succeeded": True, "responses": [{"response_put": {"header": {"revision": revision}}}]}
        assert encode_put(header, True) == encode(SCHEMAS["TxnResponse"], ran)
        assert decode(SCHEMAS["PutResponse"], encode_put(header, False))["header"] == header


@served
async def test_a_serializable_get_takes_one_query_unless_this_node_lags_behind_the_gateway(services, state):
    wire, backup, read, queries = wire_to(services), StateDaemons(), state.read, []
    request = encode(SCHEMAS["RangeRequest"], {"key": b"k", "serializable": True})

    async def replicate():
        await backup.write("put", b"k", state.state.rows[b"k"].value)

    async def at_a_backup(op, *args, stale=False):
        queries.append(op)
        if stale:
            return await backup.read(op, *args)
        await replicate()
        return await read(op, *args)

    state.read = at_a_backup
    for stream, value, is_replicated in ((1, b"first", True), (3, b"second", False)):
        await services.kv.put(message("PutRequest", key=b"k", value=value))
        if is_replicated:
            await replicate()
        wire.call(stream, RANGE, request)
        assert decode(SCHEMAS["RangeResponse"], (await wire.answer())["body"], 5)["kvs"][0]["value"] == value
        assert (len(queries) == 1) == is_replicated
