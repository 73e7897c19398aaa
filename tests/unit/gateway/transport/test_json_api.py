"""Tests that the JSON API and HTTP endpoints behave alike over HTTP/1 and HTTP/2, and that HTTP/1 follows RFC 9112."""

from __future__ import annotations

import http.client
import io
import json
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest
from support.http2_wire import (
    ECHO,
    PUT,
    UNARY,
    Socket,
    Waiter,
    Wire,
    api_of,
    grpc_fields,
    prefixed,
    run_ready_tasks,
)
from support.long import SEED
from support.virtual_time import running, settled, until, virtually
from unit.gateway.state_daemons import StateDaemons

from food.client.status import parse
from food.gateway.api import Api, Method, Services
from food.gateway.backend.identity import Identity
from food.gateway.memory import response_memory as answers_module
from food.gateway.proto.headers import HEADER_BYTES_MAX
from food.gateway.proto.messages import SCHEMAS
from food.gateway.proto.responses import BODY_BYTES_MAX
from food.gateway.transport import http1_requests
from food.gateway.transport.frames import DATA, END_STREAM, HEADERS, RST_STREAM, WINDOW_UPDATE, frame
from food.gateway.transport.http1 import Http1
from food.gateway.transport.json_messages import SCAN_BYTES_MAX
from food.gateway.transport.peer import Peer

KEY = b'{"key":"YQ=="}'
CHECK, WATCH = "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"


def connected(api):
    socket = Socket()
    socket.connection = Http1(socket, api, Peer(loopback=True, hosts=["localhost"]))
    return socket


async def by_http1(api, verb, path, body=b"", **headers):
    """Send an HTTP/1.1 request, and return the status, body and headers as Python's client parses them."""
    socket, fields = connected(api), {"host": "localhost", "connection": "close", "content-length": len(body)}
    lines = "".join(f"{name}: {value}\r\n" for name, value in (fields | headers).items())
    socket.connection.receive(f"{verb} {path} HTTP/1.1\r\n{lines}\r\n".encode() + body)
    await until(lambda: socket.closed)
    file = io.BytesIO(socket.sent)
    file.close = lambda: None
    response = http.client.HTTPResponse(SimpleNamespace(makefile=lambda _: file), method=verb)
    response.begin()
    found = response.status, response.read(), {name.lower(): value for name, value in response.getheaders()}
    assert not file.read()
    return found


async def by_http2(api, verb, path, body=b"", host="localhost", **headers):
    wire = Wire(api=api)
    wire.send(
        1, [(":method", verb), (":scheme", "http"), (":path", path), (":authority", host), *headers.items()], body
    )
    await until(lambda: not wire.connection._streams.open)
    found = await wire.answer(":status")
    return int(found[":status"]), found["body"], found


either = pytest.mark.parametrize("ask", [by_http1, by_http2])


async def whole_api():
    state = StateDaemons()
    identity = Identity(state.as_daemons())
    await identity.wait_for_cluster()
    return Api(Services(state.as_daemons(), identity), lambda node, address: address), state


async def report(api, state, status):
    async def answer():
        return status

    state.status = answer
    await api.identity.refresh()


@either
@running
async def test_only_successful_requests_are_executed(ask):
    api, _ = await whole_api()
    for verb, path, headers, status in (
        ("GET", "/v3/kv/put", {}, 405),
        ("PUT", "/v3/kv/put", {}, 405),
        ("POST", "/kv/put", {}, 404),
        ("POST", "/health", {}, 405),
        ("POST", "/etcdserverpb.KV/Put", {"content-type": "application/grpc-web"}, 415),
        ("GET", "/etcdserverpb.KV/Put", {"content-type": "application/grpc"}, 405),
        ("POST", "/v3/kv/put", {"origin": "https://page.example"}, 403),
        ("POST", "/v3/kv/put", {"host": "page.example"}, 403),
        ("POST", "/v3/kv/put", {"grpc-timeout": "soon"}, 400),
    ):
        found, _, fields = await ask(api, verb, path, KEY, **headers)
        assert (found, "allow" in fields) == (status, status == 405), (verb, path, headers)
    assert b"kvs" not in (await ask(api, "POST", "/v3/kv/range", KEY))[1]
    status, _, fields = await ask(api, "POST", "/v3/kv/%70ut?pretty", KEY, **{"grpc-timeout": "1M"})
    assert (status, fields["content-type"], fields["date"][-4:]) == (200, "application/json", " GMT")
    assert b"kvs" in (await ask(api, "POST", "/v3/kv/range", KEY))[1]


@either
@running
async def test_a_stream_has_a_line_for_each_response(ask):
    status, body, _ = await ask(api_of({"echo": ECHO}), "POST", "/v3/echo", b'{"lease":1}{"lease":2}')
    assert (status, body) == (200, b'{"result":{"watch_id":"1"}}\n{"result":{"watch_id":"2"}}\n')


@either
@running
async def test_an_empty_body_is_one_empty_message(ask):
    assert (await ask(api_of({"echo": ECHO}), "POST", "/v3/echo"))[:2] == (200, b'{"result":{}}\n')


@either
@running
async def test_a_stream_without_a_response_succeeds(ask):
    async def silent(requests):
        async for request in requests:
            if request["lease"]:
                yield {}

    api = api_of({"silent": replace(ECHO, streaming=silent)})
    assert (await ask(api, "POST", "/v3/silent", b"{}"))[:2] == (200, b"")


@either
@running
async def test_a_message_of_a_stream_may_be_longer_than_one_scan(ask):
    body = b'{"lease":1'.ljust(3 * SCAN_BYTES_MAX) + b"}"
    assert (await ask(api_of({"echo": ECHO}), "POST", "/v3/echo", body))[:2] == (200, b'{"result":{"watch_id":"1"}}\n')


def opened(api, path="/v3/echo", *more):
    """Return an HTTP/2 connection whose stream 1 is a JSON request with a body of unknown length."""
    wire, fields = Wire(api=api), [(":method", "POST"), (":scheme", "http"), (":authority", "localhost")]
    wire.connection.receive(wire.block(1, [*fields, (":path", path), *more]))
    return wire


@running
async def test_http2_refuses_too_large_a_body_by_its_announced_length():
    wire = opened(api_of({"echo": ECHO}), "/v3/echo", ("content-length", str(BODY_BYTES_MAX + 1)))
    assert (await wire.answer(":status"))[":status"] == "413"


async def lines_after(wire, data, flags=0):
    wire.connection.receive(frame(DATA, flags, 1, data))
    await run_ready_tasks()
    return [json.loads(payload) for kind, _, payload in wire.take() if kind == DATA and payload]


@running
async def test_http2_answers_each_message_as_soon_as_it_is_complete_however_it_is_split():
    r, api = Random(SEED), api_of({"echo": ECHO})
    wire = opened(api)
    for number in range(1, 200):
        unknown = [{"".join(r.choices('{}[]"\\é ', k=r.randrange(6))): {}} for _ in range(r.randrange(3))]
        message = json.dumps({"x": unknown, "lease": number}, ensure_ascii=False).encode()
        rest, end = r.choice([b"", b" \r\n"]) + message[:-1], b"}" + r.choice([b"", b"\n"])
        while rest:
            size = r.choice([1, 2, 20])
            assert await lines_after(wire, rest[:size]) == []
            rest = rest[size:]
        assert await lines_after(wire, end) == [{"result": {"watch_id": str(number)}}]
        assert api.request_buffers.bytes == 0
    assert await lines_after(wire, b"", END_STREAM) == [] and not wire.connection._streams.open


@running
async def test_an_open_request_that_ends_without_a_message_has_an_empty_one():
    wire = opened(api_of({"echo": ECHO}))
    assert await lines_after(wire, b" ") == []
    assert await lines_after(wire, b"", END_STREAM) == [{"result": {}}]


@pytest.mark.parametrize(("bad", "flags"), [(b"hello", 0), (b'{"lease":}', 0), (b"}", 0), (b'{"a":"\\', END_STREAM)])
@running
async def test_an_invalid_message_ends_an_open_request_with_an_error(bad, flags):
    first, later = (opened(api_of({"echo": ECHO})) for _ in range(2))
    assert [line["code"] for line in await lines_after(first, bad, flags)] == [3]
    assert await lines_after(later, b"{}")
    assert [line["error"]["grpc_code"] for line in await lines_after(later, bad, flags)] == [3]
    assert not first.connection._streams.open and not later.connection._streams.open


@running
async def test_an_open_request_buffers_a_limited_amount():
    api = api_of({"echo": ECHO})
    wire = opened(api)
    assert await lines_after(wire, b'{}{"key":"')
    for _ in range(BODY_BYTES_MAX // 16_000 + 1):
        wire.connection.receive(frame(DATA, 0, 1, b"a" * 16_000))
    await settled()
    assert wire.take()[-1][:2] == (RST_STREAM, 1) and api.request_buffers.bytes == 0


@running
async def test_an_open_request_renews_leases():
    api, state = await whole_api()
    await state.write("grant", 7, 60_000)
    renewals = opened(api, "/v3/lease/keepalive")
    for _ in range(3):
        renewals.connection.receive(frame(DATA, 0, 1, b'{"ID":7}'))
        await settled()
        assert int(json.loads(renewals.take()[-1][2])["result"]["TTL"]) > 0
    renewals.connection.lost()


@either
@virtually
async def test_a_deadline_ends_a_call_and_a_stream(ask):
    waiter = Waiter()
    api, soon = api_of({"lock": waiter.method, "watch": waiter.stream}), {"grpc-timeout": "10m"}
    status, body, _ = await ask(api, "POST", "/v3/lock", **soon)
    assert (status, json.loads(body)["code"]) == (504, 4)
    status, body, _ = await ask(api, "POST", "/v3/watch", **soon)
    assert (status, json.loads(body.splitlines()[1])["error"]["http_code"], waiter.cancelled) == (200, 504, 2)


@either
@running
async def test_the_largest_body_is_taken(ask):
    api, body = api_of({"put": UNARY}), KEY.ljust(BODY_BYTES_MAX)
    assert [(await ask(api, "POST", "/v3/put", body + more))[0] for more in (b"", b" ")] == [200, 413]


@running
async def test_json_waits_while_its_client_does_not_read_large_answers():
    calls = []

    async def get(request):
        calls.append(request)
        return {"kvs": [{"value": bytes(1 << 20)}]}

    wire = Wire(get=Method(PUT, SCHEMAS["RangeResponse"], unary=get))
    for stream in range(1, 81, 2):
        wire.send(stream, grpc_fields("/v3/get")[:3], b"")
    for _ in range(10):
        await run_ready_tasks()
    assert 0 < len(calls) <= answers_module.BYTES_MAX >> 20


@running
async def test_open_json_streams_keep_no_reservation_for_large_answers():
    waiter, count = Waiter(), 2 * answers_module.READS_MAX

    async def observe(requests):
        yield {}
        await waiter.method.unary({})

    wire = Wire(observe=Method(PUT, SCHEMAS["LeaderResponse"], streaming=observe, server_streaming=True))
    for number in range(count):
        wire.send(2 * number + 1, grpc_fields("/v3/observe")[:3], b"{}")
    await until(lambda: waiter.begun == count)


@running
async def test_a_refused_body_is_not_executed_while_the_refusal_waits():
    waiter = Waiter()
    wire = Wire(window=0, put=waiter.method)
    wire.send(1, grpc_fields("/v3/put")[:3], bytes(BODY_BYTES_MAX + 20_000))
    await run_ready_tasks()
    assert [found[":status"] for kind, _, found in wire.take() if kind == HEADERS] == ["413"] and not waiter.begun
    wire.connection.receive(frame(WINDOW_UPDATE, 0, 1, b"\0\0\1\0"))
    [(kind, stream, text)] = wire.take()
    assert (kind, stream) == (DATA, 1) and b"%d" % BODY_BYTES_MAX in text


@pytest.mark.parametrize("window", [0, 65_535])
@running
async def test_streams_of_rejected_client_are_not_retained(window):
    wire = Wire(window=window, put=UNARY)
    wire.connection.peer.rejection_reason = "not in the group"
    wire.connection.receive(wire.block(1, grpc_fields("/v3/put")[:3]) + frame(DATA, 0, 1, KEY))
    assert wire.take()[0][2][":status"] == "403" and not wire.connection._streams.open


@running
async def test_http2_sends_100_continue():
    wire = Wire(put=UNARY)
    wire.connection.receive(wire.block(1, [*grpc_fields("/v3/put")[:3], ("expect", "100-continue")]))
    assert wire.take() == [(HEADERS, 1, {":status": "100"})]
    wire.connection.receive(frame(DATA, END_STREAM, 1, KEY))
    assert (await wire.answer(":status"))[":status"] == "200"


# --- Health ---

PAGES = (
    *("/health", "/health?exclude=NOSPACE", "/health?exclude=NOSPACE&serializable=true"),
    *("/readyz", "/readyz/linearizable_read", "/readyz?exclude=linearizable_read", "/livez"),
)


@either
@running
async def test_health_endpoints_follow_daemon_status(ask):
    api, state = await whole_api()
    good = api.identity.status
    for status, passing in (
        (good, "+++++++ +"),
        (replace(good, no_space="the disk is full"), "-++++++ +"),
        (replace(good, members=()), "--+--++ +"),  # it reaches no primary
        (replace(good, importing=True), "--+--++ +"),
        (parse(None), "------- -"),  # it does not answer
    ):
        await report(api, state, status)
        found = [(await ask(api, "GET", page))[0] for page in PAGES] + [0, (await ask(api, "OPTIONS", "/"))[0]]
        assert "".join({200: "+", 503: "-", 0: " "}[one] for one in found) == passing
    assert "daemon" in json.loads((await ask(api, "GET", "/health"))[1])["reason"]
    await report(api, state, good)
    checks = b"[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\nok\n"
    assert (await ask(api, "GET", "/readyz?verbose"))[1] == checks
    status, body, fields = await ask(api, "HEAD", "/livez")
    assert (status, body, fields["content-length"]) == (200, b"", "3")


@running
async def test_grpcs_health_service_follows_the_daemon():
    api, state = await whole_api()
    wire, good = Wire(api=api), api.identity.status
    wire.call(1, CHECK, b"\n\1a")
    assert (await wire.answer())["grpc-status"] == "5"
    wire.call(3, WATCH, b"\n\1a")
    assert (await wire.answer(":status"))["body"] == prefixed(b"\x08\3")
    wire.call(5, WATCH)
    assert (await wire.answer(":status"))["body"] == prefixed(b"\x08\1")
    for number, (status, told) in enumerate([(good, b""), (parse(None), b"\x08\2"), (good, b"\x08\1")]):
        await report(api, state, status)
        await run_ready_tasks()
        assert wire.take() == ([(DATA, 5, prefixed(told))] if told else [])
        wire.call(7 + 2 * number, CHECK)
        assert (await wire.answer())["body"] == prefixed(told or b"\x08\1")


# --- HTTP/1 ---

POST, COUNTED = b"POST /v3/put HTTP/1.1\r\n", b"Content-Length: 14\r\n\r\n" + KEY
CHUNKED, CHUNKS = b"Transfer-Encoding: chunked\r\n\r\n", b"e\r\n" + KEY + b"\r\n0\r\n\r\n"
KEPT = {
    "empty lines in front": b"\r\n\n" + POST + COUNTED,
    "bare line feeds": (POST + COUNTED).replace(b"\r", b""),
    "a whole URL": b"POST http://localhost:2379/v3/put?a HTTP/1.1\r\nHost: elsewhere\r\n" + COUNTED,
    "the same length twice": POST + b"Content-Length: 14\r\n" + COUNTED,
    "a folded line": POST + b"A: b\r\n c\r\n" + COUNTED,
    "a newer HTTP/1": POST.replace(b"1.1", b"1.2") + COUNTED,
    "extensions and trailers": POST + CHUNKED + b"0e ;a=b\r\n" + KEY + b"\r\n00\r\nA: b\r\n\r\n",
    "many chunks": POST + CHUNKED + b"1\r\n \r\n" * 2_100 + CHUNKS,
}
CLOSED = {
    "close among the options": (POST + b"Connection: TE, Close\r\n" + COUNTED, 200),
    "close in another line": (POST + b"Connection: close\r\nConnection: TE\r\n" + COUNTED, 200),
    "HTTP/1.0, which expects nothing": (POST.replace(b"1.1", b"1.0") + b"Expect: 100-continue\r\n" + COUNTED, 200),
    "a length and chunks": (POST + b"Content-Length: 1\r\n" + CHUNKED + CHUNKS, 200),
    "two lengths": (POST + b"Content-Length: 1\r\n" + COUNTED, 400),
    "a length with a sign": (POST + COUNTED.replace(b"14", b"+14"), 400),
    "a space before the colon": (POST + COUNTED.replace(b"h:", b"h :"), 400),
    "a space before the first header": (POST + b" " + COUNTED, 400),
    "no colon": (POST + b"A\r\n" + COUNTED, 400),
    "a bare CR": (POST + b"A: b\rc: d\r\n" + COUNTED, 400),
    "NUL": (POST + b"A: \0\r\n" + COUNTED, 400),
    "two hosts": (POST + b"Host: localhost\r\nHost: localhost\r\n" + COUNTED, 400),
    "another's URL": (b"POST http://page.example/v3/put HTTP/1.1\r\nHost: localhost\r\n" + COUNTED, 403),
    "no version": (POST.replace(b"1.1", b"1.x") + COUNTED, 400),
    "another version": (POST.replace(b"1.1", b"3.0") + COUNTED, 505),
    "another expectation": (POST + b"Expect: more\r\n" + COUNTED, 417),
    "another coding": (POST + CHUNKED.replace(b"chunked", b"gzip, chunked") + CHUNKS, 501),
    "chunks in HTTP/1.0": (POST.replace(b"1.1", b"1.0") + CHUNKED + CHUNKS, 400),
    "a chunk's line without CR": (POST + CHUNKED + CHUNKS.replace(b"e\r", b"e"), 400),
    "a space before a chunk's size": (POST + CHUNKED + b" " + CHUNKS, 400),
    "broken trailers": (POST + CHUNKED + CHUNKS[:-2] + POST + b"\r\n", 400),
}


async def statuses(data, piece):
    socket = connected(api_of({"put": UNARY}))
    for at in range(0, len(data), piece):
        socket.connection.receive(data[at : at + piece])
    await run_ready_tasks()
    return [int(answer[:3]) for answer in socket.sent.split(b"HTTP/1.1 ")[1:]], socket.closed


@pytest.mark.parametrize("name", KEPT)
@running
async def test_http1_accepts_every_valid_form_however_it_is_split(name):
    for piece in (1, 100_000):
        assert await statuses(KEPT[name] * 2, piece) == ([200, 200], False)


@pytest.mark.parametrize("name", CLOSED)
@running
async def test_http1_reads_nothing_after_a_doubtful_or_last_request(name):
    data, status = CLOSED[name]
    for piece in (1, 100_000):
        assert await statuses(data + POST + COUNTED, piece) == ([status], True)


@running
async def test_the_chunks_of_a_body_are_limited(monkeypatch):
    monkeypatch.setattr(http1_requests, "CHUNKS_MAX", 2_100)
    assert await statuses(KEPT["many chunks"], 100_000) == ([413], True)


@running
async def test_http_1_0_gets_a_stream_without_chunks():
    socket = connected(api_of({"echo": ECHO}))
    socket.connection.receive(b'POST /v3/echo HTTP/1.0\r\nContent-Length: 11\r\n\r\n{"lease":1}')
    await run_ready_tasks()
    assert socket.closed and socket.sent.endswith(b'Connection: close\r\n\r\n{"result":{"watch_id":"1"}}\n')
    assert b"chunked" not in socket.sent


@running
async def test_the_trailers_of_a_body_are_limited():
    data = POST + CHUNKED + CHUNKS[:-2] + b"A: " + b"b" * HEADER_BYTES_MAX
    assert await statuses(data, 100_000) == ([431], True)


@running
async def test_http1_stops_reading_while_requests_pile_up_behind_a_call():
    socket, pauses = connected(api_of({"put": Waiter().method})), []
    socket.pause_reading = lambda: pauses.append(True)
    socket.connection.receive(POST + COUNTED)
    await run_ready_tasks()
    socket.connection.receive(POST + COUNTED)
    assert not pauses
    socket.connection.receive(bytes(HEADER_BYTES_MAX))
    assert pauses
    socket.connection.lost()
