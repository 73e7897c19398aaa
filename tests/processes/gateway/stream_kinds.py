"""Loads of streaming calls and of food's own watches: many readers, the largest values, and readers that stop."""

from __future__ import annotations

import contextlib
import selectors
import socket
import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

import zmq
from processes.gateway.call_kinds import LARGEST_VALUE, LEADER, SMALL, Calls, Kind
from processes.gateway.call_outcomes import JSON_PATHS, METHODS
from support.gateways import Endpoint, to_json

from food.gateway.proto.messages import Message
from food.shared.wire.codec import pack, unpack

CONNECTIONS, HTTP1_CONNECTIONS_MAX = 32, 3_000
GRPC, JSON, JSON_HTTP1 = "gRPC", "JSON", "JSON in HTTP/1"
LARGE_KEYS = {"key": b"large/", "range_end": b"large0"}
DISTINCT = 96  # largest values, which no two readers share
LARGEST = len(LARGEST_VALUE)


def nothing(gateway: Endpoint) -> None:
    pass


def put_small(gateway: Endpoint) -> None:
    for _ in range(20):
        gateway.ok("kv/put", key=b"small", value=bytes(100))


def put_largest(gateway: Endpoint) -> None:
    gateway.ok("kv/put", key=b"large", value=LARGEST_VALUE)


def put_distinct(gateway: Endpoint, count: int = DISTINCT) -> None:
    for number in range(count):
        gateway.ok("kv/put", key=b"large/%d" % number, value=LARGEST_VALUE)


def delete_largest(gateway: Endpoint) -> None:
    put_distinct(gateway, 12)
    gateway.ok("kv/deleterange", **LARGE_KEYS)


def proclaim(value: bytes, count: int) -> Callable[[Endpoint], None]:
    def change(gateway: Endpoint) -> None:
        for _ in range(count):
            gateway.ok("election/proclaim", leader=LEADER, value=value)

    return change


class Load(NamedTuple):
    kind: Kind
    change: Callable[[Endpoint], None] = nothing  # once the streams are open
    read_bytes: int | None = None  # that each stream must then get; None if its client stops reading
    further: Sequence[Message] = ()  # requests on each stream
    before: Callable[[Endpoint], None] = nothing


def _watch(count: int, **fields: object) -> Kind:
    return Kind("Watch/Watch", lambda n: {"create_request": fields}, count)


def _observe(count: int) -> Kind:
    return Kind("Election/Observe", lambda n: {"name": LEADER["name"]}, count)


_OWN_KEY = Kind("Watch/Watch", lambda n: {"create_request": {"key": b"large/%d" % n}}, DISTINCT)
_LARGEST_KEY = Kind("Watch/Watch", lambda n: {"create_request": {"key": b"%d" % n + bytes(1_000_000)}}, 256)
_RENEWAL = Kind("Lease/LeaseKeepAlive", SMALL["Lease/LeaseKeepAlive"], 1_024)
_SNAPSHOT = Kind("Maintenance/Snapshot", lambda n: {}, 64)
_RANGE = Kind("KV/RangeStream", lambda n: LARGE_KEYS, 64)
_DELETIONS = _watch(128, **LARGE_KEYS, prev_kv=True, filters=[0])
LOADS = {
    "many watchers": Load(_watch(4_096, key=b"small"), put_small, 2_000),
    "watchers of the largest value": Load(_watch(512, key=b"large"), put_largest, LARGEST),
    "watchers that catch up on the largest value": Load(_watch(256, key=b"large", start_revision=1), nothing, LARGEST),
    "watchers of the largest keys": Load(_LARGEST_KEY, nothing, 0),
    "watch requests that need no response": Load(
        _watch(2_048, key=b"small"), put_small, 2_000, [{"cancel_request": {"watch_id": 77}}] * 16
    ),
    "stopped watchers of the largest value": Load(_watch(3_000, key=b"large"), put_largest),
    "stopped watchers of a largest value each": Load(_OWN_KEY, put_distinct),
    "stopped watchers that catch up": Load(_watch(1_024, **LARGE_KEYS, start_revision=1), before=put_distinct),
    "stopped watchers of the largest previous values": Load(_DELETIONS, delete_largest),
    "stopped watchers that ask for progress": Load(
        _watch(256, key=b"small"), put_small, None, [{"progress_request": {}}] * 512
    ),
    "many renewals": Load(_RENEWAL, nothing, 16 * 20, [{"ID": 1}] * 16),
    "stopped renewals": Load(_RENEWAL, nothing, None, [{"ID": 1}] * 256),
    "many observers": Load(_observe(1_024), proclaim(bytes(100), 20), 2_000),
    "observers of the largest value": Load(_observe(256), proclaim(LARGEST_VALUE, 1), LARGEST),
    "stopped observers of the largest value": Load(_observe(512), proclaim(LARGEST_VALUE, 4)),
    "stopped observers that begin with it": Load(_observe(512), before=proclaim(LARGEST_VALUE, 1)),
    "streamed ranges": Load(_RANGE, nothing, 4 * LARGEST, before=lambda gateway: put_distinct(gateway, 4)),
    "stopped streamed ranges": Load(_RANGE, before=lambda gateway: put_distinct(gateway, 12)),
    "snapshots": Load(_SNAPSHOT, nothing, 0, before=lambda gateway: put_distinct(gateway, 12)),
    "stopped snapshots": Load(_SNAPSHOT, before=lambda gateway: put_distinct(gateway, 12)),
}


class Http2Streams:
    """The streams of a load on a few connections. Of those that stop, half grant no window, and half read no socket."""

    def __init__(self, gateway: Endpoint, load: Load, is_json: bool, stack: contextlib.ExitStack):
        kind, stops = load.kind._replace(is_json=is_json), load.read_bytes is None
        self._connections = []
        for first in range(CONNECTIONS):
            options = {} if not stops else {"reads": False} if first % 2 else {"window": 1_000}
            calls = stack.enter_context(contextlib.closing(Calls(gateway, **options)))
            data = calls.encode(((kind, number) for number in range(first, kind.count, CONNECTIONS)), load.further)
            calls.send_in_background(data)
            self._connections.append(calls)

    def least_bytes(self) -> int:
        """Return how much the slowest stream has got, or -1 if one has no response yet."""
        if any(len(calls.first_outcomes) < calls.count for calls in self._connections):
            return -1
        return min(calls.received_bytes[position] for calls in self._connections for position in range(calls.count))


class Http1Streams:
    """The streams of a load, each on its own connection."""

    def __init__(self, gateway: Endpoint, load: Load, stack: contextlib.ExitStack):
        self._received: dict[socket.socket, int] = {}
        self._selector, self._is_over = stack.enter_context(selectors.DefaultSelector()), threading.Event()
        host, _, port = gateway.endpoint.partition(":")
        path = JSON_PATHS[id(METHODS[load.kind.method][1])]
        for number in range(min(load.kind.count, HTTP1_CONNECTIONS_MAX)):
            body = to_json(load.kind.request(number))
            head = f"POST {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: {gateway.token}\r\n"
            connection = stack.enter_context(socket.socket())
            if load.read_bytes is None:  # small segments keep the kernel from buffering the whole response
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1_400)
            connection.connect((host, int(port)))
            connection.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
            self._received[connection] = -1
            self._selector.register(connection, selectors.EVENT_READ)
        if load.read_bytes is not None:
            reader = threading.Thread(target=self._read)
            reader.start()
            stack.callback(reader.join)
            stack.callback(self._is_over.set)

    def _read(self) -> None:
        while not self._is_over.is_set():
            for key, _ in self._selector.select(0.1):
                size = len(key.fileobj.recv(1 << 20))
                self._received[key.fileobj] += size
                if not size:
                    self._selector.unregister(key.fileobj)

    def least_bytes(self) -> int:
        return min(self._received.values())


def open_streams(gateway: Endpoint, load: Load, protocol: str, stack: contextlib.ExitStack):
    if protocol == JSON_HTTP1:
        return Http1Streams(gateway, load, stack)
    return Http2Streams(gateway, load, protocol == JSON, stack)


class OwnLoad(NamedTuple):
    """Long polls as food's own clients send them, always for the changes after one revision."""

    key: bytes
    connections: int
    polls: int  # open on each connection
    reads: bool = True


OWN_LOADS = {
    "more watches than the limit": OwnLoad(b"quiet", 2, 16_000),
    "many watchers": OwnLoad(b"small", 256, 8),
    "watchers of the largest value": OwnLoad(b"large", 256, 1),
    "stopped watchers": OwnLoad(b"small", 64, 1_000, reads=False),
    "stopped watchers of the largest value": OwnLoad(b"large", 256, 16, reads=False),
}


@contextlib.contextmanager
def polling(socket_path: str, cluster: str, load: OwnLoad):
    """Keep the load's polls open during the body. A reader repeats each poll that is answered."""
    request, is_over = pack([1, "e", [cluster, load.key, load.key + b"\0", 1]]), threading.Event()

    def poll() -> None:
        with zmq.Context() as context, contextlib.ExitStack() as stack:
            poller = zmq.Poller()
            for _ in range(load.connections):
                connection = stack.enter_context(context.socket(zmq.DEALER))
                connection.linger, connection.sndhwm, connection.rcvhwm = 0, 0, 0 if load.reads else 1
                connection.connect(f"ipc://{socket_path}")
                poller.register(connection, zmq.POLLIN)
                for _ in range(load.polls):
                    connection.send(request)
            while not is_over.wait(0.05):
                for connection, _ in poller.poll(0) if load.reads else ():
                    for _ in range(load.polls):
                        if not connection.get(zmq.EVENTS) & zmq.POLLIN:
                            break
                        statuses.add(unpack(connection.recv(), 1 << 24)[1])
                        connection.send(request)

    statuses: set[object] = set()
    thread = threading.Thread(target=poll)
    thread.start()
    try:
        yield statuses
    finally:
        is_over.set()
        thread.join()
