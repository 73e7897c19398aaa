"""Generate calls to a gateway: every method, over every protocol, ended in every way."""

from __future__ import annotations

import gzip
import json
import select
import socket
import ssl
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import NamedTuple
from unittest import mock

from support.http2_wire import grpc_fields, prefixed
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage

from food.gateway.api import Api
from food.gateway.proto.messages import Message, encode, to_json
from food.gateway.proto.methods import BIDIRECTIONAL
from food.gateway.transport import frames
from food.gateway.transport.frames import NUMBER, frame
from food.gateway.transport.header_blocks import literal

VALUE = bytes(300_000)
DATA_KEYS = 10  # with VALUE each, so that a range needs several pages
DATA = {"key": b"data/", "range_end": b"data0"}
LEASE, HOLDER_LEASE, MISSING_LEASE = 1, 2, 3
HELD_LOCK = b"held"
FUTURE_REVISION = 2**60
SILENCE_S = 0.15  # a reader gives up after this long; that is one more way to end a call, not a failure

_API = Api(mock.MagicMock(), str)
METHODS = {path.rpartition(".")[2]: (path, method) for path, method in _API.by_path.items()}
DRAWN_METHODS = [name for name in METHODS if name != "Auth/AuthEnable"]  # that would lock out the calls that follow
JSON_PATHS = {id(method): f"/v3/{path}" for path, method in _API.by_json_path.items()}

_PUT = {"key": b"scratch", "value": VALUE}
_RANGE, _FUTURE_RANGE = {"request_range": DATA}, {"request_range": DATA | {"revision": FUTURE_REVISION}}
_ABSENT = {"key": b"scratch", "target": 1}
_WATCH = {"key": b"scratch", "prev_kv": True}
# Requests that hold data, wait, or fail late. The methods are also called with an empty request.
REQUESTS: list[tuple[str, Message]] = [
    ("KV/Range", {"key": b"missing"}),
    ("KV/Range", {"key": b"data/0"}),
    ("KV/Range", DATA),
    ("KV/Range", DATA | {"serializable": True}),
    ("KV/Range", DATA | {"limit": 2, "sort_order": 2, "sort_target": 3}),
    ("KV/Range", DATA | {"revision": FUTURE_REVISION}),
    ("KV/RangeStream", DATA),
    ("KV/RangeStream", DATA | {"sort_target": 3}),
    ("KV/RangeStream", DATA | {"revision": FUTURE_REVISION}),
    ("KV/Put", {"key": b"scratch", "value": b"small"}),
    ("KV/Put", _PUT),
    ("KV/Put", _PUT | {"prev_kv": True}),
    ("KV/Put", _PUT | {"lease": MISSING_LEASE}),
    ("KV/Put", _PUT | {"value": VALUE * 6}),
    ("KV/DeleteRange", {"key": b"scratch", "prev_kv": True}),
    ("KV/Txn", {"compare": [_ABSENT], "success": [{"request_put": _PUT | {"lease": MISSING_LEASE}}]}),
    ("KV/Txn", {"success": [{"request_put": _PUT}, _RANGE]}),
    ("KV/Txn", {"success": [_RANGE, _RANGE, _RANGE]}),
    ("KV/Txn", {"success": [_RANGE, _FUTURE_RANGE, _RANGE]}),
    ("KV/Txn", {"compare": [_ABSENT], "success": [_RANGE], "failure": [_FUTURE_RANGE]}),
    ("Watch/Watch", {"create_request": _WATCH}),
    ("Watch/Watch", {"create_request": DATA | {"start_revision": 1, "fragment": True}}),
    ("Watch/Watch", {"create_request": _WATCH | {"start_revision": FUTURE_REVISION}}),
    ("Lease/LeaseKeepAlive", {"ID": LEASE}),
    ("Lease/LeaseKeepAlive", {"ID": MISSING_LEASE}),
    ("Lock/Lock", {"name": b"free", "lease": LEASE}),
    ("Lock/Lock", {"name": HELD_LOCK, "lease": LEASE}),
    ("Lock/Lock", {"name": HELD_LOCK, "lease": MISSING_LEASE}),
    ("Election/Campaign", {"name": HELD_LOCK, "lease": LEASE, "value": VALUE}),
    ("Election/Observe", {"name": HELD_LOCK}),
    ("Maintenance/Snapshot", {}),
    ("Auth/Authenticate", {"name": "root", "password": "wrong"}),
]
PAGES = "/health", "/metrics", "/version", "/missing"
PROTOCOLS = "grpc", "json over http/2", "json over http/1.1", "websocket"
UPGRADE = [
    ("connection", "upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-version", 13),
    ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
]
BODIES = *["valid"] * 6, "gzip", "truncated", "malformed"
ENDINGS = "complete", "deadline", "reset stream", "goaway", "protocol error", "close", "half-close", "tcp reset"


class Call(NamedTuple):
    method: str  # or the path of an HTTP endpoint
    request: Message
    protocol: str
    body: str
    ending: str
    reads: bool  # whether the client reads the response before it ends the call
    delay_s: float  # between the request and the ending
    needs_leader: bool

    def __repr__(self) -> str:
        return repr((self.method, [*self.request], *self[2:]))


def draw_call(random: Random) -> Call:
    if random.random() < 0.8:
        method, request = random.choice(REQUESTS)
    else:
        method, request = random.choice([*DRAWN_METHODS, *PAGES]), {}
    how = map(random.choice, (PROTOCOLS, BODIES, ENDINGS, (True, False), (0, 0.002, 0.01, 0.05), (True, False)))
    return Call(method, request, *how)


def perform(call: Call, connect: Callable[[], socket.socket]) -> socket.socket:
    """Send the call and end it. Return its socket, which stays open if the call ended without it."""
    connection = connect()
    is_http1 = call.protocol in ("json over http/1.1", "websocket")
    with suppress(OSError):  # the gateway may close first
        connection.sendall(_http1_request(call) if is_http1 else _http2_request(call))
        if call.ending in ("complete", "deadline"):
            if _read_response(connection, is_http1):
                return connection
        elif call.reads:
            _discard_for(connection, call.delay_s)
        else:
            time.sleep(call.delay_s)
        if call.ending == "tcp reset":
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        elif call.ending == "half-close":
            connection.shutdown(socket.SHUT_WR)
            _discard_for(connection, call.delay_s)
        elif call.ending == "protocol error":
            connection.sendall(b"nonsense\r\n\r\n" if is_http1 else frame(frames.PUSH_PROMISE, 0, 1))
            _discard_for(connection, call.delay_s)
        elif call.ending == "goaway" and not is_http1:
            connection.sendall(frame(frames.GOAWAY, 0, 0, bytes(8)))
        elif call.ending == "reset stream" and not is_http1:
            connection.sendall(frame(frames.RST_STREAM, 0, 1, NUMBER.pack(frames.CANCEL)))
            if not call.reads:  # its window is 0, so no response waits in the gateway's socket buffer
                return connection
    connection.close()
    return connection


def _path_and_body(call: Call, is_grpc: bool) -> tuple[str, bytes]:
    if call.method in PAGES:
        return call.method, b""
    path, method = METHODS[call.method]
    if not is_grpc:
        body = json.dumps(to_json(method.request, call.request)).encode()
        return JSON_PATHS.get(id(method), path), body + b"}" * (call.body == "malformed")
    body = encode(method.request, call.request) + b"\xff" * (call.body == "malformed")
    return path, prefixed(gzip.compress(body, 1), 1) if call.body == "gzip" else prefixed(body)


def _headers(call: Call) -> list[tuple[str, str]]:
    deadline = [("grpc-timeout", f"{int(call.delay_s * 1000) + 1}m")] * (call.ending == "deadline")
    leader = [("hasleader" if call.protocol == "grpc" else "grpc-metadata-hasleader", "true")] * call.needs_leader
    return deadline + leader


def _http1_request(call: Call) -> bytes:
    path, body = _path_and_body(call, False)
    fields = [("host", "localhost"), ("content-length", len(body) + (call.body == "truncated")), *_headers(call)]
    verb = "GET" if path in PAGES else "POST"
    if call.protocol == "websocket" and verb == "POST":
        verb, fields = "GET", [("host", "localhost"), *UPGRADE, *_headers(call)]
        body = Connection(ConnectionType.CLIENT).send(BytesMessage(body, message_finished=call.body != "truncated"))
    lines = [f"{verb} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields)]
    return "\r\n".join([*lines, "", ""]).encode() + body


def _http2_request(call: Call) -> bytes:
    is_grpc = call.protocol == "grpc"
    path, body = _path_and_body(call, is_grpc)
    if is_grpc:
        fields = [*grpc_fields(path), ("grpc-encoding", "gzip")]
    else:
        fields = [(":method", "GET" if path in PAGES else "POST"), (":scheme", "http"), (":path", path)]
    block = b"".join(literal(name.encode(), value.encode()) for name, value in fields + _headers(call))
    window = 2**30 if call.reads or call.ending == "complete" else 0
    parts = [frames.PREFACE, frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(frames.SETTING_WINDOW, window))]
    parts += frame(frames.WINDOW_UPDATE, 0, 0, NUMBER.pack(2**30)), frame(frames.HEADERS, frames.END_HEADERS, 1, block)
    body, size = body[:-1] if call.body == "truncated" else body, frames.FRAME_BYTES_MAX
    *chunks, last = [body[at : at + size] for at in range(0, len(body) or 1, size)]
    stays_open = call.body == "truncated" or (is_grpc and call.method in BIDIRECTIONAL and call.ending != "complete")
    parts += [frame(frames.DATA, 0, 1, chunk) for chunk in chunks]
    return b"".join([*parts, frame(frames.DATA, 0 if stays_open else frames.END_STREAM, 1, last)])


def _receive(connection: socket.socket, timeout_s: float) -> bytes:
    is_buffered = isinstance(connection, ssl.SSLSocket) and connection.pending()
    if not is_buffered and not select.select([connection], [], [], timeout_s)[0]:
        return b""
    connection.settimeout(SILENCE_S)  # a TLS record need not contain data
    return connection.recv(1 << 20)


def _discard_for(connection: socket.socket, seconds: float) -> None:
    end = time.monotonic() + seconds
    while (left_s := end - time.monotonic()) > 0 and _receive(connection, left_s):
        pass


def _read_response(connection: socket.socket, is_http1: bool) -> bool:
    """Read until the response is complete, and return True; or until the gateway is silent."""
    received = bytearray()
    while data := _receive(connection, SILENCE_S):
        received += data
        if is_http1:
            header_bytes = received.find(b"\r\n\r\n") + 4
            if b"Content-Length: %d\r\n" % (len(received) - header_bytes) in received[:header_bytes]:
                return True
            continue
        while len(received) >= frames.FRAME_HEADER.size:
            high, low, kind, flags, stream = frames.FRAME_HEADER.unpack_from(received)
            if len(received) < (size := frames.FRAME_HEADER.size + (high << 8 | low)):
                break
            if stream and (kind == frames.RST_STREAM or flags & frames.END_STREAM):
                return True
            del received[:size]
    return False
