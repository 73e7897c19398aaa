"""The open streams of one HTTP/2 connection: what is kept of their requests, and how their responses leave.

Nothing is sent beyond the client's windows, and nothing on a stream that is not in `Streams.open`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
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
    HEADERS,
    INITIAL_WINDOW,
    NO_ERROR,
    NUMBER,
    RST_STREAM,
    WINDOW_UPDATE,
    frame,
)
from food.gateway.transport.header_blocks import NO_TABLE

MESSAGE_BYTES_MAX = 4 * 1024 * 1024  # of gRPC's
WINDOW_BYTES = MESSAGE_BYTES_MAX + 1024  # of each stream, so a whole message fits without an update
FLUSH_BYTES = 256 * 1024  # of streams' responses that are sent together
DROPPED_KEPT = 1_000
# A client that is answered before it has sent everything is told to stop only after so long. If RST_STREAM follows at
# once, curl and haproxy throw the answer away.
LINGER_S = 1.0


class Cancellable(Protocol):
    def cancel(self) -> object: ...


class Stream:
    __slots__ = (
        "begun",
        "body_bytes",
        "credit",
        "deadline",
        "drained",
        "ended",
        "headers",
        "id",
        "kept",
        "method",
        "received",
        "request_event",
        "requests",
        "task",
        "timeout",
        "unread",
        "waiting",
    )

    def __init__(self, number: int, head: RequestHeaders, timeout: bytes | None):
        self.id = number
        self.headers = head
        self.timeout = timeout  # the header grpc-timeout
        self.deadline = 0.0  # on the monotonic clock; 0: none
        self.method: Method | None = None
        self.credit = 0  # how many bytes the client accepts, beyond its window for a new stream
        self.received = bytearray()
        self.body_bytes = 0  # so far; counted only if the head has a length
        self.unread = 0  # bytes received for which the client may not send others yet
        self.requests: deque[bytes] = deque()  # gRPC's whole messages, with their prefixes
        self.waiting = 0  # bytes that they take
        self.kept = 0  # bytes that `RequestBuffers` knows of
        self.begun = False  # the response's first headers were sent
        self.ended = False  # by the client
        self.request_event: asyncio.Event | None = None  # if its task takes the requests as they come
        self.task: Cancellable | None = None
        self.drained: asyncio.Event | None = None

    def cancel_call(self) -> None:
        """Cancel the call, unless it is the running task, and drop the reference to it: it refers to this stream."""
        task, self.task = self.task, None
        if isinstance(task, asyncio.Task):
            if task is not asyncio.current_task():
                cancel_and_free(task)
        elif task:
            task.cancel()


class Streams:
    def __init__(self, transport: asyncio.Transport, unfinished: RequestBuffers):
        self.open: dict[int, Stream] = {}
        # The latest ones that we have ended, so that their frames may still come; and whether the client may go on.
        self.dropped: dict[int, bool] = {}
        self.window = self.initial_window = INITIAL_WINDOW  # how many bytes the client accepts: in all, on a new stream
        self.frame_max = FRAME_BYTES_MAX
        self.must_resize = False  # the client has shrunk its table of headers, and waits for us to confirm it
        self.blocked: dict[Stream, deque[tuple[int, int, memoryview]]] = {}  # frames that wait: type, flags, payload
        self.writable = asyncio.Event()  # the socket takes more
        self.writable.set()
        self.receiving = True  # if so, `flush` is called when all that was received has been read
        reads, writes = ResponseMemory(READS_MAX), ResponseMemory(WRITES_MAX)
        # A small request may get one of these in any size.
        self.response_memory = {"RangeResponse": reads, "TxnResponse": writes, "DeleteRangeResponse": writes}
        self._transport = transport
        self._unfinished = unfinished
        self._written: list[bytes] = []  # frames written in one turn of the event loop are sent together
        self._streamed = 0  # bytes of DATA among them

    @property
    def can_send(self) -> bool:
        """Whether the client takes what is sent."""
        return not self.blocked and self.writable.is_set()

    # --- Requests ---

    def track_buffered(self, stream: Stream, give_up: Callable[[Stream], None]) -> None:
        """Counts what is in memory of the client's requests. `give_up` ends the stream if there is too much."""
        size = len(stream.received) + stream.waiting
        if size != stream.kept:
            stream.kept = size
            self._unfinished.track(stream, size, partial(give_up, stream))

    def release(self, stream: Stream) -> None:
        stream.received.clear()
        stream.requests.clear()
        stream.waiting = 0
        if stream.kept:
            self.track_buffered(stream, self.forget)

    def send_window_update(self, stream: Stream) -> None:
        """Lets the client send more, but not before its requests have been taken: they are kept in memory."""
        if stream.unread > WINDOW_BYTES // 2 and not stream.requests and not stream.ended and stream.id in self.open:
            self.write(frame(WINDOW_UPDATE, 0, stream.id, NUMBER.pack(stream.unread)))
            stream.unread = 0

    # --- A stream's end ---

    def reset(self, number: int, code: int) -> None:
        self.write(frame(RST_STREAM, 0, number, NUMBER.pack(code)))
        self._drop(number, False)

    def linger(self, number: int) -> None:
        """The response is whole, and the request is not."""
        self._drop(number, True)
        asyncio.get_running_loop().call_later(LINGER_S, self._end_lingering, number)

    def _end_lingering(self, number: int) -> None:
        if self.dropped.get(number, True):
            self.reset(number, NO_ERROR)

    def ignores(self, number: int, is_last: bool) -> bool:
        """Whether a frame for a stream that is not open is expected. `is_last`: the client ends the stream with it."""
        if is_last and number in self.dropped:
            self.dropped[number] = False
        return number in self.dropped

    def _drop(self, number: int, goes_on: bool) -> None:
        self.dropped[number] = goes_on
        if len(self.dropped) > DROPPED_KEPT:
            del self.dropped[next(iter(self.dropped))]
        if stream := self.open.get(number):
            self.forget(stream)

    def forget(self, stream: Stream) -> None:
        self.open.pop(stream.id, None)
        self.release(stream)
        self.blocked.pop(stream, None)
        stream.cancel_call()

    # --- Waiting for the client to read ---

    async def respond_with_reservation(
        self, memory: ResponseMemory, answer: Callable[[Stream], Coroutine[Any, Any, int]], stream: Stream
    ) -> None:
        """The call keeps its room until the answer has left: a client may ask for much, and never read.

        `answer` returns the answer's size.
        """
        call = Reservation(memory)
        try:
            await memory.acquire(call)
            size = await answer(stream)
            memory.resize(call, size)
            if size >= FRAME_BYTES_MAX:
                self.flush()
            if stream in self.blocked:
                await self._drain(stream)
            while not self.writable.is_set():
                await self.writable.wait()
        finally:
            memory.release(call)

    async def wait_writable(self) -> None:
        """Before each of a stream's responses. A window says nothing about the socket: nginx gives 2 GiB, whether or
        not its client reads."""
        while not self.writable.is_set():
            await self.writable.wait()

    async def drain(self, stream: Stream) -> None:
        """After each of a stream's responses."""
        if flushes := self._streamed >= FLUSH_BYTES:
            self.flush()  # only then does the socket say that it is full
        if stream in self.blocked:
            await self._drain(stream)
        elif flushes:
            await asyncio.sleep(0)  # other clients are served, too

    async def _drain(self, stream: Stream) -> None:
        stream.drained = asyncio.Event()
        await stream.drained.wait()

    # --- Sending ---

    def try_send_response(self, stream: Stream, size: int, frames: bytes) -> bool:
        """Sends a whole response with so many bytes of DATA, if nothing stands in its way. Nearly every one does."""
        if size > self.window or size > self.initial_window + stream.credit or self.must_resize:
            return False
        self.window -= size
        del self.open[stream.id]
        if self.open or self._written:  # the responses to other calls may join it in one write
            self.write(frames)
            self._streamed += size
            if self._streamed >= FLUSH_BYTES:
                self.flush()  # only then does the socket say that it is full
        elif not self._transport.is_closing():
            self._transport.write(frames)
        return True

    def send(self, stream: Stream, kind: int, flags: int, payload: bytes) -> None:
        if stream.id not in self.open:
            return
        if stream in self.blocked or (kind == DATA and len(payload) > self._sendable(stream)):
            self.blocked.setdefault(stream, deque()).append((kind, flags, memoryview(payload)))  # cut without copies
            self._send_some(stream)
        else:
            self._write_frame(stream, kind, flags, payload)

    def send_blocked(self) -> None:
        for stream in sorted(self.blocked, key=lambda stream: len(self.blocked[stream][0][2])):  # small answers first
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
            self.window -= len(payload)
            stream.credit -= len(payload)
            self._streamed += len(payload)
            self.write(frame(DATA, flags, stream.id, payload))
        else:
            self.write_headers(stream.id, flags, payload)
        if flags & END_STREAM:
            if stream.ended:
                self.forget(stream)
            else:
                self.linger(stream.id)

    def write_headers(self, number: int, flags: int, block: bytes | memoryview) -> None:
        if self.must_resize:  # RFC 7541, 4.2
            block, self.must_resize = NO_TABLE + block, False
        self.write(frame(HEADERS, flags, number, block))

    def write(self, data: bytes) -> None:
        if not self._written and not self.receiving:
            asyncio.get_running_loop().call_soon(self.flush)
        self._written.append(data)

    def flush(self) -> None:
        if self._written:
            data = b"".join(self._written)
            self._written.clear()
            if not self._transport.is_closing():  # the client may have left, and we are told a moment later
                self._transport.write(data)
        self._streamed = 0
