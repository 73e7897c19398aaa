"""Tests for calls over HTTP/2: responses, flow control and memory use."""

from __future__ import annotations

import asyncio
import threading
import time
import tracemalloc
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import suppress
from typing import Any

import pytest
from support.http2_wire import EVENTS, PUT, UNARY, Wire, echo, run_ready_tasks
from support.virtual_time import running, until
from support.waiting import HANG_TIMEOUT_S

from food.gateway.api import Method, convert_response
from food.gateway.memory import response_memory as answers_module
from food.gateway.memory.request_buffers import RequestBuffers
from food.gateway.proto.messages import SCHEMAS, Message, Schema, encode
from food.gateway.services.range_selection import LARGE_KEYS
from food.gateway.transport import frames, http2_streams
from food.gateway.transport.frames import frame


async def large(request: Message) -> Message:
    return {"prev_kv": {"value": bytes(50_000)}}


@running
async def test_answers_a_call() -> None:
    wire = Wire(put=UNARY)
    wire.call(1, "/put", encode(PUT, {"key": b"a", "value": b"12345"}))
    await run_ready_tasks()
    begin, data, end, *_ = wire.take()
    assert begin[2] == {":status": "200", "content-type": "application/grpc"}
    assert data == (frames.DATA, 1, b"\0\0\0\0\4\x0a\2\x18\5")
    assert end[2] == {"grpc-status": "0"}


@running
async def test_indexed_headers_are_routed_correctly() -> None:
    """The HPACK indexes of the same headers shift whenever the client sends a new header."""
    wire = Wire(put=UNARY)
    paths = ["/put", "/put", "/put", "/lost", "/put", "/put", "/lost", "/lost", "/put", "/new", "/put", "/lost"]
    for number, path in enumerate(paths):
        wire.call(2 * number + 1, path, encode(PUT, {"key": b"a"}))
    await run_ready_tasks()
    trailers = [(stream, payload) for kind, stream, payload in wire.take() if kind == frames.HEADERS]
    statuses = {stream: payload["grpc-status"] for stream, payload in trailers if "grpc-status" in payload}
    assert [statuses[2 * number + 1] for number in range(len(paths))] == ["0" if p == "/put" else "12" for p in paths]


@running
async def test_etcd_errors_become_grpc_statuses() -> None:
    wire = Wire(put=UNARY)
    wire.call(1, "/put")
    wire.call(3, "/elsewhere")
    await run_ready_tasks()
    (_, three, missing), (_, one, refused) = (found for found in wire.take() if found[0] == frames.HEADERS)
    assert (one, refused["grpc-status"], refused["grpc-message"]) == (1, "3", "etcdserver: key is not provided")
    assert (three, missing["grpc-status"]) == (3, "12")


@running
async def test_sending_respects_client_window() -> None:
    wire = Wire(window=20_000, large=Method(PUT, SCHEMAS["PutResponse"], unary=large))
    wire.call(1, "/large")
    await run_ready_tasks()
    first = [payload for kind, _, payload in wire.take() if kind == frames.DATA]
    assert sum(map(len, first)) == 20_000 and max(map(len, first)) <= frames.FRAME_BYTES_MAX
    wire.connection.receive(frame(frames.WINDOW_UPDATE, 0, 1, frames.NUMBER.pack(100_000)))
    rest = wire.take()
    assert 50_000 < 20_000 + sum(len(payload) for kind, _, payload in rest if kind == frames.DATA) < 50_100
    assert rest[-1][2] == {"grpc-status": "0"}


@running
async def test_large_response_takes_linear_time() -> None:
    async def larger(request: Message) -> Message:
        return {"prev_kv": {"value": bytes(20_000_000)}}

    wire = Wire(window=2**31 - 1, larger=Method(PUT, SCHEMAS["PutResponse"], unary=larger))
    wire.connection.receive(frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(2**30)))
    began = time.process_time()
    wire.call(1, "/larger")
    await run_ready_tasks()
    assert len(wire.sent) > 20_000_000 and time.process_time() - began < 0.5


@running
async def test_event_loop_runs_while_large_response_is_converted() -> None:
    begun, went_on = threading.Event(), threading.Event()

    class Rows(list[Message]):
        def __iter__(self) -> Iterator[Message]:
            begun.set()
            assert went_on.wait(HANG_TIMEOUT_S), "the loop stands still"
            return super().__iter__()

    async def all_keys(request: Message) -> Message:
        return {"kvs": Rows({"key": b"%d" % number, "value": b"v"} for number in range(LARGE_KEYS))}

    wire = Wire(window=2**31 - 1, all=Method(PUT, SCHEMAS["RangeResponse"], unary=all_keys))
    wire.call(1, "/all")
    await until(begun.is_set)
    assert not wire.sent
    went_on.set()
    await until(lambda: wire.sent)


@running
async def test_a_large_range_in_a_transaction_is_converted_in_a_thread() -> None:
    def thread(*_: object) -> bytes:
        return threading.current_thread().name.encode()

    for keys, in_another in ((1, False), (LARGE_KEYS, True)):
        response = {"responses": [{"response_put": {}}, {"response_range": {"kvs": [{}] * keys}}]}
        assert (await convert_response(thread, Schema(""), response) != thread()) == in_another


@running
async def test_a_small_answer_overtakes_a_large_one() -> None:
    wire = Wire(window=100_000, put=UNARY, large=Method(PUT, SCHEMAS["PutResponse"], unary=large))
    for stream, path in ((1, "/large"), (3, "/large"), (5, "/put")):
        wire.call(stream, path, encode(PUT, {"key": b"a"}))
        await run_ready_tasks()
    wire.take()  # after the first response, the connection window fits only a part of the second
    wire.connection.receive(frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(100_000)))
    streams = [stream for kind, stream, _ in wire.take() if kind == frames.DATA]
    assert streams[0] == 5 and set(streams[1:]) == {3}


@running
async def test_window_is_not_replenished_until_requests_are_consumed() -> None:
    taken = asyncio.Event()

    async def wait(requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
        await taken.wait()
        async for _ in requests:
            yield {}

    wire = Wire(wait=Method(PUT, EVENTS, streaming=wait))
    wire.connection.receive(wire.headers(1, "/wait"))
    message = encode(PUT, {"value": bytes(16_000)})
    data = frame(frames.DATA, 0, 1, b"\0" + len(message).to_bytes(4, "big") + message)
    for _ in range(http2_streams.WINDOW_BYTES // len(data)):
        wire.connection.receive(data)
    assert (frames.WINDOW_UPDATE, 1) not in [found[:2] for found in wire.take()]
    taken.set()
    await run_ready_tasks()
    assert (frames.WINDOW_UPDATE, 1) in [found[:2] for found in wire.take()]


@running
async def test_half_sent_messages_take_bounded_memory_and_hinder_nobody() -> None:
    """Two clients each start 20 messages of 1 MB and finish none. The buffers hold 4."""
    methods: dict[str, Any] = {"put": UNARY, "echo": Method(PUT, EVENTS, streaming=echo)}
    shared = RequestBuffers(4_000_000)
    wires = [Wire(shared=shared, **methods) for _ in range(2)]
    pieces = [b"\0" + (1_000_000).to_bytes(4, "big"), *[bytes(16_000)] * 62]
    tracemalloc.start()
    for stream in range(1, 41, 2):
        for wire, path in zip(wires, ("/put", "/echo"), strict=True):
            wire.connection.receive(wire.headers(stream, path))
            for piece in pieces:
                wire.connection.receive(frame(frames.DATA, 0, stream, piece))
        await run_ready_tasks()
    kept, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert kept < 6_000_000
    for wire in wires:
        refused = [(number, found) for kind, number, found in wire.take() if kind == frames.HEADERS]
        assert [number for number, _ in refused] == [*range(1, 37, 2)]
        assert {found["grpc-message"] for _, found in refused} == {"etcdserver: too many requests"}
        wire.call(41, "/put", encode(PUT, {"key": b"a"}))
        await run_ready_tasks()
        assert wire.take()[-1] == (frames.HEADERS, 41, {"grpc-status": "0"})
        wire.connection.lost()
    assert not shared.bytes


@running
async def test_an_error_in_the_middle_of_a_stream_comes_as_trailers() -> None:
    wire = Wire(echo=Method(PUT, EVENTS, streaming=echo))
    wire.connection.receive(wire.headers(1, "/echo") + frame(frames.DATA, 0, 1, bytes(5)))
    await run_ready_tasks()
    assert wire.take()[0][2][":status"] == "200"
    wire.connection.receive(frame(frames.DATA, 0, 1, b"\1\0\0\0\0"))  # compressed
    assert [*wire.take()[0][2]] == ["grpc-status", "grpc-message"]


@running
async def test_a_stream_goes_both_ways() -> None:
    wire = Wire(echo=Method(PUT, EVENTS, streaming=echo))
    wire.connection.receive(wire.headers(1, "/echo"))
    for number in (7, 8):
        message = encode(PUT, {"lease": number})
        data = b"\0" + len(message).to_bytes(4, "big") + message
        for byte in data:  # a message may be split at any byte
            wire.connection.receive(frame(frames.DATA, 0, 1, bytes([byte])))
        await run_ready_tasks()
        assert wire.take()[-1] == (frames.DATA, 1, b"\0\0\0\0\2\x10" + bytes([number]))
    wire.connection.receive(frame(frames.DATA, frames.END_STREAM, 1))
    await run_ready_tasks()
    assert wire.take() == [(frames.HEADERS, 1, {"grpc-status": "0"})]


@running
async def test_streams_wait_for_the_socket_however_large_the_window_is() -> None:
    async def endless(requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
        for _ in range(200):
            yield {"events": [{"kv": {"value": bytes(100_000)}}]}

    wire = Wire(window=2**31 - 1, endless=Method(PUT, EVENTS, streaming=endless))
    wire.socket_bytes = 64 * 1024
    wire.connection.receive(frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(2**30)))
    wire.connection.receive(b"".join(wire.headers(stream, "/endless") for stream in range(1, 21, 2)))
    for _ in range(3):
        await run_ready_tasks()
        assert wire.socket_bytes < len(wire.sent) < 2 * http2_streams.FLUSH_BYTES
        wire.take()
        wire.connection.paused(False)


@pytest.mark.parametrize("window", [65_535, 2**31 - 1])
def test_calls_wait_while_their_client_does_not_read_large_answers(window: int) -> None:
    calls = []

    async def get(request: Message) -> Message:
        calls.append(request)
        await asyncio.sleep(0)
        return {"kvs": [{"value": bytes(1 << 20)}]}

    async def test() -> None:
        wire = Wire(window=window, get=Method(PUT, SCHEMAS["RangeResponse"], unary=get))
        wire.socket_bytes = 64 * 1024
        wire.connection.receive(frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(2**30)))
        for stream in range(1, 81, 2):
            wire.call(stream, "/get")
        for _ in range(10):
            await run_ready_tasks()
        assert 0 < len(calls) <= answers_module.BYTES_MAX >> 20
        wire.connection.receive(frame(frames.RST_STREAM, 0, 79, bytes(4)))
        wire.socket_bytes = 2**31
        wire.connection.paused(False)
        settings = frames.SETTING.pack(frames.SETTING_WINDOW, 2**31 - 1)
        wire.connection.receive(frame(frames.SETTINGS, 0, 0, settings))
        for _ in range(10):
            await run_ready_tasks()
        assert [payload for _, _, payload in wire.take()].count({"grpc-status": "0"}) == 39
        assert wire.connection._streams.response_memory["RangeResponse"].bytes == 0

    asyncio.run(test())


@running
async def test_disconnect_or_reset_cancels_calls() -> None:
    ended = asyncio.Event()

    async def wait(requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
        try:
            await asyncio.Event().wait()
            yield {}
        finally:
            ended.set()

    for reset in (True, False):
        ended.clear()
        wire = Wire(wait=Method(PUT, EVENTS, streaming=wait))
        wire.connection.receive(wire.headers(1, "/wait"))
        await run_ready_tasks()
        if reset:
            wire.connection.receive(frame(frames.RST_STREAM, 0, 1, bytes(4)))
        else:
            wire.connection.lost()
        await run_ready_tasks()
        assert ended.is_set()


@running
async def test_a_call_that_outlives_its_stream_takes_no_send_window() -> None:
    async def deaf(request: Message) -> Message:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return {"prev_kv": {"value": bytes(10_000)}}

    wire = Wire(deaf=Method(PUT, SCHEMAS["PutResponse"], unary=deaf), large=Method(PUT, SCHEMAS["PutResponse"], large))
    for stream in range(1, 20, 2):
        wire.call(stream, "/deaf")
        await run_ready_tasks()
        wire.connection.receive(frame(frames.RST_STREAM, 0, stream, bytes(4)))
        await run_ready_tasks()
    assert wire.take() == []
    wire.call(21, "/large")
    await run_ready_tasks()
    assert wire.take()[-1] == (frames.HEADERS, 21, {"grpc-status": "0"})
