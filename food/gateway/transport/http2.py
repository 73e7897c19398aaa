"""A server for HTTP/2: reads a connection's frames, and keeps the states of its streams as RFC 9113 says.

frames.py         the frames' forms
header_blocks.py  decodes the headers; headers.py says what they mean
http2_streams.py  keeps requests, and sends responses
grpc_calls.py     answers a stream that is a call of gRPC
http2_json.py     answers all others
"""

from __future__ import annotations

import asyncio

from food.gateway.api import Api
from food.gateway.proto.headers import (
    HEADER_BYTES_MAX,
    HttpError,
    RequestHeaders,
    check_http2_fields,
    parse_http2_headers,
)
from food.gateway.transport.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    ENHANCE_YOUR_CALM,
    FLOW_CONTROL_ERROR,
    FRAME_BYTES_MAX,
    FRAME_HEADER,
    FRAME_SIZE_ERROR,
    GOAWAY,
    HEADERS,
    LOW_31_BITS,
    NUMBER,
    PADDED,
    PING,
    PREFACE,
    PRIORITY_GIVEN,
    PROTOCOL_ERROR,
    REFUSED_STREAM,
    RST_STREAM,
    SETTING,
    SETTING_FRAME,
    SETTING_HEADERS,
    SETTING_STREAMS,
    SETTING_TABLE,
    SETTING_WINDOW,
    SETTINGS,
    STREAM_CLOSED,
    WINDOW_LIMIT,
    WINDOW_UPDATE,
    Http2ConnectionError,
    check_control,
    frame,
    parse_settings,
    strip_padding,
)
from food.gateway.transport.grpc_calls import GrpcCalls
from food.gateway.transport.header_blocks import TABLE_BYTES, BlockDecoder, literal
from food.gateway.transport.http2_json import JsonCalls
from food.gateway.transport.http2_streams import WINDOW_BYTES, Stream, Streams
from food.gateway.transport.peer import Peer

STREAMS_MAX = 10_000  # of one connection. Java's client opens one for each watch; with none left, its calls wait
SENT_FRAME_BYTES_MAX = 1 << 20
OUR_SETTINGS = (SETTING_STREAMS, STREAMS_MAX), (SETTING_WINDOW, WINDOW_BYTES), (SETTING_HEADERS, HEADER_BYTES_MAX)


class Http2:
    """One connection. `receive` expects all its bytes, also the preface."""

    def __init__(self, transport: asyncio.Transport, api: Api, peer: Peer):
        self.peer = peer
        self._transport = transport
        self._streams = streams = Streams(transport, api.request_buffers)
        self._grpc, self._json = GrpcCalls(streams, api, peer), JsonCalls(streams, api, peer)
        self._decoder = BlockDecoder()
        self._repeatable: tuple[bytes, RequestHeaders, bytes | None] | None = (
            None  # the last block, its head and its timeout
        )
        self._rest = b""  # of what was received: the beginning of a frame
        self._begun = self._failed = False
        self._last = 0  # the highest number of a stream
        self._headers: tuple[int, int, bytes] | None = None  # flags, stream and block, if CONTINUATION must follow
        self._unread = 0
        self._widened = self._first_window_changed = False  # by what is being received
        streams.write(frame(SETTINGS, 0, 0, b"".join(SETTING.pack(*setting) for setting in OUR_SETTINGS)))
        streams.write(frame(WINDOW_UPDATE, 0, 0, NUMBER.pack(WINDOW_BYTES * 4)))

    def receive(self, data: bytes) -> None:
        if self._failed:
            return
        streams = self._streams
        streams.receiving = True
        try:
            self._read_frames(self._rest + data)
            if self._widened:
                self._use_windows()
        except Http2ConnectionError as error:
            code, cause = error.args
            streams.write(frame(GOAWAY, 0, 0, NUMBER.pack(self._last) + NUMBER.pack(code) + f"food: {cause}".encode()))
            streams.flush()
            self._failed = True
            self.lost()  # no answer could be sent, so no call begins
            self._transport.close()
        streams.receiving = False
        streams.flush()

    def lost(self) -> None:
        self._streams.writable.set()  # calls that were answered may wait for it
        self._grpc.close()
        for stream in [*self._streams.open.values()]:
            self._streams.forget(stream)

    def paused(self, paused: bool) -> None:
        """While the client does not read, we accept no more requests from it."""
        if paused:
            self._streams.writable.clear()
            self._transport.pause_reading()
        else:
            self._streams.writable.set()
            self._transport.resume_reading()

    def _read_frames(self, data: bytes) -> None:
        at, size = 0 if self._begun else self._read_preface(data), len(data)
        while self._begun and size - at >= 9:
            high, low, kind, flags, number = FRAME_HEADER.unpack_from(data, at)
            length = high << 8 | low
            if length > FRAME_BYTES_MAX:
                raise Http2ConnectionError(FRAME_SIZE_ERROR, f"a frame has at most {FRAME_BYTES_MAX} bytes")
            end = at + 9 + length
            if end > size:
                break
            payload, at = data[at + 9 : end], end
            number &= LOW_31_BITS
            if self._headers:
                self._on_continuation(kind, flags, number, payload)
            elif kind == DATA:
                self._on_data(flags, number, payload)
            elif kind == HEADERS:
                block = strip_padding(kind, flags, number, payload) if flags & (PADDED | PRIORITY_GIVEN) else payload
                self._on_headers(flags, number, block)
            else:
                self._on_control(kind, flags, number, payload)
        self._rest = data[at:]

    def _read_preface(self, data: bytes) -> int:
        """Returns where the frames begin, once the head of the first one is there."""
        if not PREFACE.startswith(data[: len(PREFACE)]):
            raise Http2ConnectionError(PROTOCOL_ERROR, "this is not the preface of HTTP/2")
        if len(data) < len(PREFACE) + FRAME_HEADER.size:
            return 0
        _, _, kind, flags, _ = FRAME_HEADER.unpack_from(data, len(PREFACE))
        if kind != SETTINGS or flags & ACK:
            raise Http2ConnectionError(PROTOCOL_ERROR, "the first frame must be SETTINGS")
        self._begun = True
        return len(PREFACE)

    def _check_was_opened(self, number: int) -> None:
        if number > self._last or not number & 1:
            raise Http2ConnectionError(PROTOCOL_ERROR, f"stream {number} was never opened")

    # --- Requests ---

    def _on_continuation(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        assert self._headers
        first_flags, first_number, block = self._headers
        if kind != CONTINUATION or number != first_number:
            raise Http2ConnectionError(PROTOCOL_ERROR, "another frame interrupts the headers")
        if len(block) + len(payload) > HEADER_BYTES_MAX:
            raise Http2ConnectionError(ENHANCE_YOUR_CALM, f"the headers have at most {HEADER_BYTES_MAX} bytes")
        self._headers = None
        self._on_headers(first_flags | flags & END_HEADERS, number, block + payload)

    def _on_headers(self, flags: int, number: int, block: bytes) -> None:
        if not flags & END_HEADERS:
            self._headers = flags, number, block
            return None
        if number <= self._last or not number & 1:
            return self._on_trailers(flags, number, block)
        self._last, streams = number, self._streams
        if self._repeatable and self._repeatable[0] == block:
            _, head, timeout = self._repeatable
        else:
            self._repeatable = None
            fields, timeout = self._decoder.decode(block)
            try:
                head = parse_http2_headers(fields)
            except HttpError as error:
                return self._refuse_head(flags, number, error.args[0])
            if not self._decoder.changed:
                self._repeatable = block, head, timeout
        if len(streams.open) >= STREAMS_MAX:
            return streams.reset(number, REFUSED_STREAM)
        if flags & END_STREAM and head.length:
            return streams.reset(number, PROTOCOL_ERROR)
        stream = streams.open[number] = Stream(number, head, timeout)
        calls = self._grpc if head.grpc else self._json
        stream.ended = bool(flags & END_STREAM)
        if calls.begin(stream) and stream.ended:
            calls.on_data(stream, b"")
        return None

    def _refuse_head(self, flags: int, number: int, status: int) -> None:
        """A malformed request is the stream's error (8.1.1). Headers that are merely too long get a status (10.5.1)."""
        if status != 431:
            return self._streams.reset(number, PROTOCOL_ERROR)
        self._streams.write_headers(number, END_HEADERS | END_STREAM, literal(b":status", b"431"))
        return None if flags & END_STREAM else self._streams.linger(number)

    def _on_trailers(self, flags: int, number: int, block: bytes) -> None:
        self._repeatable, streams = None, self._streams
        fields, _ = self._decoder.decode(block)  # even if they are dropped, they change the table
        if (stream := streams.open.get(number)) is None:
            if streams.ignores(number, True):
                return None
            code = STREAM_CLOSED if number and number == self._last else PROTOCOL_ERROR
            raise Http2ConnectionError(code, f"a new stream needs an odd number above {self._last}")
        if stream.ended:
            return streams.reset(number, STREAM_CLOSED)
        try:
            check_http2_fields(fields)
        except HttpError:
            return streams.reset(number, PROTOCOL_ERROR)
        return self._on_data(END_STREAM, number, b"") if flags & END_STREAM else streams.reset(number, PROTOCOL_ERROR)

    def _on_data(self, flags: int, number: int, payload: bytes) -> None:
        size, streams = len(payload), self._streams
        self._unread += size
        if self._unread > WINDOW_BYTES:
            streams.write(frame(WINDOW_UPDATE, 0, 0, NUMBER.pack(self._unread)))
            self._unread = 0
        if flags & PADDED:
            payload = strip_padding(DATA, flags, number, payload)
        stream = streams.open.get(number)
        if stream is None or stream.ended:
            self._check_was_opened(number)
            return None if streams.ignores(number, bool(flags & END_STREAM)) else streams.reset(number, STREAM_CLOSED)
        stream.unread += size
        if stream.unread > WINDOW_BYTES:
            return streams.reset(number, FLOW_CONTROL_ERROR)
        stream.ended = bool(flags & END_STREAM)
        head = stream.headers
        if head.length is not None:
            stream.body_bytes += len(payload)
            if stream.body_bytes > head.length or (stream.ended and stream.body_bytes < head.length):
                return streams.reset(number, PROTOCOL_ERROR)
        return self._grpc.on_data(stream, payload) if head.grpc else self._json.on_data(stream, payload)

    # --- All other frames ---

    def _on_control(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        check_control(kind, flags, number, payload)
        if kind == WINDOW_UPDATE:
            self._on_window(number, NUMBER.unpack(payload)[0] & LOW_31_BITS)
        elif kind == PING and not flags & ACK:
            self._streams.write(frame(PING, ACK, 0, payload))
        elif kind == RST_STREAM:
            self._check_was_opened(number)
            if stream := self._streams.open.get(number):
                self._streams.forget(stream)
            else:
                self._streams.ignores(number, True)
        elif kind == SETTINGS and not flags & ACK:
            self._on_settings(parse_settings(payload))

    def _on_settings(self, settings: dict[int, int]) -> None:
        streams = self._streams
        if SETTING_WINDOW in settings:
            streams.initial_window = settings[SETTING_WINDOW]
            self._widened = self._first_window_changed = True
        streams.frame_max = min(settings.get(SETTING_FRAME, streams.frame_max), SENT_FRAME_BYTES_MAX)
        streams.must_resize |= settings.get(SETTING_TABLE, TABLE_BYTES) < TABLE_BYTES
        streams.write(frame(SETTINGS, ACK, 0))

    def _on_window(self, number: int, more: int) -> None:
        streams, self._widened = self._streams, True
        if number == 0:
            streams.window += more
            if not more or streams.window > WINDOW_LIMIT:
                raise Http2ConnectionError(
                    FLOW_CONTROL_ERROR if more else PROTOCOL_ERROR, f"the window cannot grow by {more}"
                )
        elif stream := streams.open.get(number):
            stream.credit += more
            if not more or streams.initial_window + stream.credit > WINDOW_LIMIT:
                streams.reset(number, FLOW_CONTROL_ERROR if more else PROTOCOL_ERROR)
        else:
            self._check_was_opened(number)

    def _use_windows(self) -> None:
        """Once for all frames that came together: each of them is small, and there may be thousands of streams."""
        streams = self._streams
        if self._first_window_changed:
            credit = max((stream.credit for stream in streams.open.values()), default=0)
            if streams.initial_window + credit > WINDOW_LIMIT:
                raise Http2ConnectionError(FLOW_CONTROL_ERROR, "the new setting makes a stream's window too large")
        self._widened = self._first_window_changed = False
        streams.send_blocked()
