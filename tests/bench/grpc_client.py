"""A minimal gRPC and protobuf client, with which the benchmarks call both etcd and food's gateway.

It shares no code with the gateway, and decodes no more of a response than necessary, so it takes little of the
processors that it shares with the servers.
"""

from __future__ import annotations

import itertools
import socket
import struct
from collections import deque
from collections.abc import Iterable
from typing import Any

import hpack
from bench.systems import BenchError

PUT, RANGE, TXN = (f"/etcdserverpb.KV/{name}" for name in ("Put", "Range", "Txn"))
WATCH = "/etcdserverpb.Watch/Watch"
RESPONSE_TIMEOUT_S = 60.0
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS = INITIAL_WINDOW_SIZE = 4
FRAME_HEADER_BYTES, FRAME_BYTES_MAX, DEFAULT_WINDOW = 9, 16_384, 65_535
WINDOW = 1 << 30  # our receive window: larger than any single response


def encode(*fields: tuple[int, int | bytes]) -> bytes:
    """Encode (field number, value) pairs as a protobuf message."""
    return b"".join(
        _varint(number << 3 | 2) + _varint(len(value)) + value
        if isinstance(value, bytes)
        else _varint(number << 3) + _varint(value)
        for number, value in fields
    )


def _varint(number: int) -> bytes:
    found = bytearray()
    while number >= 0x80:
        found.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*found, number])


def decode(message: bytes) -> dict[int, list[Any]]:
    """Decode a message into lists of values by field number. etcd's messages have only integers and bytes."""
    found: dict[int, list[Any]] = {}
    at = 0
    while at < len(message):
        tag, at = _read_varint(message, at)
        value, at = _read_varint(message, at)
        if tag & 7 == 2:
            found.setdefault(tag >> 3, []).append(message[at : at + value])
            at += value
        else:
            found.setdefault(tag >> 3, []).append(value)
    return found


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while data[at] & 0x80:
        value, shift, at = value | (data[at] & 0x7F) << shift, shift + 7, at + 1
    return value | data[at] << shift, at + 1


class Http2:
    """The state of a gRPC connection, without I/O. `feed` raises BenchError when the server rejects a call."""

    def __init__(self, endpoint: str):
        self.endpoint = endpoint
        self._encoder, self._decoder = hpack.Encoder(), hpack.Decoder()
        self._streams = itertools.count(1, 2)
        self._frames, self._rest = [PREFACE], b""
        self._unsent: deque[tuple[int, bytes, bool]] = deque()
        self._first_window = DEFAULT_WINDOW
        self._windows = {0: DEFAULT_WINDOW}  # how much may be sent, by stream; 0 is the connection
        self._received: dict[int, bytearray] = {}
        self._unconfirmed = 0
        self._frame(SETTINGS, 0, 0, struct.pack(">HL", INITIAL_WINDOW_SIZE, WINDOW))
        self._frame(WINDOW_UPDATE, 0, 0, WINDOW.to_bytes(4))

    def open(self, path: str) -> int:
        stream = next(self._streams)
        headers = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", self.endpoint)]
        headers += [("content-type", "application/grpc"), ("te", "trailers")]
        self._frame(HEADERS, END_HEADERS, stream, self._encoder.encode(headers))
        self._windows[stream], self._received[stream] = self._first_window, bytearray()
        return stream

    def send(self, stream: int, message: bytes, last: bool = True) -> None:
        """Queue a message."""
        self._unsent.append((stream, b"\0" + len(message).to_bytes(4) + message, last))

    def feed(self, more: bytes) -> list[tuple[int, bytes]]:
        """Return the messages that these received bytes complete, each with its stream."""
        data, at = self._rest + more, 0
        messages: list[tuple[int, bytes]] = []
        while len(data) >= (end := at + FRAME_HEADER_BYTES + int.from_bytes(data[at : at + 3])):
            kind, flags, stream = struct.unpack_from(">BBL", data, at + 3)
            payload, at = data[at + FRAME_HEADER_BYTES : end], end
            if kind == DATA:
                messages += ((stream, message) for message in self._on_data(stream, payload))
            else:
                self._on_control_frame(kind, flags, stream, payload)
        self._rest = data[at:]
        return messages

    def _on_data(self, stream: int, payload: bytes) -> list[bytes]:
        self._unconfirmed += len(payload)
        if self._unconfirmed > WINDOW // 4:
            self._frame(WINDOW_UPDATE, 0, 0, self._unconfirmed.to_bytes(4))
            self._unconfirmed = 0
        buffer, messages = self._received[stream], []
        buffer += payload
        while len(buffer) >= (size := 5 + int.from_bytes(buffer[1:5])):
            messages.append(bytes(buffer[5:size]))
            del buffer[:size]
        return messages

    def _on_control_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == HEADERS:
            headers = dict(self._decoder.decode(payload))
            if flags & END_STREAM:
                del self._windows[stream], self._received[stream]
                if headers.get("grpc-status") != "0":
                    self._on_refusal(stream, f"{self.endpoint} refused a call: {headers.get('grpc-message')}")
        elif kind == SETTINGS and not flags & ACK:
            first = dict(struct.iter_unpack(">HL", payload)).get(INITIAL_WINDOW_SIZE, self._first_window)
            for opened in self._received:
                self._windows[opened] += first - self._first_window
            self._first_window = first
            self._frame(SETTINGS, ACK, 0, b"")
        elif kind == PING and not flags & ACK:
            self._frame(PING, ACK, 0, payload)
        elif kind == WINDOW_UPDATE and stream in self._windows:
            self._windows[stream] += int.from_bytes(payload)
        elif kind == RST_STREAM and stream in self._received:
            self._on_refusal(stream, f"{self.endpoint} reset a call: {payload!r}")
        elif kind == GOAWAY:
            raise BenchError(f"{self.endpoint} ended the connection: {payload!r}")

    def _on_refusal(self, stream: int, why: str) -> None:
        raise BenchError(why)

    def _frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        self._frames.append(len(payload).to_bytes(3) + struct.pack(">BBL", kind, flags, stream) + payload)

    def output(self) -> bytes:
        """Return what is queued, as far as the server's windows admit it."""
        while self._unsent:
            stream, data, last = self._unsent[0]
            size = min(self._windows[0], self._windows[stream], FRAME_BYTES_MAX, len(data))
            if size <= 0:
                break
            self._frame(DATA, END_STREAM if last and size == len(data) else 0, stream, data[:size])
            self._windows[0] -= size
            self._windows[stream] -= size
            self._unsent.popleft()
            if size < len(data):
                self._unsent.appendleft((stream, data[size:], last))
        frames, self._frames = self._frames, []
        return b"".join(frames)


class Connection(Http2):
    """A blocking gRPC connection."""

    def __init__(self, endpoint: str):
        super().__init__(endpoint)
        host, _, port = endpoint.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), RESPONSE_TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def close(self) -> None:
        self.socket.close()

    def call(self, path: str, request: bytes) -> bytes:
        (response,) = self.calls(path, [request])
        return response

    def calls(self, path: str, requests: Iterable[bytes], at_once: int = 1) -> list[bytes]:
        """Make the calls, up to `at_once` at a time. Return the responses in the order of their arrival."""
        requests, sent = iter(requests), 0
        responses: list[bytes] = []
        while True:
            for request in itertools.islice(requests, at_once - sent + len(responses)):
                self.send(self.open(path), request)
                sent += 1
            if sent == len(responses):
                return responses
            responses += self.receive()

    def receive(self) -> list[bytes]:
        """Send what is queued, wait for data, and return the messages that it completes."""
        if output := self.output():
            self.socket.sendall(output)
        more = self.socket.recv(1 << 20)
        if not more:
            raise BenchError(f"{self.endpoint} closed the connection")
        return [message for _, message in self.feed(more)]
