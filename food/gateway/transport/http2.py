"""A server for HTTP/2: reads a connection's frames, and tracks its stream states according to RFC 9113.

frames.py         frame formats
header_blocks.py  decodes header blocks; proto/headers.py interprets them
http2_streams.py  buffers requests and sends responses, with flow control
grpc_calls.py     handles gRPC streams
http2_json.py     handles all other streams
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
from food.gateway.transport.drain_stages import Stage, interruption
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
    NO_ERROR,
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

STREAMS_MAX = 10_000  # per connection; the Java client opens one per watch, and its calls wait if none is left
SENT_FRAME_BYTES_MAX = 1 << 20
DRAIN_PING = b"draining"
OUR_SETTINGS = (SETTING_STREAMS, STREAMS_MAX), (SETTING_WINDOW, WINDOW_BYTES), (SETTING_HEADERS, HEADER_BYTES_MAX)


class Http2:
    """One HTTP/2 connection. `receive` expects all of its bytes, including the preface."""

    def __init__(self, transport: asyncio.Transport, api: Api, peer: Peer):
        self.peer = peer
        self._transport, self._api = transport, api
        self._stage = Stage.SERVING
        self._streams = streams = Streams(transport, api.request_buffers)
        self._grpc, self._json = GrpcCalls(streams, api, peer), JsonCalls(streams, api, peer)
        self._decoder = BlockDecoder()
        # The last header block, its parsed form and its timeout, for clients that send the same block again.
        self._repeatable: tuple[bytes, RequestHeaders, bytes | None] | None = None
        self._rest = b""  # an incomplete frame from the last read
        self._begun = self._failed = False
        self._last_stream_id = 0  # the highest stream ID so far
        self._goaway_stream_id = LOW_31_BITS  # the one that the last GOAWAY named
        self._headers: tuple[int, int, bytes] | None = None  # flags, stream and block, if CONTINUATION must follow
        self._unread = 0
        self._window_changed = self._initial_window_changed = False  # set by the frames being processed
        streams.write(frame(SETTINGS, 0, 0, b"".join(SETTING.pack(*setting) for setting in OUR_SETTINGS)))
        streams.write(frame(WINDOW_UPDATE, 0, 0, NUMBER.pack(WINDOW_BYTES * 4)))

    def receive(self, data: bytes) -> None:
        if self._failed:
            return
        streams = self._streams
        streams.receiving = True
        try:
            self._read_frames(self._rest + data)
            if self._window_changed:
                self._use_windows()
        except Http2ConnectionError as error:
            code, cause = error.args
            self._go_away(self._last_stream_id, code, f"food: {cause}")
            streams.flush()
            self._failed = True
            self.lost()  # no response could be sent, so no call may start
            self._transport.close()
        streams.receiving = False
        streams.flush()

    def drain_calls(self, stage: Stage) -> None:
        """Shut the connection down gracefully (RFC 9113, 6.8), as far as this stage of the gateway's exit requires.

        The first GOAWAY refuses no stream, because some may be on their way. The reply to a PING shows that all have
        arrived. The second GOAWAY then names the last one.
        """
        streams, before, self._stage = self._streams, self._stage, max(stage, self._stage)
        if before is Stage.SERVING:
            self._go_away(LOW_31_BITS, NO_ERROR)
            streams.write(frame(PING, 0, 0, DRAIN_PING))
        if before < Stage.ACKNOWLEDGED <= self._stage:
            self._go_away(self._last_stream_id, NO_ERROR)
        for stream in [*streams.open.values()]:
            if not streams.is_answered(stream):
                self._interrupt_if_due(stream)
        streams.flush()
        if self._stage >= Stage.CLOSING and not streams.open:
            self._transport.close()

    def _go_away(self, last_stream_id: int, code: int, text: str = "") -> None:
        """Send GOAWAY. It never names a higher stream than an earlier one did, which clients reject (RFC 9113, 6.8)."""
        self._goaway_stream_id = min(self._goaway_stream_id, last_stream_id)
        self._streams.write(
            frame(GOAWAY, 0, 0, NUMBER.pack(self._goaway_stream_id) + NUMBER.pack(code) + text.encode())
        )

    def _interrupt_if_due(self, stream: Stream) -> None:
        if stream.task is None:  # its request is incomplete, so the client can safely send it elsewhere
            if self._stage is Stage.OVERDUE:
                self._streams.reset(stream.id, REFUSED_STREAM)
            return
        is_grpc = stream.headers.grpc
        method = stream.method if is_grpc else self._api.by_json_path.get(stream.headers.call)
        if error := interruption(self._stage, method, stream.request_event is not None and not stream.ended):
            (self._grpc if is_grpc else self._json).interrupt(stream, error)
        elif stream.request_event and self._stage >= Stage.ACKNOWLEDGED:
            stream.is_cut_off = True
            stream.request_event.set()

    def lost(self) -> None:
        self._streams.writable.set()  # wake finished calls that wait for the socket
        self._grpc.close()
        for stream in [*self._streams.open.values()]:
            self._streams.forget(stream)

    def paused(self, paused: bool) -> None:
        """Pause or resume the connection: while the client does not read, accept no more requests from it."""
        if paused:
            self._streams.writable.clear()
            self._transport.pause_reading()
        else:
            self._streams.writable.set()
            self._transport.resume_reading()

    def _read_frames(self, data: bytes) -> None:
        at, size = 0 if self._begun else self._read_preface(data), len(data)
        while self._begun and size - at >= 9:
            high, low, kind, flags, stream_id = FRAME_HEADER.unpack_from(data, at)
            length = high << 8 | low
            if length > FRAME_BYTES_MAX:
                raise Http2ConnectionError(
                    FRAME_SIZE_ERROR, f"an HTTP/2 frame exceeds the limit of {FRAME_BYTES_MAX} bytes"
                )
            end = at + 9 + length
            if end > size:
                break
            payload, at = data[at + 9 : end], end
            stream_id &= LOW_31_BITS
            if self._headers:
                self._on_continuation(kind, flags, stream_id, payload)
            elif kind == DATA:
                self._on_data(flags, stream_id, payload)
            elif kind == HEADERS:
                block = strip_padding(kind, flags, stream_id, payload) if flags & (PADDED | PRIORITY_GIVEN) else payload
                self._on_headers(flags, stream_id, block)
            else:
                self._on_control(kind, flags, stream_id, payload)
        self._rest = data[at:]

    def _read_preface(self, data: bytes) -> int:
        """Validate the connection preface, and return the offset of the first frame, or 0 if more data is needed."""
        if not PREFACE.startswith(data[: len(PREFACE)]):
            raise Http2ConnectionError(PROTOCOL_ERROR, "the client sent an invalid HTTP/2 connection preface")
        if len(data) < len(PREFACE) + FRAME_HEADER.size:
            return 0
        _, _, kind, flags, _ = FRAME_HEADER.unpack_from(data, len(PREFACE))
        if kind != SETTINGS or flags & ACK:
            raise Http2ConnectionError(PROTOCOL_ERROR, "the client's first HTTP/2 frame must be SETTINGS")
        self._begun = True
        return len(PREFACE)

    def _check_was_opened(self, stream_id: int) -> None:
        if stream_id > self._last_stream_id or not stream_id & 1:
            raise Http2ConnectionError(
                PROTOCOL_ERROR, f"received a frame for HTTP/2 stream {stream_id}, which was never opened"
            )

    # --- Requests ---

    def _on_continuation(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        assert self._headers
        first_flags, first_stream_id, block = self._headers
        if kind != CONTINUATION or stream_id != first_stream_id:
            raise Http2ConnectionError(
                PROTOCOL_ERROR, "the client did not finish its HTTP/2 header block: expected a CONTINUATION frame"
            )
        if len(block) + len(payload) > HEADER_BYTES_MAX:
            raise Http2ConnectionError(
                ENHANCE_YOUR_CALM, f"the request headers exceed the limit of {HEADER_BYTES_MAX} bytes"
            )
        self._headers = None
        self._on_headers(first_flags | flags & END_HEADERS, stream_id, block + payload)

    def _on_headers(self, flags: int, stream_id: int, block: bytes) -> None:
        if not flags & END_HEADERS:
            self._headers = flags, stream_id, block
            return None
        if stream_id <= self._last_stream_id or not stream_id & 1:
            return self._on_trailers(flags, stream_id, block)
        self._last_stream_id, streams = stream_id, self._streams
        if self._repeatable and self._repeatable[0] == block:
            _, headers, timeout = self._repeatable
        else:
            self._repeatable = None
            fields, timeout = self._decoder.decode(block)
            try:
                headers = parse_http2_headers(fields)
            except HttpError as error:
                return self._refuse_headers(flags, stream_id, error.args[0])
            if not self._decoder.changed:
                self._repeatable = block, headers, timeout
        if len(streams.open) >= STREAMS_MAX or self._stage > Stage.ANNOUNCED:
            return streams.reset(stream_id, REFUSED_STREAM)
        if flags & END_STREAM and headers.length:
            return streams.reset(stream_id, PROTOCOL_ERROR)
        stream = streams.open[stream_id] = Stream(stream_id, headers, timeout)
        calls = self._grpc if headers.grpc else self._json
        stream.ended = bool(flags & END_STREAM)
        if calls.begin(stream) and stream.ended:
            calls.on_data(stream, b"")
        return None

    def _refuse_headers(self, flags: int, stream_id: int, status: int) -> None:
        """Reject a request with invalid headers.

        A malformed request is a stream error (RFC 9113, 8.1.1). Headers that are only too large get status 431
        (10.5.1).
        """
        if status != 431:
            return self._streams.reset(stream_id, PROTOCOL_ERROR)
        self._streams.write_headers(stream_id, END_HEADERS | END_STREAM, literal(b":status", b"431"))
        return None if flags & END_STREAM else self._streams.linger(stream_id)

    def _on_trailers(self, flags: int, stream_id: int, block: bytes) -> None:
        self._repeatable, streams = None, self._streams
        fields, _ = self._decoder.decode(block)  # even discarded fields update the HPACK table
        if (stream := streams.open.get(stream_id)) is None:
            if streams.ignores(stream_id, True):
                return None
            code = STREAM_CLOSED if stream_id and stream_id == self._last_stream_id else PROTOCOL_ERROR
            raise Http2ConnectionError(
                code, f"invalid ID for a new HTTP/2 stream: must be odd and above {self._last_stream_id}"
            )
        if stream.ended:
            return streams.reset(stream_id, STREAM_CLOSED)
        try:
            check_http2_fields(fields)
        except HttpError:
            return streams.reset(stream_id, PROTOCOL_ERROR)
        if not flags & END_STREAM:
            return streams.reset(stream_id, PROTOCOL_ERROR)
        return self._on_data(END_STREAM, stream_id, b"")

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        size, streams = len(payload), self._streams
        self._unread += size
        if self._unread > WINDOW_BYTES:
            streams.write(frame(WINDOW_UPDATE, 0, 0, NUMBER.pack(self._unread)))
            self._unread = 0
        if flags & PADDED:
            payload = strip_padding(DATA, flags, stream_id, payload)
        stream = streams.open.get(stream_id)
        if stream is None or stream.ended:
            self._check_was_opened(stream_id)
            if streams.ignores(stream_id, bool(flags & END_STREAM)):
                return None
            return streams.reset(stream_id, STREAM_CLOSED)
        stream.unread += size
        if stream.unread > WINDOW_BYTES:
            return streams.reset(stream_id, FLOW_CONTROL_ERROR)
        stream.ended = bool(flags & END_STREAM)
        headers = stream.headers
        if headers.length is not None:
            stream.body_bytes += len(payload)
            if stream.body_bytes > headers.length or (stream.ended and stream.body_bytes < headers.length):
                return streams.reset(stream_id, PROTOCOL_ERROR)
        return self._grpc.on_data(stream, payload) if headers.grpc else self._json.on_data(stream, payload)

    # --- All other frames ---

    def _on_control(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        check_control(kind, flags, stream_id, payload)
        if kind == WINDOW_UPDATE:
            self._on_window(stream_id, NUMBER.unpack(payload)[0] & LOW_31_BITS)
        elif kind == PING and not flags & ACK:
            self._streams.write(frame(PING, ACK, 0, payload))
        elif kind == PING and payload == DRAIN_PING and self._stage is Stage.ANNOUNCED:
            self.drain_calls(Stage.ACKNOWLEDGED)
        elif kind == RST_STREAM:
            # RFC 9113 forbids this for a stream that was never opened, but gRPC's C core sends it for a call that has
            # timed out before its headers were written. etcd ignores it, and an error would end all other calls.
            if stream := self._streams.open.get(stream_id):
                self._streams.forget(stream)
            else:
                self._streams.ignores(stream_id, is_last=True)  # records that the client has ended the stream
        elif kind == SETTINGS and not flags & ACK:
            self._on_settings(parse_settings(payload))

    def _on_settings(self, settings: dict[int, int]) -> None:
        streams = self._streams
        if SETTING_WINDOW in settings:
            streams.initial_window = settings[SETTING_WINDOW]
            self._window_changed = self._initial_window_changed = True
        streams.frame_max = min(settings.get(SETTING_FRAME, streams.frame_max), SENT_FRAME_BYTES_MAX)
        streams.must_resize |= settings.get(SETTING_TABLE, TABLE_BYTES) < TABLE_BYTES
        streams.write(frame(SETTINGS, ACK, 0))

    def _on_window(self, stream_id: int, increment: int) -> None:
        streams, self._window_changed = self._streams, True
        if stream_id == 0:
            streams.window += increment
            if not increment or streams.window > WINDOW_LIMIT:
                raise Http2ConnectionError(
                    FLOW_CONTROL_ERROR if increment else PROTOCOL_ERROR,
                    f"invalid HTTP/2 WINDOW_UPDATE increment: {increment}",
                )
        elif stream := streams.open.get(stream_id):
            stream.credit += increment
            if not increment or streams.initial_window + stream.credit > WINDOW_LIMIT:
                streams.reset(stream_id, FLOW_CONTROL_ERROR if increment else PROTOCOL_ERROR)
        else:
            self._check_was_opened(stream_id)

    def _use_windows(self) -> None:
        """Validate changed flow-control windows, and send the frames that were blocked on them.

        This runs once per read instead of once per frame, because the frames are small and there may be thousands of
        streams.
        """
        streams = self._streams
        if self._initial_window_changed:
            credit = max((stream.credit for stream in streams.open.values()), default=0)
            if streams.initial_window + credit > WINDOW_LIMIT:
                raise Http2ConnectionError(
                    FLOW_CONTROL_ERROR,
                    "the client's SETTINGS_INITIAL_WINDOW_SIZE makes an HTTP/2 stream's window too large",
                )
        self._window_changed = self._initial_window_changed = False
        streams.send_blocked()
