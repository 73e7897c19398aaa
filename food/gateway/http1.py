"""Etcd's JSON API over HTTP/1.1, and the pages /version, /health, /livez, /readyz and /metrics."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import parse_qs

from food.gateway.api import Api, Method, converted, missing
from food.gateway.errors import (
    FAILED_PRECONDITION,
    INVALID_ARGUMENT,
    NOT_FOUND,
    OUT_OF_RANGE,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    TOO_MANY_REQUESTS,
    UNAUTHENTICATED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    EtcdError,
    unexpected,
)
from food.gateway.events import EventsResponse
from food.gateway.identity import VERSION
from food.gateway.messages import BadMessage, Message, Schema, from_json, to_json
from food.gateway.peer import Peer
from food.gateway.watch_guard import REFUSED
from food.shared.text_file import encoding_of

HEAD_BYTES_MAX = 64 * 1024
HEADS_KEPT = 100  # clients repeat their heads, so the latest ones are not parsed again
LENGTH_DIGITS_MAX = 20  # `int` raises an error for thousands of them
MESSAGES_MAX = 1_000  # in one body
PACKED_KEYS_MAX = 1_000  # at a time
BODY_BYTES_MAX = 6 * 1024 * 1024  # base64 makes four bytes of three
CHUNKS_MAX, CHUNK_LINE_BYTES_MAX = 2_000, 256
VERSIONS = ("/v3/", "/v3beta/", "/v3alpha/")
# By gRPC's code. All others are 500.
STATUS = {INVALID_ARGUMENT: 400, NOT_FOUND: 404, RESOURCE_EXHAUSTED: 429, FAILED_PRECONDITION: 400}
STATUS |= {OUT_OF_RANGE: 400, UNIMPLEMENTED: 501, UNAVAILABLE: 503, PERMISSION_DENIED: 403, UNAUTHENTICATED: 401}
REASONS = {200: "OK", 400: "Bad Request", 403: "Forbidden", 404: "Not Found", 405: "Method Not Allowed"}
REASONS |= {401: "Unauthorized", 413: "Content Too Large", 429: "Too Many Requests", 431: "Headers Too Large"}
REASONS |= {500: "Internal Server Error", 501: "Not Implemented", 503: "Service Unavailable"}
ONLY_PAGES = NOT_FOUND, "food: metrics_port has only /metrics and the health pages: use etcd_port"
JSON, METRICS = "application/json", "text/plain; version=0.0.4; charset=utf-8"
DECODER, ENCODER = json.JSONDecoder(), json.JSONEncoder(separators=(",", ":"))


class Head(NamedTuple):
    """What comes before a request's body."""

    verb: str
    path: str
    query: str
    call: str  # the path without /v3/; "" if it begins otherwise
    keep: bool  # the connection is used again
    chunked: bool
    length: str  # of the body, unless it is chunked
    expects_continue: bool  # the client sends the body only once it is told to
    host: str
    has_origin: bool
    token: str  # the header `token` or `authorization`; "" if there is neither


class BadHttp(Exception):
    """args: the status."""


class Http1:
    """One connection. Requests are answered one at a time."""

    def __init__(self, transport: asyncio.Transport, api: Api, peer: Peer):
        self.peer = peer
        self._transport = transport
        self._api = api
        self._buffer = bytearray()
        self._task: asyncio.Task[None] | None = None
        self._kept = 0  # bytes that `Unfinished` knows of
        self._continued = False
        self._room = asyncio.Event()
        self._room.set()

    def receive(self, data: bytes) -> None:
        self._buffer += data
        if self._task is None:
            self._next()
        elif len(self._buffer) > HEAD_BYTES_MAX:
            self._transport.pause_reading()
        self._keep()

    def _keep(self) -> None:
        """Counts what is in memory of the client's requests, without the one that is being answered."""
        if self._kept != len(self._buffer):
            self._kept = len(self._buffer)
            self._api.unfinished.keep(self, self._kept, self._give_up)

    def _give_up(self) -> None:
        self._buffer.clear()
        if self._task or self._transport.is_closing():
            self._transport.abort()
        else:
            self._refuse(EtcdError(*TOO_MANY_REQUESTS), keep=False)

    def lost(self) -> None:
        self._buffer.clear()
        self._keep()
        if self._task:
            self._task.cancel()

    def paused(self, paused: bool) -> None:
        if paused:
            self._room.clear()
        else:
            self._room.set()

    def _next(self) -> None:
        try:
            request = self._parse()
        except BadHttp as error:
            self._respond(error.args[0], "text/plain", b"", keep=False)
            return
        if request:
            self._task = asyncio.create_task(self._serve(*request))

    async def _serve(self, head: Head, body: bytes) -> None:
        try:
            await self._answer(head, body)
        finally:
            self._task = None
        if not self._transport.is_closing():
            self._transport.resume_reading()
            self._next()
            self._keep()

    def _parse(self) -> tuple[Head, bytes] | None:
        """The next request, if all of it is there. Raises BadHttp."""
        end = self._buffer.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX)
        if end < 0:
            if len(self._buffer) > HEAD_BYTES_MAX:
                raise BadHttp(431)
            return None
        head = _read_head(bytes(self._buffer[:end]))
        found = _dechunked(self._buffer, end + 4) if head.chunked else _counted(self._buffer, end + 4, head.length)
        if found is None:
            if head.expects_continue and not self._continued:
                self._continued = True
                self._write(b"HTTP/1.1 100 Continue\r\n\r\n")
            return None
        self._continued = False
        body, end = found
        del self._buffer[:end]
        return head, body

    async def _answer(self, head: Head, body: bytes) -> None:
        await self._room.wait()  # or else the answers to a client that does not read would fill the memory
        if refusal := self.peer.refusal(head.host, head.has_origin):
            return self._refuse(refusal, keep=False)
        if head.verb == "GET":
            return await self._answer_get(head)
        if head.verb != "POST":
            return self._respond(405, "text/plain", b"", head.keep)
        method = self._api.by_json_path.get(head.call)
        self._api.begin_call(head.token, self.peer.common_name)
        try:
            if method is None:
                raise missing(head.path) if self._api.by_json_path else EtcdError(*ONLY_PAGES)
            messages = _messages(method, body)
            if method.streaming:
                return await self._stream(method, messages, head.keep)
            assert method.unary
            answer = await converted(_encode, method.response, await method.unary(messages[0]))
        except BadMessage as error:
            return self._refuse(EtcdError(INVALID_ARGUMENT, str(error)), head.keep)
        except EtcdError as error:
            return self._refuse(error, head.keep)
        except Exception as error:
            return self._refuse(unexpected(error), False)
        return self._respond(200, JSON, answer, head.keep)

    async def _answer_get(self, head: Head) -> None:
        status, identity = 200, self._api.identity
        match head.path:
            case "/version":
                found: Message = {"etcdserver": VERSION, "etcdcluster": VERSION.rpartition(".")[0] + ".0"}
            case "/health":
                found = identity.health_page(parse_qs(head.query).get("exclude", ()))
                status = 200 if found["health"] == "true" else 503
            case "/livez" | "/readyz":
                if head.path == "/livez" or identity.status.reaches_primary:
                    return self._respond(200, "text/plain", b"ok\n", head.keep)
                return self._respond(503, "text/plain", b"this node reaches no primary\n", head.keep)
            case "/metrics" if self._api.metrics:
                return self._respond(200, METRICS, await self._api.metrics.page(), head.keep)
            case "/metrics":
                text = b"/metrics needs the module prometheus_client: install python3-prometheus-client, restart food\n"
                return self._respond(404, "text/plain", text, head.keep)
            case _:
                return self._respond(404, "text/plain", b"404 page not found\n", head.keep)
        return self._respond(status, JSON, _packed(found), head.keep)

    async def _stream(self, method: Method, messages: Sequence[Message], keep: bool) -> None:
        """One line for each response."""
        assert method.streaming
        begun = False
        try:
            async with aclosing(method.streaming(_each(messages))) as responses:
                async for response in responses:
                    if not begun:
                        self._write(_head(200, JSON, "Transfer-Encoding: chunked", keep))
                        begun = True
                    shaped = response.json() if type(response) is EventsResponse else to_json(method.response, response)
                    self._write_chunk({"result": shaped})
                    is_over = response.get("compact_revision") or response.get("cancel_reason", "").startswith(REFUSED)
                    if is_over and len(messages) == 1:
                        break  # nothing more can come, and Patroni before 4.0.7 would wait for it, with old keys
                    del response, shaped  # an idle stream must not keep a large one
                    await self._room.wait()
        except EtcdError as error:
            if not begun:
                return self._refuse(error, keep)
            codes = {"grpc_code": error.code, "http_code": STATUS.get(error.code, 500)}  # Patroni reads both
            self._write_chunk({"error": _error(error) | codes})
        self._write(b"0\r\n\r\n")
        return None if keep else self._transport.close()

    def _write_chunk(self, found: Message) -> None:
        line = _packed(found) + b"\n"
        self._write(b"%x\r\n%b\r\n" % (len(line), line))

    def _refuse(self, error: EtcdError, keep: bool) -> None:
        self._respond(STATUS.get(error.code, 500), JSON, _packed(_error(error)), keep)

    def _respond(self, status: int, kind: str, body: bytes, keep: bool) -> None:
        self._write(_head(status, kind, f"Content-Length: {len(body)}", keep) + body)
        if not keep:
            self._transport.close()

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():  # the client may have left, and `lost` is called a moment later
            self._transport.write(data)


@lru_cache(HEADS_KEPT)
def _read_head(text: bytes) -> Head:
    """Raises BadHttp."""
    first, *lines = text.decode("latin-1").split("\r\n")
    words = first.split(" ")
    if len(words) != 3 or not words[2].startswith("HTTP/1."):
        raise BadHttp(400)
    headers = {name.strip().lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    path, _, query = words[1].partition("?")
    version = next((version for version in VERSIONS if path.startswith(version)), path)
    return Head(
        verb=words[0],
        path=path,
        query=query,
        call=path.removeprefix(version),
        keep=headers.get("connection", "").lower() != "close" and words[2] != "HTTP/1.0",
        chunked="transfer-encoding" in headers,
        length=headers.get("content-length", "0"),
        expects_continue=headers.get("expect", "").lower() == "100-continue",
        host=headers.get("host", ""),
        has_origin="origin" in headers,
        token=headers.get("token") or headers.get("authorization", ""),
    )


def _counted(buffer: bytearray, start: int, length: str) -> tuple[bytes, int] | None:
    """The body, and where it ends; None if not all of it is there. Raises BadHttp."""
    if not length.isascii() or not length.isdigit() or len(length) > LENGTH_DIGITS_MAX:
        raise BadHttp(400)
    end = start + int(length)
    if end - start > BODY_BYTES_MAX:
        raise BadHttp(413)
    return (bytes(buffer[start:end]), end) if len(buffer) >= end else None


def _dechunked(buffer: bytearray, start: int) -> tuple[bytes, int] | None:
    """The same for a body in chunks. It is read anew with each piece that arrives, so their number is limited."""
    body, at = bytearray(), start
    for _ in range(CHUNKS_MAX):
        line = buffer.find(b"\r\n", at, at + CHUNK_LINE_BYTES_MAX)
        if line < 0:
            if len(buffer) - at >= CHUNK_LINE_BYTES_MAX:
                raise BadHttp(400)
            return None
        digits = bytes(buffer[at:line]).partition(b";")[0].strip()
        if not digits or digits.strip(b"0123456789abcdefABCDEF"):
            raise BadHttp(400)
        size, at = int(digits, 16), line + 2
        if len(body) + size > BODY_BYTES_MAX:
            raise BadHttp(413)
        if size == 0:  # after it there may be more headers, up to an empty line
            end = buffer.find(b"\r\n\r\n", line)
            if end < 0 and len(buffer) - line > HEAD_BYTES_MAX:
                raise BadHttp(431)
            return (bytes(body), end + 4) if end >= 0 else None
        if len(buffer) < at + size + 2:
            return None
        body += buffer[at : at + size]
        at += size + 2
        if buffer[at - 2 : at] != b"\r\n":
            raise BadHttp(400)
    raise BadHttp(413)


def _head(status: int, kind: str, length: str, keep: bool) -> bytes:
    close = "" if keep else "Connection: close\r\n"
    text = f"HTTP/1.1 {status} {REASONS[status]}\r\nContent-Type: {kind}\r\n{length}\r\n{close}\r\n"
    return text.encode()


def _encode(schema: Schema, message: Message) -> bytes:
    return _packed(to_json(schema, message))


def _packed(found: Message) -> bytes:
    keys = found.get("kvs", ())
    if len(keys) <= PACKED_KEYS_MAX:
        return ENCODER.encode(found).encode()
    # While the encoder runs, no other thread does, and the guardian would kill the process.
    parts = [keys[at : at + PACKED_KEYS_MAX] for at in range(0, len(keys), PACKED_KEYS_MAX)]
    packed = b",".join(ENCODER.encode(part).encode()[1:-1] for part in parts)
    return _packed({**found, "kvs": []}).replace(b'"kvs":[]', b'"kvs":[%b]' % packed, 1)


def _error(error: EtcdError) -> Message:
    return {"error": error.text, "message": error.text, "code": error.code}


def _messages(method: Method, body: bytes) -> list[Message]:
    """A body holds one message, or several for a stream. Raises BadMessage."""
    found: list[Message] = []
    try:
        text, at = body.decode(encoding_of(body)).strip() or "{}", 0
        while at < len(text):
            if len(found) >= MESSAGES_MAX:
                raise BadMessage(f"a body has at most {MESSAGES_MAX} messages")
            given, at = DECODER.raw_decode(text, at)
            found.append(from_json(method.request, given))
            while text[at : at + 1].isspace():
                at += 1
    except BadMessage:
        raise
    except RecursionError:
        raise BadMessage("the body is nested too deeply") from None
    except ValueError as error:
        raise BadMessage(f"the body is not JSON in UTF-8: {error}") from None
    return found


async def _each(messages: Sequence[Message]) -> AsyncGenerator[Message, None]:
    for message in messages:
        yield message
