#!/usr/bin/env python3
"""Generates load for food without encryption, or for etcd's gRPC, with as little CPU time as Python allows.

    tests/bench/generator.py plaintext|grpc HOST:PORT,… [--clients N,…] [--seconds S] [--reads] [--tls DIR]

Every client has a connection (spread over the endpoints), one request outstanding, and one key that it overwrites, as
in `foodctl bench`, whose JSON it prints. A request is one send and, as a rule, one recv on a raw socket. An unexpected
response aborts the run, so that a failing server is not measured.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import select
import socket
import ssl
import sys
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import count, repeat
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgpack

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]

from dataclasses import asdict

from bench.go_headers import GoHeaders

from food.foodctl.bench import BenchResult

RESPONSE_TIMEOUT_S = 10.0
RECEIVE_BYTES = 65536
FILES_SPARE = 64

PACK = msgpack.Packer().pack
REQUEST_ID = 1  # always the same: a client has one request outstanding
FOOD_DONE = PACK([REQUEST_ID, 0, None])[:-1]  # the prefix of every reply with status 0
ZMTP_GREETING = b"\xff%b\x7f\3\0%b" % (bytes(8), b"NULL".ljust(52, b"\0"))  # version 3.0, no keys, a client
ZMTP_READY = b"\4\x1c\5READY\x0bSocket-Type\0\0\0\6DEALER"
ZMTP_PING = b"\4\7\4PING\0\0"
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, SETTINGS, WINDOW_UPDATE = 0, 1, 4, 8
WINDOW = (2**30).to_bytes(4)  # how much the server may send in one connection


class Refused(Exception):
    """The server sent an unexpected response."""


class Request(NamedTuple):
    """A request that a client repeats.

    `frames` yields the bytes for each repetition. `is_complete` returns whether the bytes received so far are a
    complete response, and raises Refused for a wrong one.
    """

    frames: Iterator[bytes]
    is_complete: Callable[[bytes], bool]


# --- The protocols. Each takes a client's new connection, its key and its value, and returns its write and its read ---


def _check_body(body: bytes | None, expected: bytes) -> bool:
    if body is not None and expected not in body:
        raise Refused(f"unexpected response {body[:200]!r}")
    return body is not None


def grpc(connection: socket.socket, key: bytes, value: bytes) -> tuple[Request, Request]:
    """Set up a gRPC connection to etcd's API. Each request has its own stream and a deadline."""
    connection.sendall(HTTP2_PREFACE + _http2(SETTINGS, 0, 0, b"") + _http2(WINDOW_UPDATE, 0, 0, WINDOW))
    with connection.makefile("rb") as stream:
        stream.read(int.from_bytes(stream.read(9)[:3]))  # the server's settings
    connection.sendall(_http2(SETTINGS, 1, 0, b""))
    streams, headers = count(1, 2), GoHeaders()
    puts = _calls(b"/etcdserverpb.KV/Put", _field(1, key) + _field(2, value), streams, headers)
    gets = _calls(b"/etcdserverpb.KV/Range", _field(1, key), streams, headers)
    return (
        Request(puts, lambda data: parse_grpc_response(data) is not None),
        Request(gets, lambda data: _check_body(parse_grpc_response(data), value)),
    )


def _field(number: int, value: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    return (
        bytes([number << 3 | 2, *([len(value)] if len(value) < 128 else [len(value) & 127 | 128, len(value) >> 7])])
        + value
    )


def _calls(path: bytes, message: bytes, streams: Iterator[int], headers: GoHeaders) -> Iterator[bytes]:
    body = b"\0" + len(message).to_bytes(4) + message
    for stream in streams:
        yield _http2(HEADERS, 4, stream, headers.block(path)) + _http2(DATA, 1, stream, body)


def _http2(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def parse_grpc_response(data: bytes) -> bytes | None:
    """Return the response message, or None until the stream has ended. Raise Refused if there is no message."""
    at, message, ended = 0, b"", False
    while at + 9 <= len(data):
        body, kind, flags = at + 9, data[at + 3], data[at + 4]
        at = body + int.from_bytes(data[at : at + 3])
        if kind == DATA:
            message += data[body:at]
        ended = ended or (kind == HEADERS and flags & 1 == 1)
    if not ended or at != len(data):
        return None
    if not message:
        raise Refused(f"unexpected response {data[:200]!r}")
    return message


def food(connection: socket.socket, key: bytes, value: bytes) -> tuple[Request, Request]:
    """Open a food session: msgpack over unencrypted ZMTP 3. Writes are numbered, so each needs a new frame."""
    session = _open_session(connection)
    writes = (_food_write(session, number, number - 1, "put", key, value) for number in count(1))
    read = _zmtp(PACK([REQUEST_ID, "r", ["get", key]]))
    found = PACK(value)
    return (
        Request(writes, lambda data: _food_result(data) is not None),
        Request(repeat(read), lambda data: _check_body(_food_result(data), found)),
    )


def _open_session(connection: socket.socket) -> int:
    connection.sendall(ZMTP_GREETING + ZMTP_READY)
    with connection.makefile("rb") as stream:
        stream.read(len(ZMTP_GREETING))
        _read_frame(stream)  # the server's READY: it refuses requests that come before
        connection.sendall(_food_write(0, 0, 0, "open"))
        while (result := _food_result(_read_frame(stream))) is None:
            pass  # a ping
    session: int = msgpack.unpackb(result)
    return session


def _read_frame(stream: BinaryIO) -> bytes:
    """Read one short ZMTP frame."""
    header = stream.read(2)
    if len(header) < 2:
        raise Refused("the connection was closed before a session was open")
    return header + stream.read(header[1])


def _food_write(*command: object) -> bytes:
    return _zmtp(PACK([REQUEST_ID, "w", PACK(command)]))


def _zmtp(body: bytes) -> bytes:
    """Encode a ZMTP message of one frame."""
    size = len(body)
    return (b"\0%c" % size if size < 256 else b"\2" + size.to_bytes(8)) + body


def _food_result(data: bytes) -> bytes | None:
    """Return the packed result that follows the status, or None while the reply is incomplete."""
    data = data.replace(ZMTP_PING, b"")  # needs no reply: anything that a client sends shows that it is alive
    body = 9 if data.startswith(b"\2") else 2
    if len(data) < body or len(data) != body + int.from_bytes(data[1:body]):
        return None
    if not data.startswith(FOOD_DONE, body):
        raise Refused(f"unexpected response {data[:200]!r}")
    return data[body + len(FOOD_DONE) :]


PROTOCOLS = {"plaintext": food, "grpc": grpc}


def tls_context(certificates: Path, protocol: str) -> ssl.SSLContext:
    """Return a client's TLS settings, for the files of support/certificates.py and a protocol such as "h2"."""
    context = ssl.create_default_context(cafile=certificates / "ca.pem")
    context.load_cert_chain(certificates / "client.pem", certificates / "client.key")
    context.set_alpn_protocols([protocol])
    return context


# --- The load ---


@dataclass(slots=True)
class Client:
    socket: socket.socket
    write: Request
    request: Request  # what is measured
    received: bytes = b""
    begun: float = 0.0


class Load:
    """A run with a fixed number of clients. Timing starts once every client has written its key."""

    def __init__(self, reads: bool, tls: ssl.SSLContext | None = None) -> None:
        self.reads = reads
        self.tls = tls
        self.clients: dict[int, Client] = {}
        self.connections = ExitStack()
        self.epoll = self.connections.enter_context(select.epoll())

    def close(self) -> None:
        self.connections.close()

    def connect(self, protocol: str, endpoints: Sequence[str], clients: int, value_bytes: int) -> None:
        run, value = os.urandom(4).hex(), os.urandom(value_bytes)
        for number in range(clients):
            host, _, port = endpoints[number % len(endpoints)].rpartition(":")
            address = (host, int(port))
            connection = self.connections.enter_context(socket.create_connection(address, RESPONSE_TIMEOUT_S))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self.tls:
                connection = self.connections.enter_context(self.tls.wrap_socket(connection, server_hostname=host))
            write, read = PROTOCOLS[protocol](connection, f"bench/{run}/{number}".encode(), value)
            if not self.tls:  # a TLS record may arrive in parts
                connection.setblocking(False)
            self.clients[connection.fileno()] = Client(connection, write, read if self.reads else write)
            self.epoll.register(connection, select.EPOLLIN)

    def run(self, seconds: float) -> BenchResult:
        for client in self.clients.values():
            client.socket.send(next(client.write.frames))
        self._collect(first=True)
        latencies_s = array("d")
        started, cpu = time.monotonic(), time.process_time()
        for client in self.clients.values():
            client.begun = started
            client.socket.send(next(client.request.frames))
        now = self._measure(started + seconds, latencies_s)
        cpu = time.process_time() - cpu
        result = BenchResult.of(
            len(self.clients), "reads" if self.reads else "writes", now - started, latencies_s, cpu, 0, ()
        )
        self._collect(first=False)
        return result

    def _measure(self, end: float, latencies_s: array[float]) -> float:
        """Send each client's next request as soon as its response arrives, until `end`. Return the finish time."""
        clients, poll, monotonic = self.clients, self.epoll.poll, time.monotonic
        now, last_response = monotonic(), monotonic()
        while now < end:
            ready = poll(RESPONSE_TIMEOUT_S)
            now = monotonic()
            if not ready:
                raise Refused(f"no response to any of {len(clients)} clients for {now - last_response:.0f} s")
            last_response = now
            for fd, _ in ready:
                client = clients[fd]
                data = client.socket.recv(RECEIVE_BYTES)
                if client.received or not data:
                    data = self._append_received(client, data)
                if client.request.is_complete(data):
                    now = monotonic()
                    latencies_s.append(now - client.begun)
                    client.begun, client.received = now, b""
                    client.socket.send(next(client.request.frames))
                else:
                    client.received = data
        return now

    def _collect(self, first: bool) -> None:
        """Receive one response for each client, without sending another request."""
        waiting = set(self.clients)
        deadline = time.monotonic() + RESPONSE_TIMEOUT_S
        while waiting:
            for fd, _ in self.epoll.poll(0.1):
                client = self.clients[fd]
                client.received = self._append_received(client, client.socket.recv(RECEIVE_BYTES))
                if (client.write if first else client.request).is_complete(client.received):
                    client.received = b""
                    waiting.discard(fd)
            if waiting and time.monotonic() > deadline:
                raise Refused(
                    f"{len(waiting)} of {len(self.clients)} clients had no response in {RESPONSE_TIMEOUT_S:g} s"
                )

    def _append_received(self, client: Client, data: bytes) -> bytes:
        if not data:
            raise Refused("the connection was closed")
        return client.received + data


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("protocol", choices=PROTOCOLS, metavar="|".join(PROTOCOLS))
    parser.add_argument("endpoints")
    parser.add_argument("--clients", default="1,64,500")
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--reads", action="store_true")
    parser.add_argument("--tls", type=Path, metavar="DIR", help="use TLS, with ca.pem, client.pem and client.key there")
    options = parser.parse_args(argv)
    tls = tls_context(options.tls, "h2") if options.tls else None
    counts = [int(count) for count in options.clients.split(",")]
    _raise_file_limit(max(counts) + FILES_SPARE)
    results = []
    for clients in counts:
        endpoints = options.endpoints.split(",")
        try:
            with closing(Load(options.reads, tls)) as load:
                load.connect(options.protocol, endpoints, clients, options.value_bytes)
                results.append(asdict(load.run(options.seconds)))
        except Refused as error:
            print(f"generator: {options.protocol}, {clients} clients: {error}", file=sys.stderr)
            return 1
    print(json.dumps(results))
    return 0


def _raise_file_limit(count: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < count:
        resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))


if __name__ == "__main__":
    sys.exit(main())
