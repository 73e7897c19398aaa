"""Tests for gRPC's message framing, gzip compression and deadlines."""

from __future__ import annotations

import asyncio
import gzip

import pytest
from support.http2_wire import (
    ECHO,
    EVENTS,
    PUT,
    UNARY,
    Waiter,
    Wire,
    echo,
    grpc_fields,
    prefixed,
    run_ready_tasks,
)
from support.virtual_time import now, running, until, virtually

from food.gateway.api import Method
from food.gateway.proto.deadlines import parse_timeout
from food.gateway.proto.messages import SCHEMAS, decode, encode
from food.gateway.transport import grpc_calls
from food.gateway.transport.frames import CANCEL, DATA, HEADERS, NUMBER, RST_STREAM, frame
from food.gateway.transport.http2_streams import MESSAGE_BYTES_MAX

KEY, GZIP = b"\n\1a", ("grpc-encoding", "gzip")


def zipped(value_bytes):
    return prefixed(gzip.compress(encode(PUT, {"key": b"a", "value": bytes(value_bytes)}), 1), 1)


@pytest.mark.parametrize(
    ("more", "body", "status", "words"),
    [
        ([], b"", "12", "one message"),
        ([], prefixed(KEY) * 2, "12", "one message"),
        ([], prefixed(KEY)[:-1], "13", "middle"),
        ([], b"\0\0", "13", "middle"),
        ([], prefixed(KEY) + b"\0", "13", "middle"),
        ([], prefixed(b"\n\5a"), "13", "decoded"),
        ([], b"\0" + NUMBER.pack(MESSAGE_BYTES_MAX + 1), "8", str(MESSAGE_BYTES_MAX)),
        ([], prefixed(KEY, 1), "13", "grpc-encoding"),
        ([("grpc-encoding", "identity")], prefixed(KEY, 1), "13", "grpc-encoding"),
        ([GZIP], prefixed(KEY, 2), "13", "0 or 1"),
        ([GZIP], prefixed(KEY, 1), "13", "gzip"),
        ([GZIP], prefixed(gzip.compress(KEY)[:-1], 1), "13", "truncated"),
        ([GZIP], prefixed(gzip.compress(KEY) + b"a", 1), "13", "truncated"),
        ([GZIP], zipped(MESSAGE_BYTES_MAX), "8", str(MESSAGE_BYTES_MAX)),
        ([("grpc-encoding", "snappy")], prefixed(KEY), "12", "gzip"),
        ([("grpc-timeout", "5")], prefixed(KEY), "13", "grpc-timeout"),
        ([("grpc-timeout", "0n")], prefixed(KEY), "4", "deadline exceeded"),
    ],
    ids=lambda given: given if type(given) is str else "",
)
@running
async def test_a_broken_call_is_refused_and_not_executed(more, body, status, words):
    waiter = Waiter()
    wire = Wire(put=waiter.method)
    wire.send(1, [*grpc_fields("/put"), *more], body)
    found = await wire.answer()
    assert (found["grpc-status"], waiter.begun) == (status, 0) and words in found["grpc-message"]
    assert found.get("grpc-accept-encoding") == ("gzip" if ("grpc-encoding", "snappy") in more else None)


@pytest.mark.parametrize(("body", "status"), [(prefixed(KEY)[:-1], "13"), (prefixed(b"\n\5a"), "13"), (b"", "0")])
@running
async def test_a_stream_does_not_succeed_with_a_broken_request(body, status):
    wire = Wire(echo=ECHO)
    wire.send(1, grpc_fields("/echo"), body)
    assert (await wire.answer())["grpc-status"] == status


@pytest.mark.parametrize(("count", "status"), [(0, "12"), (1, "0"), (2, "12")])
@running
async def test_a_stream_of_responses_needs_its_one_request(count, status):
    wire = Wire(observe=Method(PUT, EVENTS, streaming=echo, server_streaming=True))
    wire.send(1, grpc_fields("/observe"), prefixed(KEY) * count)
    assert (await wire.answer())["grpc-status"] == status


@pytest.mark.parametrize("size", [1, 1_000_000])
@running
async def test_gzip_is_inflated(size):
    wire = Wire(put=UNARY, echo=ECHO)
    wire.send(1, [*grpc_fields("/put"), GZIP], zipped(size))
    assert decode(SCHEMAS["PutResponse"], (await wire.answer())["body"], 5)["header"]["revision"] == size
    wire.send(3, [*grpc_fields("/echo"), GZIP], zipped(size) + prefixed(KEY))  # compression is flagged per message
    found = await wire.answer()
    assert (found["grpc-status"], found["body"]) == ("0", prefixed(b"") * 2)


@running
async def test_concurrent_large_decompressed_messages_are_limited():
    waiter, body = Waiter(), zipped(100_000)
    wire = Wire(wait=waiter.method, put=UNARY)
    for stream in range(1, 61, 2):
        wire.send(stream, [*grpc_fields("/wait"), GZIP], body)
    await until(lambda: waiter.begun >= grpc_calls.LARGE_CALLS_MAX)
    wire.send(61, [*grpc_fields("/put"), GZIP], zipped(1))
    assert (await wire.answer())["grpc-status"] == "0"
    await asyncio.sleep(0.02)
    assert waiter.begun == grpc_calls.LARGE_CALLS_MAX


@running
async def test_a_long_error_fits_into_one_frame():
    wire = Wire()
    wire.call(1, "/" + "%e2%82%ac" * 2_000)
    assert len(wire.sent) < 16_384 and (await wire.answer())["grpc-status"] == "12"


@virtually
async def test_each_call_ends_at_its_own_deadline(monkeypatch):
    monkeypatch.setattr(grpc_calls, "monotonic", now)
    waiter = Waiter()
    wire = Wire(wait=waiter.method, watch=waiter.stream)
    ended = {}
    wire.call(1, "/wait", KEY, ("grpc-timeout", "99999999H"))
    wire.call(3, "/watch", KEY, ("grpc-timeout", "300m"))
    wire.call(5, "/wait", KEY, ("grpc-timeout", "20000u"))
    wire.call(7, "/wait", KEY)
    async with asyncio.timeout(20):
        while len(ended) < 2:
            await asyncio.sleep(0.005)
            for kind, stream, found in wire.take():
                if kind == HEADERS and "grpc-status" in found:
                    ended[stream] = found["grpc-status"], round(now(), 1)
    await run_ready_tasks()
    assert ended == {3: ("4", 0.3), 5: ("4", 0.0)} and waiter.cancelled == 2


@running
async def test_a_deadline_ends_a_call_whose_request_or_answer_is_stuck():
    wire = Wire(window=3, put=UNARY)
    wire.connection.receive(wire.headers(1, "/put", ("grpc-timeout", "1m")) + frame(DATA, 0, 1, b"\0"))
    assert (await wire.answer())["grpc-status"] == "4"
    wire.call(3, "/put", KEY, ("grpc-timeout", "1H"))
    await run_ready_tasks()
    wire.take()
    wire.connection._streams.open[3].deadline = 1
    wire.connection._grpc._end_expired_calls()
    await run_ready_tasks()
    assert wire.take() == [(RST_STREAM, 3, NUMBER.pack(CANCEL))]


@running
async def test_calls_with_deadlines_share_one_timer(monkeypatch):
    loop, timers = asyncio.get_running_loop(), []
    later = loop.call_later
    monkeypatch.setattr(loop, "call_later", lambda *args: timers.append(later(*args)) or timers[-1])
    wire = Wire(put=UNARY)
    for number in range(200):  # the client's table overflows, and it sends all headers again
        wire.call(2 * number + 1, "/put", KEY, ("grpc-timeout", f"{59_000_000 + number}u"))
        assert (await wire.answer())["grpc-status"] == "0"
    wire.connection.lost()
    assert [timer.cancelled() for timer in timers] == [True]


def test_the_units_of_a_timeout():
    found = [parse_timeout(b"2" + bytes([unit])) for unit in b"HMSmun"]
    assert found == pytest.approx([7200, 120, 2, 2e-3, 2e-6, 2e-9])
    assert {parse_timeout(bad) for bad in (b"", b"S", b"1", b"1s", b"-1S", b"1.5S", b" 1S", b"1" * 5_000 + b"S")} == {
        None
    }
