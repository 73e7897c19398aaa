"""The open streams of one HTTP/2 connection: their request buffers, and flow-controlled sending of responses.

Invariant: nothing is sent beyond the client's flow-control windows, or on a stream that is not in `Streams.open`.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from food.gateway.api import Method
from food.gateway.memory.request_buffers import RequestBuffers
from food.gateway.memory.response_memory import READS_MAX, WRITES_MAX, Reservation, ResponseMemory
from food.gateway.memory.tasks import cancel_and_free
from food.gateway.proto.headers import RequestHeaders
from food.gateway.transport.frames import (
    DATA,
    END_STREAM,
    FRAME_BYTES_MAX,
    FRAME_HEADER,
    HEADERS,
    INITIAL_WINDOW,
    INTERNAL_ERROR,
    NO_ERROR,
    NUMBER,
    RST_STREAM,
    WINDOW_UPDATE,
    frame,
)
from food.gateway.transport.header_blocks import NO_TABLE
from food.gateway.transport.streamed_responses import PIECE_BYTES_MAX, PIECE_BYTES_MIN

MESSAGE_BYTES_MAX = 4 * 1024 * 1024  # limit for one gRPC message
WINDOW_BYTES = MESSAGE_BYTES_MAX + 1024  # per stream, so that a whole message fits without a WINDOW_UPDATE
FLUSH_BYTES = 256 * 1024  # response bytes to coalesce into one write
# A small request can produce a large response of these types.
LARGE_READS = (
    *("RangeResponse", "LeaderResponse", "LeaseTimeToLiveResponse", "LeaseLeasesResponse"),
    *("UsersResponse", "RolesResponse", "RoleResponse"),
)
LARGE_WRITES = "TxnResponse", "DeleteRangeResponse", "PutResponse"
DROPPED_KEPT = 1_000
# Delay before RST_STREAM if the response is complete before the request. If the reset follows at once, curl and haproxy
# discard the response.
LINGER_S = 1.0


class Cancellable(Protocol):
    def cancel(self) -> object: ...


@dataclass(slots=True, eq=False, repr=False)  # the headers may hold a login token
class Stream:
    id: int
    headers: RequestHeaders
    timeout: bytes | None  # the header grpc-timeout
    deadline: float = 0.0  # on the monotonic clock; 0: none
    late_at: float = math.inf  # see deadlines.late_from
    method: Method | None = None
    credit: int = 0  # the stream's send window, relative to the initial window size
    received: bytearray = field(default_factory=bytearray)
    body_bytes: int = 0  # received so far; counted only if there is a Content-Length
    unread: int = 0  # bytes received since the last WINDOW_UPDATE
    requests: deque[bytes] = field(default_factory=deque)  # complete gRPC messages, with their prefixes
    waiting: int = 0  # bytes held by `requests`
    kept: int = 0  # bytes last reported to `RequestBuffers`
    begun: bool = False  # the response headers were sent
    ended: bool = False  # the client has sent END_STREAM
    is_cut_off: bool = False  # the gateway is exiting, so the call ends after the requests that have arrived
    is_in_chunk: bool = False  # a streamed response is partly written
    request_event: asyncio.Event | None = None  # set up only if the call reads a stream of requests
    task: Cancellable | None = None
    drained: asyncio.Event | None = None

    def cancel_call(self) -> None:
        """Cancel the task or callback that handles this stream's request, unless it is the running task.

        The reference to it is dropped in any case, to avoid a reference cycle.
        """
        task, self.task = self.task, None
        if isinstance(task, asyncio.Task):
            if task is not asyncio.current_task():
                cancel_and_free(task)
        elif task:
            task.cancel()


class Streams:
    def __init__(self, transport: asyncio.Transport, request_buffers: RequestBuffers):
        self.open: dict[int, Stream] = {}
        # Streams that we closed recently, whose frames may still arrive, and whether the client may still be sending.
        self.dropped: dict[int, bool] = {}
        self.window = self.initial_window = INITIAL_WINDOW  # send windows: of the connection, of a new stream
        self.frame_max = FRAME_BYTES_MAX
        self.must_resize = False  # the client has shrunk its HPACK table, and expects a size update
        self.blocked: dict[Stream, deque[tuple[int, int, memoryview]]] = {}  # queued frames: type, flags, payload
        self.writable = asyncio.Event()  # set while the socket accepts more data
        self.writable.set()
        self.receiving = True  # if true, `flush` is called after the received data is processed
        reads, writes = ResponseMemory(READS_MAX), ResponseMemory(WRITES_MAX)
        self.response_memory = dict.fromkeys(LARGE_READS, reads) | dict.fromkeys(LARGE_WRITES, writes)
        self._transport = transport
        self._request_buffers = request_buffers
        self._written: list[bytes | memoryview] = []  # frames written in one loop iteration are sent together
        self._streamed = 0  # bytes of DATA among them

    @property
    def can_send(self) -> bool:
        """Whether data can be sent now: no stream is blocked by flow control, and the socket is writable."""
        return not self.blocked and self.writable.is_set()

    # --- Requests ---

    def track_buffered(self, stream: Stream, abort: Callable[[Stream], None]) -> None:
        """Report a stream's buffered request bytes to the memory limit that all connections share.

        If that limit is exceeded and this stream is the oldest, now or later, `abort` is called with it.
        """
        size = len(stream.received) + stream.waiting
        if size != stream.kept:
            stream.kept = size
            self._request_buffers.track(stream, size, partial(abort, stream))

    def release(self, stream: Stream) -> None:
        stream.received.clear()
        stream.requests.clear()
        stream.waiting = 0
        if stream.kept:
            self.track_buffered(stream, self.forget)

    def send_window_update(self, stream: Stream) -> None:
        """Send a WINDOW_UPDATE, which lets the client send more, once it has used over half of the stream's window.

        Nothing is sent while received request messages still wait in the stream's queue, or after the client has ended
        the stream.
        """
        if stream.unread > WINDOW_BYTES // 2 and not stream.requests and not stream.ended and stream.id in self.open:
            self.write(frame(WINDOW_UPDATE, 0, stream.id, NUMBER.pack(stream.unread)))
            stream.unread = 0

    # --- Closing streams ---

    def is_answered(self, stream: Stream) -> bool:
        """Return whether the end of an open stream's response only waits for the client's flow-control window."""
        return stream in self.blocked and bool(self.blocked[stream][-1][1] & END_STREAM)

    def reset(self, stream_id: int, code: int) -> None:
        self.write(frame(RST_STREAM, 0, stream_id, NUMBER.pack(code)))
        self._drop(stream_id, False)

    def linger(self, stream_id: int) -> None:
        """Close a stream whose response was sent before the client finished its request.

        If the client has not ended the stream after LINGER_S, send RST_STREAM. An immediate reset would make some
        clients discard the response.
        """
        self._drop(stream_id, True)
        asyncio.get_running_loop().call_later(LINGER_S, self._end_lingering, stream_id)

    def _end_lingering(self, stream_id: int) -> None:
        if self.dropped.get(stream_id, True):
            self.reset(stream_id, NO_ERROR)

    def ignores(self, stream_id: int, is_last: bool) -> bool:
        """Return whether frames for this closed stream are to be ignored, because we closed it recently.

        `is_last` means that the client ends the stream with this frame. That is recorded, and cancels any delayed
        RST_STREAM.
        """
        if is_last and stream_id in self.dropped:
            self.dropped[stream_id] = False
        return stream_id in self.dropped

    def _drop(self, stream_id: int, still_sending: bool) -> None:
        self.dropped[stream_id] = still_sending
        if len(self.dropped) > DROPPED_KEPT:
            del self.dropped[next(iter(self.dropped))]
        if stream := self.open.get(stream_id):
            self.forget(stream)

    def forget(self, stream: Stream) -> None:
        self.open.pop(stream.id, None)
        self.release(stream)
        self.blocked.pop(stream, None)
        stream.cancel_call()

    # --- Waiting for the client to read ---

    async def respond_with_reservation(
        self, memory: ResponseMemory, handler: Callable[[Stream], Coroutine[Any, Any, int]], stream: Stream
    ) -> None:
        """Reserve response memory from `memory`, run `handler`, and release the memory once the response has been sent.

        This applies backpressure to a client that requests a lot of data and never reads it. `handler` returns the
        response size.
        """
        call = Reservation(memory)
        try:
            await memory.acquire(call)
            size = await handler(stream)
            memory.resize(call, size)
            if size >= FRAME_BYTES_MAX:
                self.flush()
            if stream in self.blocked:
                await self._drain(stream)
            while not self.writable.is_set():
                await self.writable.wait()
        finally:
            memory.release(call)

    async def _drain(self, stream: Stream) -> None:
        stream.drained = asyncio.Event()
        await stream.drained.wait()

    # --- Sending ---

    def try_send_response(self, stream: Stream, size: int, frames: bytes) -> bool:
        """Send the encoded `frames` of a whole response and close the stream, if flow control allows `size` DATA bytes.

        Return whether the response was sent. Nearly every response takes this path.
        """
        if size > self.window or size > self.initial_window + stream.credit or self.must_resize:
            return False
        if self.open.pop(stream.id, None) is None:  # the call has outlived its stream
            return False
        self.window -= size
        if self.open or self._written:  # the responses to other calls may join it in one write
            self.write(frames)
            self._streamed += size
            if self._streamed >= FLUSH_BYTES:
                self.flush()  # the transport reports a full buffer only after a write
        elif not self._transport.is_closing():
            self._transport.write(frames)
        return True

    def try_send_data(self, stream: Stream, size: int, data_frame: bytes) -> bool:
        """Send an encoded DATA frame with `size` bytes of payload if flow control allows, and return whether it did."""
        if size > self.window or size > self.initial_window + stream.credit:
            return False
        if stream in self.blocked or stream.id not in self.open:
            return False
        self.window -= size
        stream.credit -= size
        self._streamed += size
        self.write(data_frame)
        return True

    def send(self, stream: Stream, kind: int, flags: int, payload: bytes) -> None:
        """Send a frame on an open stream, splitting and queuing it as flow control requires."""
        if stream.id not in self.open:
            return
        if stream in self.blocked or (kind == DATA and len(payload) > self._sendable(stream)):
            # Sliced without copying.
            self.blocked.setdefault(stream, deque()).append((kind, flags, memoryview(payload)))
            self._send_some(stream)
        else:
            self._write_frame(stream, kind, flags, payload)

    def send_blocked(self) -> None:
        for stream in sorted(self.blocked, key=lambda stream: len(self.blocked[stream][0][2])):  # small responses first
            self._send_some(stream)

    def _sendable(self, stream: Stream) -> int:
        return min(self.window, self.initial_window + stream.credit, self.frame_max)

    def _send_some(self, stream: Stream) -> None:
        blocked = self.blocked[stream]
        while blocked:
            kind, flags, payload = blocked[0]
            if kind == DATA and payload and (sendable := self._sendable(stream)) < len(payload):
                if sendable <= 0:
                    return
                blocked[0] = kind, flags, payload[sendable:]
                self._write_frame(stream, kind, 0, payload[:sendable])
            else:
                blocked.popleft()
                self._write_frame(stream, kind, flags, payload)
        self.blocked.pop(stream, None)
        if stream.drained:
            stream.drained.set()

    def _write_frame(self, stream: Stream, kind: int, flags: int, payload: bytes | memoryview) -> None:
        if kind == DATA:
            size = len(payload)
            self.window -= size
            stream.credit -= size
            self._streamed += size
            self.write(FRAME_HEADER.pack(size >> 8, size & 0xFF, DATA, flags, stream.id))
            self._written.append(payload)  # not joined to its header, because `flush` copies it anyway
        else:
            self.write_headers(stream.id, flags, payload)
        if flags & END_STREAM:
            if stream.ended:
                self.forget(stream)
            else:
                self.linger(stream.id)

    def write_headers(self, stream_id: int, flags: int, block: bytes | memoryview) -> None:
        if self.must_resize:  # RFC 7541, 4.2
            block, self.must_resize = NO_TABLE + block, False
        self.write(frame(HEADERS, flags, stream_id, block))

    def write(self, data: bytes) -> None:
        if not self._written and not self.receiving:
            asyncio.get_running_loop().call_soon(self.flush)
        self._written.append(data)

    def flush(self) -> None:
        if self._written:
            data = b"".join(self._written)
            self._written.clear()
            if not self._transport.is_closing():  # the client may have disconnected before we are notified
                self._transport.write(data)
        self._streamed = 0


class StreamOutlet:
    """The way to the client of one streaming call (implements streamed_responses.Outlet). It adds no framing."""

    def __init__(self, streams: Streams, stream: Stream):
        self._streams, self._stream = streams, stream

    @property
    def is_in_chunk(self) -> bool:
        return self._stream.is_in_chunk

    def is_ready(self) -> bool:
        # The flow-control window says nothing about the socket: nginx grants 2 GiB whether or not its client reads.
        streams = self._streams
        return streams._streamed < FLUSH_BYTES and self._stream not in streams.blocked and streams.writable.is_set()

    async def drain(self) -> None:
        streams = self._streams
        if streams._streamed >= FLUSH_BYTES:
            streams.flush()  # the transport reports a full buffer only after a write
        if self._stream in streams.blocked:
            await streams._drain(self._stream)
        else:
            await streams.writable.wait()

    def unsent_bytes(self) -> int:
        return self._streams._transport.get_write_buffer_size() // max(1, len(self._streams.open))

    def write_chunk(self, data: bytes) -> None:
        self._streams.send(self._stream, DATA, 0, data)

    def write_piece(self, data: bytes) -> None:
        self._streams.send(self._stream, DATA, 0, data)
        self._streams.flush()  # the transport reports a full buffer only after a write

    def begin_chunk(self, size: int) -> None:
        self._stream.is_in_chunk = True

    def piece_bytes(self) -> int:
        window = min(self._streams.window, self._streams.initial_window + self._stream.credit)
        return max(PIECE_BYTES_MIN, min(window, PIECE_BYTES_MAX))

    def end_chunk(self, last_piece: bytes) -> None:
        self._streams.send(self._stream, DATA, 0, last_piece)
        self._stream.is_in_chunk = False

    def abort(self) -> None:
        if self._stream.id in self._streams.open:
            self._streams.reset(self._stream.id, INTERNAL_ERROR)  # after this code, etcd's Go client resumes a watch

    def abort_unread(self) -> None:
        # If the stream has waited only for its window, the socket may be full for a moment with other calls' responses.
        if self._stream in self._streams.blocked or self._streams.writable.is_set():
            self.abort()
        else:
            self._streams._transport.abort()  # the client reads nothing at all, so it would not see a reset
