"""A server for gRPC over HTTP/2. RFC 9113 defines the frames; python3-hpack decodes the headers."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from struct import Struct
from typing import NamedTuple, cast
from urllib.parse import quote

from hpack import Decoder, HPACKError

from food.gateway.answer_room import READS_MAX, WRITES_MAX, AnswerRoom, Call
from food.gateway.api import Api, Method, converted, missing
from food.gateway.errors import INTERNAL, RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS, EtcdError, unexpected
from food.gateway.events import EventsResponse
from food.gateway.messages import BadMessage, Message, decode, encode
from food.gateway.peer import Peer

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM = ACK = 0x1
END_HEADERS, PADDED, PRIORITY_GIVEN = 0x4, 0x8, 0x20
SETTING_STREAMS, SETTING_WINDOW, SETTING_FRAME = 3, 4, 5
# HTTP/2's error codes
PROTOCOL_ERROR, FLOW_CONTROL_ERROR, FRAME_SIZE_ERROR, COMPRESSION_ERROR, ENHANCE_YOUR_CALM = 1, 3, 6, 9, 11

FRAME_BYTES_MAX = 16_384  # that we accept; clients may accept more
HEADER_BYTES_MAX = 64 * 1024
MESSAGE_BYTES_MAX = 4 * 1024 * 1024
WINDOW_BYTES = MESSAGE_BYTES_MAX + 1024  # so a whole request fits without an update
STREAMS_MAX = 10_000  # of one connection. Java's client opens one for each watch; with none left, its calls wait
WINDOW_LIMIT = 2**31 - 1
FLUSH_BYTES = 256 * 1024  # of streams' responses that are sent together
REQUEST_BYTES = 64  # that a request takes in memory besides its content

_HEAD = Struct(">HBBBL")  # a frame's length (16 + 8 bits), type, flags, stream
_SETTING = Struct(">HL")
_NUMBER = Struct(">L")
_PREFIX = Struct(">BL")  # of a gRPC message: compressed or not, length


def frame(kind: int, flags: int, stream: int, payload: bytes | memoryview = b"") -> bytes:
    return _HEAD.pack(len(payload) >> 8, len(payload) & 0xFF, kind, flags, stream) + payload


def literal(name: bytes, value: bytes) -> bytes:
    """A header that is not added to the client's table, so that it can be encoded once for all clients."""
    return b"\0" + _text(name) + _text(value)


def _text(text: bytes) -> bytes:
    if len(text) < 127:
        return bytes([len(text)]) + text
    size, rest = bytearray([127]), len(text) - 127
    while rest >= 0x80:
        size.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*size, rest]) + text


RESPONSE = b"\x88" + literal(b"content-type", b"application/grpc")  # 0x88: status 200
SUCCESS = literal(b"grpc-status", b"0")


class BadConnection(Exception):
    """The client breaks the protocol. args: the error code for GOAWAY."""


class Head(NamedTuple):
    """What counts of a call's headers."""

    path: str
    has_origin: bool
    token: str  # the header `token` or `authorization`; "" if there is neither


class Stream:
    __slots__ = (
        "begun",
        "blocked",
        "drained",
        "ended",
        "id",
        "kept",
        "method",
        "news",
        "received",
        "requests",
        "task",
        "token",
        "unread",
        "waiting",
        "window",
    )

    def __init__(self, number: int, window: int, method: Method | None, token: str):
        self.id = number
        self.token = token
        self.window = window  # how many bytes the client still accepts
        self.method = method
        self.received = bytearray()
        self.unread = 0  # bytes received for which the client may not send others yet
        self.requests: deque[bytes] = deque()
        self.waiting = 0  # bytes that they take
        self.kept = 0  # bytes that `Unfinished` knows of
        self.begun = False  # the response's first headers were sent
        self.ended = False  # by the client
        self.news = asyncio.Event() if method is None or method.streaming else None
        self.task: asyncio.Task[object] | None = None
        self.blocked: deque[tuple[int, int, memoryview]] = deque()  # frames that wait for room: type, flags, payload
        self.drained: asyncio.Event | None = None

    async def drain(self) -> None:
        """Waits until the blocked frames were sent."""
        self.drained = asyncio.Event()
        await self.drained.wait()


class Http2:
    """One connection. `receive` expects all its bytes, also the preface."""

    def __init__(self, transport: asyncio.Transport, api: Api, peer: Peer):
        self.peer = peer
        self._transport = transport
        self._api = api
        self._decoder = Decoder(max_header_list_size=HEADER_BYTES_MAX)
        self._last_block: bytes | None = None
        self._last_head = Head("", False, "")
        self._rest = b""  # of what was received: the beginning of a frame
        self._begun = False
        self._streams: dict[int, Stream] = {}
        self._last = 0
        self._headers: tuple[int, int, bytes] | None = None  # stream, flags and block, if CONTINUATION must follow
        self._window = self._first_window = 65_535
        self._frame_max = FRAME_BYTES_MAX
        self._unread = 0
        self._written: list[bytes] = []  # frames written in one turn of the event loop are sent together
        self._streamed = 0  # bytes of streams' responses among them
        self._writable = asyncio.Event()  # the socket takes more
        self._writable.set()
        reads, writes = AnswerRoom(READS_MAX), AnswerRoom(WRITES_MAX)
        # A small request may get one of these in any size.
        self._rooms = {"RangeResponse": reads, "TxnResponse": writes, "DeleteRangeResponse": writes}
        self._receiving = True  # if so, `receive` sends them at its end
        settings = ((SETTING_STREAMS, STREAMS_MAX), (SETTING_WINDOW, WINDOW_BYTES))
        self._write(frame(SETTINGS, 0, 0, b"".join(_SETTING.pack(*setting) for setting in settings)))
        self._write(frame(WINDOW_UPDATE, 0, 0, _NUMBER.pack(WINDOW_BYTES * 4)))

    def receive(self, data: bytes) -> None:
        self._receiving = True
        try:
            self._read_frames(self._rest + data)
        except (BadConnection, IndexError, HPACKError) as error:
            reason = error.args[0] if isinstance(error, BadConnection) else COMPRESSION_ERROR
            self._write(frame(GOAWAY, 0, 0, _NUMBER.pack(self._last) + _NUMBER.pack(reason)))
            self._flush()
            self._transport.close()
        self._receiving = False
        self._flush()

    def _read_frames(self, data: bytes) -> None:
        at = 0
        if not self._begun and len(data) >= len(PREFACE):
            self._begun, at = True, len(PREFACE)
        while self._begun and len(data) - at >= 9:
            high, low, kind, flags, number = _HEAD.unpack_from(data, at)
            end = at + 9 + (high << 8 | low)
            if end - at - 9 > FRAME_BYTES_MAX:
                raise BadConnection(FRAME_SIZE_ERROR)
            if end > len(data):
                break
            self._on_frame(kind, flags, number & WINDOW_LIMIT, data[at + 9 : end])
            at = end
        self._rest = data[at:]

    def lost(self) -> None:
        self._writable.set()  # calls that were answered may wait for it
        for stream in [*self._streams.values()]:
            self._forget(stream)

    def paused(self, paused: bool) -> None:
        """While the client does not read, we accept no more requests from it."""
        if paused:
            self._writable.clear()
            self._transport.pause_reading()
        else:
            self._writable.set()
            self._transport.resume_reading()

    # --- Frames ---

    def _on_frame(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        if self._headers and kind != CONTINUATION:
            raise BadConnection(PROTOCOL_ERROR)
        if kind == DATA:
            self._on_data(flags, number, payload)
        elif kind == HEADERS:
            payload = _unpadded(flags, payload)
            self._on_headers(number, flags, payload[5:] if flags & PRIORITY_GIVEN else payload)
        elif kind == CONTINUATION:
            if not self._headers or self._headers[0] != number:
                raise BadConnection(PROTOCOL_ERROR)
            _, first_flags, block = self._headers
            self._headers = None
            self._on_headers(number, first_flags | flags & END_HEADERS, block + payload)
        elif kind == WINDOW_UPDATE:
            self._on_window(number, payload)
        elif kind == RST_STREAM:
            if stream := self._streams.get(number):
                self._forget(stream)
        elif kind == SETTINGS and not flags & ACK:
            self._on_settings(payload)
        elif kind == PING and not flags & ACK:
            self._write(frame(PING, ACK, 0, payload))

    def _on_settings(self, payload: bytes) -> None:
        if len(payload) % _SETTING.size:
            raise BadConnection(FRAME_SIZE_ERROR)
        for name, value in _SETTING.iter_unpack(payload):
            if name == SETTING_WINDOW:
                for stream in self._streams.values():
                    stream.window += value - self._first_window
                self._first_window = value
            elif name == SETTING_FRAME:
                self._frame_max = min(max(value, FRAME_BYTES_MAX), 1 << 20)
        self._write(frame(SETTINGS, ACK, 0))
        self._send_blocked()

    def _on_window(self, number: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise BadConnection(FRAME_SIZE_ERROR)
        more = _NUMBER.unpack(payload)[0] & WINDOW_LIMIT
        if number == 0:
            self._window += more
            if self._window > WINDOW_LIMIT:
                raise BadConnection(FLOW_CONTROL_ERROR)
            self._send_blocked()
        elif stream := self._streams.get(number):
            stream.window += more
            self._send_some(stream)

    def _on_headers(self, number: int, flags: int, block: bytes) -> None:
        if len(block) > HEADER_BYTES_MAX:
            raise BadConnection(ENHANCE_YOUR_CALM)
        if not flags & END_HEADERS:
            self._headers = number, flags, block
            return None
        path, has_origin, token = self._head(block)
        if stream := self._streams.get(number):  # trailers
            return self._on_end(stream)
        if number <= self._last or not number % 2:
            raise BadConnection(PROTOCOL_ERROR)
        self._last = number
        refusal = self.peer.refusal("", has_origin)  # no browser speaks HTTP/2 without TLS, so any name will do
        method = None if refusal else self._api.by_path.get(path)
        stream = self._streams[number] = Stream(number, self._first_window, method, token)
        if method is None:
            return self._refuse(stream, refusal or missing(path))
        if len(self._streams) > STREAMS_MAX:
            return self._refuse(stream, EtcdError(*TOO_MANY_REQUESTS))
        if method.streaming:
            stream.task = asyncio.create_task(self._stream(stream))
        return self._on_end(stream) if flags & END_STREAM else None

    def _head(self, block: bytes) -> Head:
        """Decodes the headers. When a client repeats a call, each header is one byte, above 0x80: its index in the
        connection's table. Decoding that does not change the table, so an equal block need not be decoded again."""
        if block != self._last_block:
            headers = dict(cast("list[tuple[bytes, bytes]]", self._decoder.decode(block, raw=True)))
            head = Head(
                headers.get(b":path", b"").decode("ascii", "replace"),
                b"origin" in headers,
                (headers.get(b"token") or headers.get(b"authorization", b"")).decode("latin-1"),
            )
            only_indexes = min(block, default=0) > 0x80 and max(block) < 0xFF
            self._last_block, self._last_head = (block if only_indexes else None), head
        return self._last_head

    def _on_data(self, flags: int, number: int, payload: bytes) -> None:
        size = len(payload)
        self._unread += size
        if self._unread > WINDOW_BYTES:
            self._write(frame(WINDOW_UPDATE, 0, 0, _NUMBER.pack(self._unread)))
            self._unread = 0
        stream = self._streams.get(number)
        if stream is None or stream.ended:
            return None  # we have ended it already, or the client has
        received = stream.received
        received += _unpadded(flags, payload)
        while len(received) >= 5:
            compressed, length = _PREFIX.unpack_from(received)
            if compressed or length > MESSAGE_BYTES_MAX:
                return self._give_up(stream, RESOURCE_EXHAUSTED, "food: the message is compressed, or too large")
            if len(received) < 5 + length:
                break
            stream.requests.append(bytes(received[5 : 5 + length]))
            stream.waiting += REQUEST_BYTES + length
            del received[: 5 + length]
            if stream.news:
                stream.news.set()
        if flags & END_STREAM:
            self._on_end(stream)
            if not stream.news:
                return None  # `_answer` takes it in the next turn of the event loop
        else:
            stream.unread += size
            self._give_room(stream)
        return self._keep(stream)

    def _keep(self, stream: Stream) -> None:
        """Counts what is in memory of the client's requests."""
        size = len(stream.received) + stream.waiting
        if size != stream.kept:
            stream.kept = size
            self._api.unfinished.keep(stream, size, partial(self._give_up, stream, *TOO_MANY_REQUESTS))

    def _release(self, stream: Stream) -> None:
        stream.received.clear()
        stream.requests.clear()
        stream.waiting = 0
        self._keep(stream)

    def _give_up(self, stream: Stream, code: int, text: str) -> None:
        stream.blocked.clear()  # or else the refusal would wait for a client that does not read
        self._refuse(stream, EtcdError(code, text))

    def _give_room(self, stream: Stream) -> None:
        """Lets the client send more, but not before its requests have been taken: they are kept in memory."""
        if stream.unread > WINDOW_BYTES // 2 and not stream.requests:
            self._write(frame(WINDOW_UPDATE, 0, stream.id, _NUMBER.pack(stream.unread)))
            stream.unread = 0

    def _on_end(self, stream: Stream) -> None:
        """The client has sent everything."""
        stream.ended = True
        if stream.news:
            stream.news.set()
        elif not stream.task:
            assert stream.method
            room = self._rooms.get(stream.method.response.name)
            stream.task = asyncio.create_task(self._answer_in_turn(stream, room) if room else self._answer(stream))

    # --- Calls ---

    async def _answer_in_turn(self, stream: Stream, room: AnswerRoom) -> None:
        """The call keeps its room until the answer has left: a client may ask for much, and never read."""
        call = Call(room)
        try:
            await room.enter(call)
            size = await self._answer(stream)
            room.resize(call, size)
            if size >= FRAME_BYTES_MAX:
                self._flush()
            if stream.blocked:
                await stream.drain()
            while not self._writable.is_set():
                await self._writable.wait()
        finally:
            room.leave(call)

    async def _answer(self, stream: Stream) -> int:
        """Returns the size of the answer."""
        method = stream.method
        assert method and method.unary
        self._api.begin_call(stream.token, self.peer.common_name)
        try:
            sent = stream.requests[0] if stream.requests else b""
            self._release(stream)  # from here on it may be executed, so nobody may refuse it
            request = decode(method.request, sent)
            message = await converted(encode, method.response, await method.unary(request))
        except EtcdError as error:
            self._refuse(stream, error)
        except BadMessage as error:
            self._refuse(stream, EtcdError(INTERNAL, f"grpc: {error}"))
        except Exception as error:
            self._refuse(stream, unexpected(error))
        else:
            self._respond(stream, _PREFIX.pack(0, len(message)) + message)
            return len(message)
        return 0

    def _respond(self, stream: Stream, message: bytes) -> None:
        parts = (HEADERS, END_HEADERS, RESPONSE), (DATA, 0, message), (HEADERS, END_HEADERS | END_STREAM, SUCCESS)
        if len(message) > min(self._window, stream.window, self._frame_max):
            for part in parts:
                self._send(stream, *part)
            return
        # Nearly every response fits. It leaves at once, unless the responses to other calls may join it in one write.
        self._window -= len(message)
        del self._streams[stream.id]
        write = self._write if self._streams else self._write_now
        write(b"".join([frame(kind, flags, stream.id, payload) for kind, flags, payload in parts]))

    async def _stream(self, stream: Stream) -> None:
        method = stream.method
        assert method and method.streaming
        self._api.begin_call(stream.token, self.peer.common_name)
        try:
            async with aclosing(method.streaming(self._requests(stream))) as responses:
                async for response in responses:
                    # A window says nothing about the socket: nginx gives 2 GiB, whether or not its client reads.
                    while not self._writable.is_set():
                        await self._writable.wait()
                    self._send_response(stream, method, response)
                    del response  # an idle stream must not keep a large one
                    if flushes := self._streamed >= FLUSH_BYTES:
                        self._flush()  # only then does the socket say that it is full
                    if stream.blocked:
                        await stream.drain()
                    elif flushes:
                        await asyncio.sleep(0)  # other clients are served, too
        except EtcdError as error:
            self._refuse(stream, error)
        except BadMessage as error:
            self._refuse(stream, EtcdError(INTERNAL, f"grpc: {error}"))
        except Exception as error:
            self._refuse(stream, unexpected(error))
        else:
            self._end(stream, SUCCESS)

    def _send_response(self, stream: Stream, method: Method, response: Message) -> None:
        if not stream.begun:
            self._send(stream, HEADERS, END_HEADERS, RESPONSE)
            stream.begun = True
        message = response.protobuf() if type(response) is EventsResponse else encode(method.response, response)
        self._send(stream, DATA, 0, _PREFIX.pack(0, len(message)) + message)
        self._streamed += len(message)

    async def _requests(self, stream: Stream) -> AsyncGenerator[Message, None]:
        assert stream.method and stream.news
        while True:
            while stream.requests:
                sent = stream.requests.popleft()
                stream.waiting -= REQUEST_BYTES + len(sent)
                self._keep(stream)
                yield decode(stream.method.request, sent)
            self._give_room(stream)
            if stream.ended:
                return
            stream.news.clear()
            await stream.news.wait()

    def _refuse(self, stream: Stream, error: EtcdError) -> None:
        text = quote(error.text, safe=" !#$&'()*+,/:;=?@[]").encode()
        self._end(stream, literal(b"grpc-status", b"%d" % error.code) + literal(b"grpc-message", text))

    def _end(self, stream: Stream, trailers: bytes) -> None:
        self._send(stream, HEADERS, END_HEADERS | END_STREAM, trailers if stream.begun else RESPONSE + trailers)

    # --- Sending, as far as the client's windows allow ---

    def _send(self, stream: Stream, kind: int, flags: int, payload: bytes) -> None:
        if stream.id not in self._streams:
            return
        if stream.blocked or (kind == DATA and len(payload) > min(self._window, stream.window, self._frame_max)):
            stream.blocked.append((kind, flags, memoryview(payload)))  # to cut a view copies nothing
            self._send_some(stream)
        else:
            self._write_frame(stream, kind, flags, payload)

    def _write_frame(self, stream: Stream, kind: int, flags: int, payload: bytes | memoryview) -> None:
        if kind == DATA:
            self._window -= len(payload)
            stream.window -= len(payload)
        self._write(frame(kind, flags, stream.id, payload))
        if flags & END_STREAM:
            if not stream.ended:  # tell the client to send no more
                self._write(frame(RST_STREAM, 0, stream.id, _NUMBER.pack(0)))
            self._forget(stream)

    def _write(self, data: bytes) -> None:
        if not self._written and not self._receiving:
            asyncio.get_running_loop().call_soon(self._flush)
        self._written.append(data)

    def _flush(self) -> None:
        if self._written:
            self._write_now(b"".join(self._written))
            self._written.clear()
        self._streamed = 0

    def _write_now(self, data: bytes) -> None:
        if not self._transport.is_closing():  # the client may have left, and `lost` is called a moment later
            self._transport.write(data)

    def _send_blocked(self) -> None:
        blocked = [stream for stream in self._streams.values() if stream.blocked]
        for stream in sorted(blocked, key=lambda stream: len(stream.blocked[0][2])):  # small answers first
            self._send_some(stream)

    def _send_some(self, stream: Stream) -> None:
        blocked = stream.blocked
        while blocked:
            kind, flags, payload = blocked[0]
            if kind == DATA:
                room = min(self._window, stream.window, self._frame_max)
                if room < len(payload):
                    if room <= 0:
                        return
                    blocked[0] = kind, flags, payload[room:]
                    self._write_frame(stream, kind, 0, payload[:room])
                    continue
            blocked.popleft()
            self._write_frame(stream, kind, flags, payload)
        if stream.drained:
            stream.drained.set()

    def _forget(self, stream: Stream) -> None:
        self._streams.pop(stream.id, None)
        self._release(stream)
        stream.blocked.clear()
        if stream.task and stream.task is not asyncio.current_task():
            stream.task.cancel()


def _unpadded(flags: int, payload: bytes) -> bytes:
    if not flags & PADDED:
        return payload
    if payload[0] >= len(payload):
        raise BadConnection(PROTOCOL_ERROR)
    return payload[1 : len(payload) - payload[0]]
