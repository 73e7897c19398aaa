"""gRPC on the streams of one HTTP/2 connection: messages with their prefixes, gzip, deadlines, and the status."""

from __future__ import annotations

import asyncio
import math
import zlib
from collections.abc import AsyncGenerator
from contextlib import aclosing
from contextvars import Context
from struct import Struct
from time import monotonic
from urllib.parse import quote

from food.gateway.api import Api, Method, convert_response, unknown_method_error
from food.gateway.backend.daemons import Cancel
from food.gateway.memory import budget
from food.gateway.proto.deadlines import DEADLINE_ERROR, INVALID_TIMEOUT, parse_timeout
from food.gateway.proto.errors import (
    CANCELLED,
    INTERNAL,
    RESOURCE_EXHAUSTED,
    TOO_MANY_REQUESTS,
    UNIMPLEMENTED,
    EtcdError,
    internal_error,
)
from food.gateway.proto.messages import InvalidMessage, Message, decode, encode
from food.gateway.services.watch.events import EventsResponse
from food.gateway.transport.frames import CANCEL, DATA, END_HEADERS, END_STREAM, ENHANCE_YOUR_CALM, HEADERS, frame
from food.gateway.transport.header_blocks import literal
from food.gateway.transport.http2_streams import MESSAGE_BYTES_MAX, Stream, Streams
from food.gateway.transport.peer import Peer

REQUEST_BYTES = 64  # that a request takes in memory besides its content
STATUS_CHARS_MAX = 1_000  # so that the trailers fit into one frame
DEADLINES_EVERY_S = 0.02  # at most so often, all streams are searched for deadlines that have passed
# A few bytes of gzip can be a large message. Those are inflated in a thread, and only so many calls have one at a time.
SMALL_BYTES_MAX, LARGE_CALLS_MAX = 16 * 1024, 8
GZIP = 16 + zlib.MAX_WBITS

TOO_LONG = RESOURCE_EXHAUSTED, f"food: a message has at most {MESSAGE_BYTES_MAX} bytes"
NO_ENCODING = INTERNAL, "food: the message is marked as compressed, but there is no header grpc-encoding"
BAD_PREFIX = INTERNAL, "food: a message of gRPC begins with the byte 0 or 1"
TRUNCATED_MESSAGE = INTERNAL, "food: the request ends in the middle of a message"
NOT_ONE = UNIMPLEMENTED, "food: this call takes exactly one message"  # gRPC prescribes this code

PREFIX = Struct(">BL")  # of a message: compressed or not, length
RESPONSE = b"\x88" + literal(b"content-type", b"application/grpc")  # 0x88: status 200
SUCCESS = literal(b"grpc-status", b"0")
ACCEPTED = literal(b"grpc-accept-encoding", b"gzip")
# The three frames of a small answer, around its message. What does not depend on the call is packed already.
_BEFORE, _AFTER = Struct(f">5sL{len(RESPONSE)}sLBLBL"), Struct(f">5sL{len(SUCCESS)}s")
_OPENS, _CLOSES = frame(HEADERS, END_HEADERS, 0, RESPONSE)[:5], frame(HEADERS, END_HEADERS | END_STREAM, 0, SUCCESS)[:5]


class FastPathCall:
    """Stands for a stream's task."""

    __slots__ = ("began", "calls", "stop", "stream")

    def __init__(self, calls: GrpcCalls, stream: Stream):
        self.calls, self.stream, self.began = calls, stream, monotonic()
        self.stop: Cancel | None = None  # while it is under way

    def done(self, found: Message | bytes | EtcdError | None) -> None:
        if self.stop:
            self.stop = self.stream.task = None
            self._count(self.calls.end_fast_path(self.stream, found))

    def cancel(self) -> None:
        if stop := self.stop:
            self.stop = None
            stop()
            self._count(CANCELLED)

    def _count(self, code: int | None) -> None:
        method = self.stream.method
        if method and method.count and code is not None:
            method.count(code, monotonic() - self.began)


class GrpcCalls:
    def __init__(self, streams: Streams, api: Api, peer: Peer):
        self._streams, self._api, self._peer = streams, api, peer
        self._loop = asyncio.get_running_loop()
        self._large_calls = asyncio.Semaphore(LARGE_CALLS_MAX)
        # One timer for all calls, which stays when they end. A timer for each would cost a tenth of a call.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf

    def close(self) -> None:
        if self._timer:
            self._timer.cancel()

    # --- Requests ---

    def begin(self, stream: Stream) -> bool:
        """The headers are there. Returns False if the call was refused."""
        head = stream.headers
        # No browser speaks HTTP/2 without TLS, or sends gRPC without Origin. So any name of the host will do.
        if refusal := self._peer.check_request("", head.has_origin):
            return self._refuse(stream, refusal)
        method = self._api.by_path.get(head.path)
        if method is None:
            return self._refuse(stream, unknown_method_error(head.path))
        stream.method = method = method.for_request(head)
        if head.encoding and head.encoding != "gzip":
            text = f"food: the compression {head.encoding!a} is not known: use gzip, or none"
            return self._refuse(stream, EtcdError(UNIMPLEMENTED, text), ACCEPTED)
        if stream.timeout is not None:
            left_s = parse_timeout(stream.timeout)
            if not left_s:
                return self._refuse(
                    stream, EtcdError(*DEADLINE_ERROR) if left_s == 0 else EtcdError(INTERNAL, INVALID_TIMEOUT)
                )
            stream.deadline = monotonic() + left_s
            if stream.deadline < self._timer_at:
                self._set_timer(stream.deadline)
        if method.streaming and not method.server_streaming:
            stream.request_event = asyncio.Event()
            stream.task = self._loop.create_task(self._stream(stream))
        return True

    def on_data(self, stream: Stream, data: bytes) -> None:
        """More of the request, or its end."""
        is_whole = stream.ended and not stream.request_event and not stream.kept and len(data) >= 5
        if is_whole and PREFIX.unpack_from(data) == (0, len(data) - 5):  # as nearly every call comes
            stream.requests.append(data)
            return None if self._start_express(stream, data) else self._start(stream)
        if refusal := self._split(stream, data):
            return self._give_up(stream, refusal)
        if stream.request_event:
            stream.request_event.set()
        elif stream.ended:
            return self._start(stream)  # its task takes the request in the next turn of the event loop
        self._streams.send_window_update(stream)
        return self._streams.track_buffered(stream, self._give_up)

    def _split(self, stream: Stream, data: bytes) -> tuple[int, str] | None:
        """Moves whole messages to the stream's requests. Returns what is wrong with them."""
        received = stream.received
        received += data
        while len(received) >= 5:
            compressed, length = PREFIX.unpack_from(received)
            if compressed > bool(stream.headers.encoding):
                return NO_ENCODING if compressed == 1 else BAD_PREFIX
            if length > MESSAGE_BYTES_MAX:
                return TOO_LONG
            if stream.requests and not stream.request_event:
                return NOT_ONE
            if len(received) < 5 + length:
                break
            stream.requests.append(bytes(received[: 5 + length]))
            stream.waiting += REQUEST_BYTES + length
            del received[: 5 + length]
        if stream.ended and received:
            return TRUNCATED_MESSAGE
        return NOT_ONE if stream.ended and not stream.request_event and not stream.requests else None

    def _start(self, stream: Stream) -> None:
        """A call with one request."""
        method = stream.method
        assert method
        if method.streaming:
            stream.task = self._loop.create_task(self._stream(stream))
        elif memory := self._streams.response_memory.get(method.response.name):
            stream.task = self._loop.create_task(self._streams.respond_with_reservation(memory, self._answer, stream))
        else:
            stream.task = self._loop.create_task(self._answer(stream))

    # --- Calls without a task: fast_path.py ---

    def _start_express(self, stream: Stream, sent: bytes) -> bool:
        method = stream.method
        assert method
        if not method.fast_path or not self._streams.can_send:
            return False
        call = FastPathCall(self, stream)
        try:
            credential = self._api.caller(stream.headers.token, self._peer.common_name).credential
            call.stop = method.fast_path(decode(method.request, sent, 5), credential, call.done)
        except (InvalidMessage, EtcdError):  # nothing was sent, and the ordinary way says what is wrong
            return False
        if call.stop:
            stream.task = call
        return call.stop is not None

    def end_fast_path(self, stream: Stream, found: Message | bytes | EtcdError | None) -> int | None:
        """Returns the status code, or None if the call goes on in a task."""
        assert stream.method
        if isinstance(found, bytes):
            self._respond(stream, found)
            return 0
        must_wait = not self._streams.can_send and stream.method.response.name == "RangeResponse"  # and hold no value
        if found is None or must_wait:
            Context().run(self._start, stream)  # whichever task has last used the daemons has left its own here
            return None
        if isinstance(found, EtcdError):
            self._refuse(stream, found)
            return found.code
        try:
            message = encode(stream.method.response, found)
        except Exception as error:
            return self.end_fast_path(stream, _as_status(error))
        self._respond(stream, message)
        return 0

    # --- Deadlines ---

    def _set_timer(self, at: float) -> None:
        self.close()
        self._timer, self._timer_at = self._loop.call_later(at - monotonic(), self._end_late_calls), at

    def _end_late_calls(self) -> None:
        """As if their clients had cancelled them: a write may still take effect, and a lock's queue is left."""
        self._timer, self._timer_at, now = None, math.inf, monotonic()
        timed = [stream for stream in self._streams.open.values() if stream.deadline]
        for stream in timed:
            if stream.deadline <= now:
                self._give_up(stream, DEADLINE_ERROR)
        if later := [stream.deadline for stream in timed if stream.deadline > now]:
            self._set_timer(max(min(later), now + DEADLINES_EVERY_S))

    # --- Calls ---

    async def _answer(self, stream: Stream) -> int:
        """Returns the size of the answer."""
        method = stream.method
        assert method and method.unary
        self._api.begin_call(stream.headers.token, self._peer.common_name)
        budget.begin_call(None if method.waits else self._peer.account, budget.GRPC_COPIES)
        try:
            sent = stream.requests.pop()
            if stream.kept:
                self._streams.release(stream)  # from here on it may be executed, so nobody may refuse it
            budget.charge(len(sent))
            if sent[0]:
                response = await self._call_compressed(method, sent)
            else:
                response = await method.unary(decode(method.request, sent, 5))
            message = await convert_response(encode, method.response, response)
        except Exception as error:
            self._refuse(stream, _as_status(error))
            return 0
        self._respond(stream, message)
        return len(message)

    async def _call_compressed(self, method: Method, sent: bytes) -> Message:
        assert method.unary
        if (small := _inflated(sent, SMALL_BYTES_MAX)) is not None:
            return await method.unary(decode(method.request, small))
        async with self._large_calls:
            message = await _inflated_in_thread(sent)
            budget.charge(len(message))
            return await method.unary(decode(method.request, message))

    def _respond(self, stream: Stream, message: bytes) -> None:
        streams, number, size = self._streams, stream.id, len(message) + 5
        if size <= streams.frame_max:
            before = _BEFORE.pack(_OPENS, number, RESPONSE, size << 8 | DATA, 0, number, 0, size - 5)
            if streams.try_send_response(
                stream, size, b"".join((before, message, _AFTER.pack(_CLOSES, number, SUCCESS)))
            ):
                return
        self._send_message(stream, message)
        self._end(stream, SUCCESS)

    async def _stream(self, stream: Stream) -> None:
        method, streams = stream.method, self._streams
        assert method and method.streaming
        schema = method.response
        self._api.begin_call(stream.headers.token, self._peer.common_name)
        try:
            async with method.scope(), aclosing(method.streaming(self._requests(stream))) as responses:
                async for response in responses:
                    if not streams.writable.is_set():
                        await streams.wait_writable()
                    data = response.protobuf() if type(response) is EventsResponse else encode(schema, response)
                    self._send_message(stream, data)
                    del response, data  # an idle stream must not keep a large one
                    await streams.drain(stream)
        except Exception as error:
            self._refuse(stream, _as_status(error))
        else:
            self._end(stream, SUCCESS)

    async def _requests(self, stream: Stream) -> AsyncGenerator[Message, None]:
        """Raises EtcdError."""
        while True:
            while stream.requests:
                yield await self._next_request(stream)
            if stream.ended:
                return
            self._streams.send_window_update(stream)
            assert stream.request_event
            stream.request_event.clear()
            await stream.request_event.wait()

    async def _next_request(self, stream: Stream) -> Message:
        assert stream.method
        sent = stream.requests.popleft()
        stream.waiting = max(0, stream.waiting - REQUEST_BYTES - len(sent) + 5)  # a whole call was never counted
        self._streams.track_buffered(stream, self._give_up)
        try:
            if not sent[0]:
                return decode(stream.method.request, sent, 5)
            if (small := _inflated(sent, SMALL_BYTES_MAX)) is not None:
                return decode(stream.method.request, small)
            async with self._large_calls:
                return decode(stream.method.request, await _inflated_in_thread(sent))
        except InvalidMessage as error:
            raise _as_status(error) from None

    # --- Responses ---

    def _send_message(self, stream: Stream, message: bytes) -> None:
        if not stream.begun:
            self._streams.send(stream, HEADERS, END_HEADERS, RESPONSE)
            stream.begun = True
        self._streams.send(stream, DATA, 0, PREFIX.pack(0, len(message)) + message)

    def _give_up(self, stream: Stream, refusal: tuple[int, str] = TOO_MANY_REQUESTS) -> None:
        """Ends the call now. Trailers would wait behind half a message for a client that does not read."""
        if stream in self._streams.blocked:
            self._streams.reset(stream.id, CANCEL if refusal == DEADLINE_ERROR else ENHANCE_YOUR_CALM)
        else:
            self._refuse(stream, EtcdError(*refusal))

    def _refuse(self, stream: Stream, error: EtcdError, more: bytes = b"") -> bool:
        text = quote(error.text[:STATUS_CHARS_MAX].strip(), safe=" !#$&'()*+,/:;=?@[]", errors="replace").encode()
        self._end(stream, literal(b"grpc-status", b"%d" % error.code) + literal(b"grpc-message", text) + more)
        return False

    def _end(self, stream: Stream, trailers: bytes) -> None:
        self._streams.send(stream, HEADERS, END_HEADERS | END_STREAM, trailers if stream.begun else RESPONSE + trailers)


def _as_status(error: Exception) -> EtcdError:
    if isinstance(error, InvalidMessage):
        return EtcdError(INTERNAL, f"grpc: {error}")
    return error if isinstance(error, EtcdError) else internal_error(error)


def _inflated(sent: bytes, bytes_max: int) -> bytes | None:
    """The message after the prefix; None if it is longer. Raises InvalidMessage."""
    inflater = zlib.decompressobj(GZIP)
    try:
        message = inflater.decompress(memoryview(sent)[5:], bytes_max + 1)
    except zlib.error as error:
        raise InvalidMessage(f"the message is not in gzip's format: {error}") from None
    if len(message) > bytes_max:
        return None
    if not inflater.eof or inflater.unused_data:
        raise InvalidMessage("the message does not end where its gzip does")
    return message


async def _inflated_in_thread(sent: bytes) -> bytes:
    """Raises InvalidMessage, EtcdError."""
    message = await asyncio.to_thread(_inflated, sent, MESSAGE_BYTES_MAX)
    if message is None:
        raise EtcdError(*TOO_LONG)
    return message
