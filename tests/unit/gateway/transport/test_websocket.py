"""The JSON API over a WebSocket: the handshake, the messages, the limits and the ways in which a call ends."""

import asyncio
import functools
import json
import weakref
from random import Random

import pytest
from support.http2_wire import ECHO, EVENTS, PUT, UNARY, Socket, Waiter, api_of, run_ready_tasks
from support.long import SEED
from support.marks import plain_cases
from support.virtual_time import until
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Ping, Pong, TextMessage

from food.gateway.api import Method
from food.gateway.memory.request_buffers import RequestBuffers
from food.gateway.memory.streams import StreamMemory
from food.gateway.proto.errors import INVALID_ARGUMENT, RESOURCE_EXHAUSTED, UNAVAILABLE
from food.gateway.transport import http1, websocket
from food.gateway.transport.drain_stages import Stage
from food.gateway.transport.peer import Peer

# The example of RFC 6455, 1.3
KEY, ACCEPT = "dGhlIHNhbXBsZSBub25jZQ==", b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
HANDSHAKE = {
    "Host": "localhost",
    "Connection": "keep-alive, Upgrade",
    "Upgrade": "WebSocket",
    "Sec-WebSocket-Key": KEY,
    "Sec-WebSocket-Version": "13",
}


def in_loop(test):
    return functools.wraps(test)(lambda *args, **keywords: asyncio.run(test(*args, **keywords)))


class Client(Socket):
    """A connection on a fake transport, whose client has asked for a WebSocket to `method`."""

    def __init__(self, method=ECHO, headers=None, api=None, early=(), tls=False):
        super().__init__()
        self.api = api or api_of({"call": method})
        self.frames = Connection(ConnectionType.CLIENT)
        self.events = []
        self.connection = http1.Http1(self, self.api, Peer(loopback=True, tls=tls, hosts=["localhost"]))
        lines = "".join(f"{name}: {value}\r\n" for name, value in (HANDSHAKE | (headers or {})).items())
        request = f"GET /v3/call HTTP/1.1\r\n{lines}\r\n".encode()
        self.connection.receive(request + b"".join(map(self.frames.send, early)))
        self.header, _, self.sent = self.sent.partition(b"\r\n\r\n")
        self.status = int(self.header.split()[1])

    async def send(self, *events):
        events = [TextMessage(one) if type(one) is str else one for one in events]
        self.connection.receive(b"".join(map(self.frames.send, events)))
        await run_ready_tasks()

    def read(self):
        """Return all that the server has sent so far: each message as its JSON value, and each other frame."""
        if self.sent:
            self.frames.receive_data(bytes(self.sent))
            self.sent.clear()
            self.events += self.frames.events()
        found, text = [], ""
        for event in self.events:
            if type(event) is not TextMessage:
                found.append(event)
                continue
            text += event.data
            if event.message_finished:
                assert "\n" not in text
                found.append(json.loads(text))
                text = ""
        return found

    async def final_error(self):
        """Wait for the close frame, and return the gRPC code of the error before it."""
        await until(lambda: self.read() and type(self.read()[-1]) is CloseConnection)
        error = self.read()[-2]
        return error["code"] if "code" in error else error["error"]["code"]


def echoed(*numbers):
    return [{"result": {"watch_id": str(number)}} for number in numbers]


@plain_cases(2)
@pytest.mark.parametrize("seed", range(SEED, SEED + 30))
@in_loop
async def test_each_request_is_answered_however_it_is_framed_and_split(seed):
    rng, numbers = Random(seed), range(1, 30)
    client, data, pings = Client(early=[TextMessage('{"lease": 1}')]), b"", []
    assert client.status == 101 and b"Sec-WebSocket-Accept: " + ACCEPT in client.header
    for number in numbers[1:]:
        text = json.dumps({"lease": number, "é": "x" * rng.choice([0, 200, 70_000])}, ensure_ascii=False)
        kind, payload = rng.choice([(TextMessage, text), (BytesMessage, text.encode())])
        cut = rng.randrange(len(payload))
        pings.append(b"%d" % number)
        events = kind(payload[:cut], message_finished=False), Ping(pings[-1]), kind(payload[cut:])
        data += b"".join(map(client.frames.send, events))
    while data:
        size = rng.choice([1, 3, 1_000, 100_000])
        client.connection.receive(data[:size])
        data = data[size:]
        await asyncio.sleep(0)
    await until(lambda: len(client.read()) == len(numbers) + len(pings))
    assert [one for one in client.read() if type(one) is dict] == echoed(*numbers)
    assert [one.payload for one in client.read() if type(one) is Pong] == pings
    assert client.api.request_buffers.bytes == 0


@pytest.mark.parametrize("is_stream", [True, False])
@in_loop
async def test_a_large_response_is_one_message(is_stream):
    reason = "x" * 300_000

    async def unary(_):
        return {"cancel_reason": reason}

    async def stream(requests):
        async for request in requests:
            yield await unary(request)

    client = Client(Method(PUT, EVENTS, streaming=stream) if is_stream else Method(PUT, EVENTS, unary=unary))
    await client.send("{}")
    await until(client.read)
    assert client.read()[0] == ({"result": await unary(None)} if is_stream else await unary(None))


@in_loop
async def test_a_unary_call_takes_the_first_message_and_then_closes():
    client = Client(UNARY)
    await client.send('{"key": "YQ==", "value": "YWJj"}', "not read")
    assert client.read() == [{"header": {"revision": "3"}}, CloseConnection(1000, "")]
    assert not client.closed, "a client that still sends would lose the response"
    await client.send(CloseConnection(1000))
    assert client.closed


@pytest.mark.parametrize(
    ("headers", "token"),
    [
        ({}, ""),
        ({"Sec-WebSocket-Protocol": "Bearer, abc"}, "abc"),
        ({"Sec-WebSocket-Protocol": "Bearer,abc", "Authorization": "other"}, "abc"),
        ({"Cookie": "mytoken=no; token=abc==; a=b", "Sec-WebSocket-Protocol": "Bearer, other"}, "abc=="),
        ({"Authorization": "abc"}, "abc"),
    ],
)
@in_loop
async def test_the_token_is_taken_from_where_etcd_looks_for_it(headers, token):
    api, tokens = api_of({"call": ECHO}), []
    api.begin_call = lambda given, *_: tokens.append(given)
    client = Client(headers=headers, api=api)
    await run_ready_tasks()
    assert tokens == [token]
    assert client.header.endswith(b"Sec-WebSocket-Protocol: Bearer") == ("Sec-WebSocket-Protocol" in headers)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "https://page.example"}, 403),
        ({"Origin": "http://localhost"}, 403),
        ({"Host": "page.example"}, 403),
        ({"Sec-WebSocket-Version": "8"}, 400),
        ({"Sec-WebSocket-Key": ""}, 400),
    ],
)
@in_loop
async def test_a_refused_upgrade_executes_nothing(headers, status):
    waiter = Waiter()
    client = Client(waiter.method, headers, early=[TextMessage("{}")])
    await run_ready_tasks()
    assert client.status == status and client.closed and not waiter.begun


@pytest.mark.parametrize(
    ("host", "own", "foreign"),
    [
        ("n1:2379", ["https://n1:2379", "http://N1:2379", "wss://n1:2379/"], ["https://page.example:2379", "null", ""]),
        ("n1:2379", ["n1:2379"], ["https://n1", "https://n1:2224", "https://n1:2379.page.example"]),
        ("[::1]", ["https://[::1]", "https://[::1]:443"], ["http://[::1]", "https://[::2]"]),
        ("", [], ["", "https://"]),
    ],
)
@in_loop
async def test_with_tls_only_the_ports_own_origin_is_served(host, own, foreign):
    for origin in own + foreign:
        client = Client(headers={"Host": host, "Origin": origin}, tls=True)
        assert client.status == (101 if origin in own else 403), origin
        # A browser also sends a page's POST without asking the server first.
        plain = Socket()
        plain.connection = http1.Http1(plain, api_of({"call": UNARY}), Peer(tls=True))
        lines = f"Host: {host}\r\nOrigin: {origin}\r\nContent-Length: 14\r\n"
        plain.connection.receive(f'POST /v3/call HTTP/1.1\r\n{lines}\r\n{{"key":"YQ=="}}'.encode())
        await run_ready_tasks()
        assert plain.sent.startswith(b"HTTP/1.1 200" if origin in own else b"HTTP/1.1 403"), origin


@in_loop
async def test_without_wsproto_the_refusal_names_the_package(monkeypatch):
    monkeypatch.setattr(http1, "HAS_WEBSOCKETS", False)
    client = Client()
    assert client.status == 501 and b"python3-wsproto" in client.sent and client.closed


@pytest.mark.parametrize("ending", ["close frame", "invalid frame", "disconnection"])
@in_loop
async def test_a_client_that_leaves_ends_its_call_and_holds_no_memory(ending):
    waiter = Waiter()
    client = Client(waiter.stream)
    await client.send(TextMessage('{"lea', message_finished=False))
    assert client.api.stream_memory.open.bytes and client.api.request_buffers.bytes
    if ending == "close frame":
        await client.send(CloseConnection(1001))
    elif ending == "invalid frame":
        client.connection.receive(b"\x81\x02{}")  # a client must mask its frames
    else:
        client.connection.lost()
    await run_ready_tasks()
    codes = [one.code for one in client.read()[1:]]
    assert codes == {"close frame": [1001], "invalid frame": [1002], "disconnection": []}[ending]
    assert waiter.cancelled and client.closed == bool(codes)
    assert not client.api.stream_memory.open.bytes and not client.api.request_buffers.bytes


@pytest.mark.parametrize("ending", ["close frame", "eviction"])
@in_loop
async def test_an_unread_response_stays_charged_until_it_is_dropped(ending):
    calls, aborts = [], []

    async def unary(_):
        calls.append(asyncio.current_task())  # the budget charges this task
        return {"cancel_reason": "x" * 10_000}

    client = Client(api=api_of({"call": Method(PUT, EVENTS, unary=unary)}, RequestBuffers(50)))
    client.socket_bytes = 1_000
    client.abort = lambda: aborts.append(client.close())
    await client.send("{}")
    assert client.get_write_buffer_size() and not calls[0].done()
    await client.send(CloseConnection(1000) if ending == "close frame" else Ping(b"x" * 100))
    assert client.closed and (aborts or not calls[0].done()), "a closing transport keeps what it has not sent"


@in_loop
async def test_a_closed_connection_frees_its_parser_without_the_cycle_collector():
    client = Client()
    await client.send('{"lease": 1}')
    parser = weakref.ref(client.connection._websocket._frames._proto)
    client.connection.lost()
    await run_ready_tasks()
    client.connection._websocket._frames = None
    assert parser() is None


@in_loop
async def test_invalid_json_ends_the_call_after_the_earlier_responses():
    client = Client()
    await client.send('{"lease": 1}', "nonsense")
    assert await client.final_error() == INVALID_ARGUMENT and client.read()[:1] == echoed(1)


@pytest.mark.parametrize("limit", ["message", "all requests", "streams"])
@in_loop
async def test_each_limit_on_memory_ends_the_call_with_an_error(limit, monkeypatch):
    api = api_of({"call": ECHO}, RequestBuffers(1_000) if limit == "all requests" else None)
    if limit == "message":
        monkeypatch.setattr(websocket, "BODY_BYTES_MAX", 1_000)
    if limit == "streams":
        api.stream_memory = StreamMemory(1)
        monkeypatch.setattr("food.gateway.memory.pool.GUARANTEED_BYTES", 0)
        _taken = api.stream_memory.admit("another client", 100)
    client = Client(api=api)
    for _ in range(3):
        await client.send(TextMessage('{"a": "' + "x" * 600, message_finished=False))
    assert await client.final_error() == RESOURCE_EXHAUSTED and api.request_buffers.bytes == 0


@in_loop
async def test_a_client_that_does_not_read_gets_only_the_latest_pong():
    client = Client()
    client.connection.paused(True)
    await client.send(*(Ping(b"%d" % number) for number in range(100)), '{"lease": 1}')
    assert client.read() == []
    client.connection.paused(False)
    await run_ready_tasks()
    assert client.read() == [Pong(b"99"), *echoed(1)]


@in_loop
async def test_frames_are_decoded_only_while_the_event_loop_has_time():
    client, turns = Client(), asyncio.Queue()
    client.api.scheduler.has_time = lambda: False
    client.api.scheduler.wait_for_time = lambda _: turns.get()
    await client.send(*[Ping()] * 2_000)
    turns.put_nowait(None)
    await run_ready_tasks()
    assert len(client.read()) == websocket.DECODED_BYTES_MAX // 6


@pytest.mark.parametrize("waits", [True, False], ids=["watch", "renewals"])
@in_loop
async def test_an_exiting_gateway_ends_a_stream_so_that_its_client_resumes(waits):
    client = Client(Method(PUT, EVENTS, streaming=ECHO.streaming, waits=waits))
    await client.send('{"lease": 1}')
    client.connection.drain_calls(Stage.ANNOUNCED)
    assert await client.final_error() == UNAVAILABLE and client.read()[:1] == echoed(1)
    client.connection.drain_calls(Stage.CLOSING)
    assert client.closed
