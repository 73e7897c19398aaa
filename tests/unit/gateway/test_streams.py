"""One client's streams never end another's (protocol.md, G6). tests/processes/gateway/test_bursts.py has real loads."""

import asyncio
import json
from base64 import b64decode, b64encode
from itertools import count

import pytest
from support.http2_wire import Socket, Wire, prefixed, run_ready_tasks
from support.virtual_time import until
from support.waiting import HOUR_S
from unit.gateway.state_daemons import served

from food.gateway import scheduler
from food.gateway.api import Api
from food.gateway.memory import streams
from food.gateway.memory.budget import MIB
from food.gateway.memory.streams import TOO_MANY
from food.gateway.proto.messages import SCHEMAS, decode, encode
from food.gateway.services.watch import events
from food.gateway.transport import frames
from food.gateway.transport.drain_stages import Stage
from food.gateway.transport.frames import DATA, HEADERS, NUMBER, RST_STREAM, frame
from food.gateway.transport.http1 import Http1
from food.gateway.transport.peer import Peer
from food.gateway.transport.streamed_responses import PIECE_BYTES_MAX

WATCH, OBSERVE = "/etcdserverpb.Watch/Watch", "/v3electionpb.Election/Observe"
VALUE = bytes(range(256)) * 2_000


def api_of(services):
    return Api(services, lambda node, address: address)


class Client(Wire):
    """A gRPC connection that reads at once, or with a small `window`, only the first bytes of each stream."""

    def __init__(self, services, window=1 << 30):
        super().__init__(window, api=api_of(services))
        self.connection.receive(frame(frames.WINDOW_UPDATE, 0, 0, NUMBER.pack(1 << 30)))
        self._ids, self._received, self.ends = count(1, 2), {}, {}

    def watch(self, **fields):
        stream = next(self._ids)
        self.connection.receive(self.headers(stream, WATCH))
        self.request(stream, create_request=fields)
        return stream

    def request(self, stream, **fields):
        self.connection.receive(frame(DATA, 0, stream, prefixed(encode(SCHEMAS["WatchRequest"], fields))))

    def observe(self, name):
        stream = next(self._ids)
        self.call(stream, OBSERVE, encode(SCHEMAS["LeaderRequest"], {"name": name}))
        return stream

    def responses(self, stream, schema="WatchResponse"):
        """Return all complete responses of a stream so far, and record in `ends` how streams have ended."""
        for kind, number, payload in self.take():
            if kind == DATA:
                self._received.setdefault(number, bytearray()).extend(payload)
            elif kind == RST_STREAM or (kind == HEADERS and "grpc-status" in payload):
                self.ends[number] = payload
        data, found = bytes(self._received.get(stream, b"")), []
        while len(data) >= (end := 5 + int.from_bytes(data[1:5], "big")):
            found.append(decode(SCHEMAS[schema], data[5:end]))
            data = data[end:]
        return found

    def values(self, stream):
        return [event["kv"]["value"] for response in self.responses(stream) for event in response["events"]]


def json_watcher(services, key, socket_bytes=2**31):
    socket = Socket()
    socket.socket_bytes, socket.connection = socket_bytes, Http1(socket, api_of(services), Peer())
    body = b'{"create_request": {"key": "%b"}}' % b64encode(key)
    socket.connection.receive(b"POST /v3/watch HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
    return socket


def watch_count(services):
    return sum(len(stream.watchers) for stream in services.watches.feed.streams)


def test_a_large_value_is_encoded_once_and_sent_in_time_slices_as_each_client_reads(monkeypatch):
    clock, encodings, to_json = count(), [], events.event_to_json
    monkeypatch.setattr(scheduler, "monotonic", lambda: next(clock))  # each look at the clock uses up time
    monkeypatch.setattr(scheduler, "SLICE_S", 5)
    monkeypatch.setattr(events, "event_to_json", lambda *rows: encodings.append(rows) or to_json(*rows))

    @served
    async def test(services, state):
        readers = [json_watcher(services, b"k") for _ in range(20)]
        stopped = json_watcher(services, b"k", socket_bytes=1_000)
        await until(lambda: all(b"created" in socket.sent for socket in (*readers, stopped)))
        await state.write("put", b"k", VALUE)
        while not all(socket.sent.endswith(b"]}}\n\r\n") for socket in readers):
            before = sum(len(socket.sent) for socket in readers)
            await asyncio.sleep(0)
            assert sum(len(socket.sent) for socket in readers) - before < 10 * PIECE_BYTES_MAX
        *_, size, line, _ = readers[0].sent.split(b"\r\n")
        assert int(size, 16) == len(line), "a response is one chunk"
        assert b64decode(json.loads(line)["result"]["events"][0]["kv"]["value"]) == VALUE
        assert len(encodings) == 1
        await until(lambda: len(stopped.sent) > PIECE_BYTES_MAX)
        await run_ready_tasks()
        assert len(stopped.sent) < 2 * PIECE_BYTES_MAX and services.stream_memory.live.bytes < 3 * len(VALUE)
        stopped.connection.drain_calls(Stage.CLOSING)
        assert stopped.closed and b"error" not in stopped.sent, "no line can follow half a line"

    test()


@pytest.mark.parametrize("pool_name", ["live", "history"])
def test_unread_streams_stay_within_their_pool_and_only_they_end(pool_name, monkeypatch):
    monkeypatch.setattr(streams, "CHECK_S", 0.01)
    monkeypatch.setattr(streams, "UNREAD_S_MAX", HOUR_S)

    @served
    async def test(services, state):
        pool, keys = getattr(services.stream_memory, pool_name), [b"%d" % number for number in range(12)]
        pool.bytes_max = 4 * MIB
        reader, stopped = Client(services), [Client(services, window=100) for _ in keys]
        read = reader.watch(key=b"\0", range_end=b"\0")
        if pool_name == "live":
            for client, key in zip(stopped, keys, strict=True):
                client.watch(key=key)
        await until(lambda: watch_count(services) == (1 + len(keys) if pool_name == "live" else 1))
        for number, (client, key) in enumerate(zip(stopped, keys, strict=True), 1):
            revision = await state.write("put", key, VALUE)
            await until(lambda number=number: reader.values(read) == [VALUE] * number)
            if pool_name == "history":
                client.watch(key=key, start_revision=revision)
            await run_ready_tasks()
            assert pool.bytes < pool.bytes_max + streams.FETCH_BYTES_MIN
        assert pool.load > streams.SHORT_LOAD and not services.refusals.counts["unread"]
        monkeypatch.setattr(streams, "UNREAD_S_MAX", 0)
        await until(lambda: pool.load < streams.SHORT_LOAD and not pool.waiting)
        assert not stopped[0].values(1) and stopped[0].ends == {1: NUMBER.pack(frames.INTERNAL_ERROR)}
        await state.write("put", b"last", b"v")
        await until(lambda: reader.values(read) == [VALUE] * len(keys) + [b"v"])

    test()


def test_unread_streams_that_catch_up_delay_neither_a_new_watch_nor_one_that_has_missed_little(monkeypatch):
    monkeypatch.setattr(streams, "UNREAD_S_MAX", HOUR_S)

    @served
    async def test(services, state):
        pool, permissions = services.stream_memory.history, services.watches.permissions
        pool.bytes_max = 4 * MIB
        revision = await state.write("put", b"large", VALUE)
        for _ in range(12):
            Client(services, window=100).watch(key=b"large", start_revision=revision)
        await until(lambda: pool.load >= 1 and pool.waiting and services.stream_memory.is_history_held_up)
        reader = Client(services)
        resumed = reader.watch(key=b"small", start_revision=await state.write("put", b"small", b"missed"))
        await until(lambda: reader.values(resumed) == [b"missed"])

        async def check_beside_a_write(*_):
            written = await state.write("put", b"new", VALUE)
            await until(lambda: services.watches.feed.after >= written)
            return ""

        monkeypatch.setattr(permissions, "check", check_beside_a_write)
        new = reader.watch(key=b"new")
        await until(lambda: reader.responses(new))
        written = await state.write("put", b"new", VALUE)
        await until(lambda: reader.values(new) == [VALUE])
        created, changed = reader.responses(new)
        assert created["header"]["revision"] + 1 == changed["events"][0]["kv"]["mod_revision"] == written

    test()


def test_the_buffers_of_many_unread_connections_count_as_memory_too(monkeypatch):
    monkeypatch.setattr(streams, "CHECK_S", 0.01)
    monkeypatch.setattr(streams, "UNREAD_S_MAX", 0)

    @served
    async def test(services, state):
        services.stream_memory.unsent.bytes_max = 4 * PIECE_BYTES_MAX
        stopped = [json_watcher(services, b"k", socket_bytes=1_000) for _ in range(20)]
        await until(lambda: all(b"created" in socket.sent for socket in stopped))
        await state.write("put", b"k", VALUE)
        await until(lambda: all(socket.closed for socket in stopped))
        assert sum(len(socket.sent) for socket in stopped) < 5 * PIECE_BYTES_MAX

    test()


def test_an_unread_stream_is_kept_while_there_is_memory(monkeypatch):
    monkeypatch.setattr(streams, "CHECK_S", 0)
    monkeypatch.setattr(streams, "UNREAD_S_MAX", 0)

    @served
    async def test(services, state):
        revision, *_ = [await state.write("put", b"k", VALUE) for _ in range(3)]
        client = Client(services, window=100)
        stream = client.watch(key=b"k", start_revision=revision)
        await until(lambda: services.stream_memory._unread)
        await run_ready_tasks()
        assert services.stream_memory.history.bytes < 3 * len(VALUE), "no more is fetched than the client takes"
        client.connection.receive(frame(frames.WINDOW_UPDATE, 0, stream, NUMBER.pack(1 << 29)))
        await until(lambda: client.values(stream) == [VALUE] * 3)
        assert not services.stream_memory.history.bytes

    test()


@served
async def test_a_request_without_a_response_keeps_no_slot(services, state):
    client = Client(services)
    stream = client.watch(key=b"k")
    await until(lambda: client.responses(stream))
    client.request(stream, cancel_request={"watch_id": 77})
    await run_ready_tasks()
    assert services.scheduler.lane("Watch/Watch", 0).cohort.weight == 0


@served
async def test_a_connection_with_too_many_watches_keeps_them_and_leaves_room_for_others(services, state):
    services.stream_memory.open.bytes_max = 200_000
    greedy, other = Client(services), Client(services)
    stream = greedy.watch(key=b"k")
    for _ in range(99):
        greedy.request(stream, create_request={"key": b"k"})
    await until(lambda: len(greedy.responses(stream)) == 100)
    assert {response["cancel_reason"] for response in greedy.responses(stream)} == {"", TOO_MANY[1]}
    kept, refused, admitted = watch_count(services), greedy.watch(key=b"k"), other.watch(key=b"k")
    await until(lambda: other.responses(admitted))
    await state.write("put", b"k", b"v")
    await until(lambda: (len(greedy.values(stream)), other.values(admitted)) == (kept, [b"v"]))
    assert greedy.ends[refused]["grpc-message"] == TOO_MANY[1]
    for client in (greedy, other):
        client.connection.lost()
    await until(lambda: not (services.stream_memory.open.bytes or services.stream_memory.live.bytes))


@served
async def test_an_observer_gets_large_values_without_keeping_them(services, state):
    def values():
        return [response["kv"]["value"] for response in client.responses(stream, "LeaderResponse")]

    await state.write("put", b"e/1", VALUE + b"first")
    await state.write("put", b"e/2", VALUE + b"second")
    client = Client(services)
    stream = client.observe(b"e")
    await until(lambda: watch_count(services))
    await state.write("put", b"e/1", VALUE + b"proclaimed")
    await state.write("del", b"e/1")
    await state.write("put", b"e/2", b"small")
    await until(lambda: values() == [VALUE + b"first", VALUE + b"proclaimed", VALUE + b"second", b"small"])
    await state.write("put", b"e/2", VALUE)
    await until(lambda: len(values()) == 5)
    await until(lambda: not (services.stream_memory.live.bytes or services.stream_memory.copies.bytes))


@served
async def test_a_drain_in_the_middle_of_a_large_event_spares_the_other_calls_of_its_connection(services, state):
    client = Client(services)
    stream = client.watch(key=b"k")
    await until(lambda: client.responses(stream))
    client.socket_bytes = 1_000  # the client reads, but the socket is full for a moment
    await state.write("put", b"k", VALUE)
    await until(lambda: services.stream_memory._unread)
    put = 3
    client.call(put, "/etcdserverpb.KV/Put", encode(SCHEMAS["PutRequest"], {"key": b"other"}))
    client.connection.drain_calls(Stage.ACKNOWLEDGED)
    assert not client.closed
    client.socket_bytes = 2**31
    client.connection.paused(False)
    await until(lambda: client.responses(put, "PutResponse"))
    assert client.ends[stream] == NUMBER.pack(frames.INTERNAL_ERROR) and client.ends[put]["grpc-status"] == "0"


@pytest.mark.parametrize(("window", "is_closed"), [(100, False), (1 << 30, True)], ids=["stream", "socket"])
def test_an_unread_stream_ends_its_connection_only_if_it_has_waited_for_the_socket(window, is_closed, monkeypatch):
    monkeypatch.setattr(streams, "CHECK_S", 0)
    monkeypatch.setattr(streams, "UNREAD_S_MAX", HOUR_S)

    @served
    async def test(services, state):
        services.stream_memory.live.bytes_max = MIB
        client = Client(services, window=window)
        stream = client.watch(key=b"k")
        await until(lambda: client.responses(stream))
        client.socket_bytes = 1_000
        await state.write("put", b"k", VALUE)
        await until(lambda: services.stream_memory._unread)
        client.connection.paused(True)  # other streams may fill the socket at any moment
        monkeypatch.setattr(streams, "UNREAD_S_MAX", 0)
        await until(lambda: services.refusals.counts["unread"])
        assert client.closed == is_closed

    test()
