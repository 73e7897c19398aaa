"""Send one call to a gateway over TLS, by any of its protocols, and read the responses as the JSON API has them."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from collections.abc import Iterator
from typing import Any

from processes.gateway.call_outcomes import JSON_PATHS, METHODS, UPGRADE
from support.http2_wire import grpc_fields, prefixed
from support.waiting import HANG_TIMEOUT_S
from wsproto.connection import Connection, ConnectionType
from wsproto.events import CloseConnection, TextMessage

from food.gateway.proto.messages import Message, decode, encode, to_json
from food.gateway.proto.methods import BIDIRECTIONAL
from food.gateway.transport import frames
from food.gateway.transport.frames import frame
from food.gateway.transport.header_blocks import BlockDecoder, literal

GRPC, JSON, JSON_2, WEBSOCKET = "gRPC", "JSON", "JSON over HTTP/2", "WebSocket"


def protocols_of(name: str) -> list[str]:
    return [GRPC, JSON, JSON_2, WEBSOCKET] if id(METHODS[name][1]) in JSON_PATHS else [GRPC]


class Call:
    """A call on its own connection. An error arrives as a response with the fields `code` and `message`."""

    def __init__(self, endpoint: str, context: ssl.SSLContext, protocol: str, name: str, token: str = ""):
        host, _, port = endpoint.partition(":")
        self._socket = context.wrap_socket(
            socket.create_connection((host, int(port)), HANG_TIMEOUT_S), server_hostname=host
        )
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        self._file = self._socket.makefile("rb")
        self._protocol, self._name, self._has_begun = protocol, name, False
        self._path, self._method = METHODS[name]
        if protocol != GRPC:
            self._path = JSON_PATHS[id(self._method)]
        self._fields = [("authorization", token)] if token else []
        self._websocket = Connection(ConnectionType.CLIENT)
        read = {JSON: self._read_http1, WEBSOCKET: self._read_websocket}.get(protocol, self._read_http2)
        self._responses = read()

    def close(self) -> None:
        self._responses.close()
        self._file.close()
        self._socket.close()

    def send(self, request: Message) -> Call:
        """Send the request. Only a bidirectional call over gRPC or WebSocket takes more than one."""
        text = json.dumps(to_json(self._method.request, request)).encode()
        if self._protocol == JSON:
            self._socket.sendall(self._http1_head("POST", [("content-length", len(text))]) + text)
        elif self._protocol == WEBSOCKET:
            if not self._has_begun:
                self._socket.sendall(self._http1_head("GET", UPGRADE))
                assert b" 101 " in (line := self._file.readline() or self._closed()), line
                while self._file.readline().strip():
                    pass
            self._socket.sendall(self._websocket.send(TextMessage(text.decode())))
        else:
            self._send_http2(prefixed(encode(self._method.request, request)) if self._protocol == GRPC else text)
        self._has_begun = True
        return self

    def receive(self) -> dict[str, Any]:
        """Return the next response. Raise OSError if the connection ends first."""
        response = next(self._responses, None) or self._closed()
        if "error" in response:
            error = response["error"] if isinstance(response["error"], dict) else response
            return {"code": error.get("grpc_code") or error["code"], "message": error["message"]}
        return response.get("result", response)

    def _closed(self) -> Any:
        raise ConnectionResetError("the gateway has closed the connection")

    def _http1_head(self, verb: str, fields: list[tuple[str, Any]]) -> bytes:
        lines = [f"{verb} {self._path} HTTP/1.1", "host: gateway"]
        lines += [f"{name}: {value}" for name, value in fields + self._fields]
        return "\r\n".join([*lines, "", ""]).encode()

    def _send_http2(self, body: bytes) -> None:
        if not self._has_begun:
            fields = grpc_fields(self._path)[: None if self._protocol == GRPC else -1] + self._fields
            block = b"".join(literal(name.encode(), value.encode()) for name, value in fields)
            self._socket.sendall(
                frames.PREFACE + frame(frames.SETTINGS, 0, 0) + frame(frames.HEADERS, frames.END_HEADERS, 1, block)
            )
        stays_open = self._protocol == GRPC and self._name in BIDIRECTIONAL
        self._socket.sendall(frame(frames.DATA, 0 if stays_open else frames.END_STREAM, 1, body))

    def _read_http1(self) -> Iterator[Any]:
        with http.client.HTTPResponse(self._socket) as response:
            response.begin()
            yield from map(json.loads, response)

    def _read_websocket(self) -> Iterator[Any]:
        text = ""
        while data := self._file.read1():
            self._websocket.receive_data(data)
            for event in self._websocket.events():
                if isinstance(event, CloseConnection):
                    return
                text += event.data
                if event.message_finished:
                    yield json.loads(text)
                    text = ""

    def _read_http2(self) -> Iterator[Any]:
        decoder, body = BlockDecoder(), b""
        while header := self._file.read(9):
            high, low, kind, flags, _ = frames.FRAME_HEADER.unpack(header)
            payload = self._file.read(high << 8 | low)
            if kind == frames.HEADERS and int((fields := dict(decoder.decode(payload)[0])).get(b"grpc-status", 0)):
                yield {"error": {"code": int(fields[b"grpc-status"]), "message": fields[b"grpc-message"].decode()}}
            if kind != frames.DATA:
                continue
            body += payload
            if self._protocol == GRPC:
                while len(body) >= (end := 5 + int.from_bytes(body[1:5])):
                    yield {"result": to_json(self._method.response, decode(self._method.response, body[5:end]))}
                    body = body[end:]
            elif body.endswith(b"\n") or (body and flags & frames.END_STREAM):
                yield from map(json.loads, body.splitlines())
                body = b""
            if payload:
                more = frames.NUMBER.pack(len(payload))
                self._socket.sendall(b"".join(frame(frames.WINDOW_UPDATE, 0, stream, more) for stream in (0, 1)))
