"""gRPC over one HTTP/2 connection: length-prefixed messages, gzip, deadlines and status trailers."""

from __future__ import annotations

import asyncio
import math
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing
from contextvars import Context
from functools import partial
from itertools import islice
from struct import Struct
from time import monotonic
from typing import Any
from urllib.parse import quote

from food.gateway.api import Api, Method, convert_response, unknown_method_error
from food.gateway.backend.daemons import Cancel
from food.gateway.memory import budget
from food.gateway.memory.response_memory import ResponseMemory
from food.gateway.proto.deadlines import (
    DEADLINE_ERROR,
    INVALID_TIMEOUT,
    LATE_AT,
    cancellation_code,
    late_from,
    parse_timeout,
)
from food.gateway.proto.errors import (
    INTERNAL,
    RESOURCE_EXHAUSTED,
    STOPPED,
    TOO_MANY_REQUESTS,
    UNIMPLEMENTED,
    EtcdError,
    error_for_client,
    refuse_if,
)
from food.gateway.proto.messages import InvalidMessage, Message, Schema, decode, encode, encode_renewal
from food.gateway.scheduler import TAKEN_REQUEST_BYTES_MAX, Slot
from food.gateway.services.watch.events import EventsResponse
from food.gateway.transport.frames import CANCEL, DATA, END_HEADERS, END_STREAM, ENHANCE_YOUR_CALM, HEADERS, frame
from food.gateway.transport.header_blocks import literal
from food.gateway.transport.http2_streams import MESSAGE_BYTES_MAX, Stream, StreamOutlet, Streams
from food.gateway.transport.peer import Peer
from food.gateway.transport.streamed_responses import WHOLE_BYTES_MAX, Parts, Sender

REQUEST_BYTES = 64  # memory overhead per request, on top of its content
STATUS_CHARS_MAX = 1_000  # so that the trailers fit into one frame
DEADLINES_EVERY_S = 0.02  # minimum interval between scans of all streams for expired deadlines
# A few bytes of gzip can expand to a large message. Large messages are decompressed in a thread, and only a few calls
# may hold one at a time.
SMALL_BYTES_MAX, LARGE_CALLS_MAX = 16 * 1024, 8
GZIP = 16 + zlib.MAX_WBITS

TOO_LONG = RESOURCE_EXHAUSTED, f"food: the message exceeds the limit of {MESSAGE_BYTES_MAX} bytes"
NO_ENCODING = INTERNAL, "food: the message is marked as compressed, but there is no header grpc-encoding"
BAD_PREFIX = INTERNAL, "food: a gRPC message must begin with the byte 0 or 1"
TRUNCATED_MESSAGE = INTERNAL, "food: the request ends in the middle of a gRPC message"
NOT_ONE = UNIMPLEMENTED, "food: this gRPC method takes exactly one message"  # gRPC prescribes this code

PREFIX = Struct(">BL")  # message prefix: compressed flag, length
_MESSAGE = Struct(">LBLBL")  # the header of a DATA frame, and a message prefix
RESPONSE = b"\x88" + literal(b"content-type", b"application/grpc")  # 0x88: status 200
SUCCESS = literal(b"grpc-status", b"0")
ACCEPTED = literal(b"grpc-accept-encoding", b"gzip")
# Templates for the three frames around a small response message, with the constant parts already packed.
_BEFORE, _AFTER = Struct(f">5sL{len(RESPONSE)}sLBLBL"), Struct(f">5sL{len(SUCCESS)}s")
_OPENS, _CLOSES = frame(HEADERS, END_HEADERS, 0, RESPONSE)[:5], frame(HEADERS, END_HEADERS | END_STREAM, 0, SUCCESS)[:5]


class FastPathCall:
    """A simple gRPC call (a get, a put or a deletion) that runs by callbacks, without an asyncio task, for speed.

    It takes the task's place in the stream, so that the call can be canceled.
    """

    __slots__ = ("calls", "started_s", "stop", "stream")

    def __init__(self, calls: GrpcCalls, stream: Stream):
        self.calls, self.stream, self.started_s = calls, stream, monotonic()
        self.stop: Cancel | None = None  # set while the call is in flight

    def done(self, result: Message | bytes | EtcdError | None) -> None:
        if self.stop:
            self.stop = self.stream.task = None
            self.calls.scheduler.fast_calls -= 1
            self._count(self.calls.end_fast_path(self.stream, result))

    def cancel(self) -> None:
        if stop := self.stop:
            self.stop = None
            self.calls.scheduler.fast_calls -= 1
            stop()
            self._count(cancellation_code(self.stream.late_at))

    def _count(self, code: int | None) -> None:
        method = self.stream.method
        if method and method.count and code is not None:
            method.count(code, monotonic() - self.started_s)


class GrpcOutlet(StreamOutlet):
    """The way to the client of one gRPC call. It sends the headers first, and gives each message its prefix."""

    def write_chunk(self, data: bytes) -> None:
        streams, stream, size = self._streams, self._stream, len(data) + 5
        if not stream.begun:
            self._begin()
        if size <= streams.frame_max:
            data_frame = _MESSAGE.pack(size << 8 | DATA, 0, stream.id, 0, size - 5) + data
            if streams.try_send_data(stream, size, data_frame):
                return
        streams.send(stream, DATA, 0, PREFIX.pack(0, len(data)) + data)

    def begin_chunk(self, size: int) -> None:
        if not self._stream.begun:
            self._begin()
        super().begin_chunk(size)
        self._streams.send(self._stream, DATA, 0, PREFIX.pack(0, size))

    def _begin(self) -> None:
        self._streams.send(self._stream, HEADERS, END_HEADERS, RESPONSE)
        self._stream.begun = True


class GrpcCalls:
    def __init__(self, streams: Streams, api: Api, peer: Peer):
        self._streams, self._api, self._peer = streams, api, peer
        self.scheduler = api.scheduler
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
        """Validate a gRPC call's headers, select its method and set its deadline. Return whether it was accepted.

        A refused call gets its error response here. A bidirectional call starts at once; others wait for their request.
        """
        headers = stream.headers
        # Browsers never use HTTP/2 without TLS, or send gRPC without Origin. So the host name needs no check.
        if refusal := self._peer.check_request(headers, allows_any_host=True):
            return self._refuse(stream, refusal)
        method = self._api.by_path.get(headers.path)
        if method is None:
            return self._refuse(stream, unknown_method_error(headers.path))
        stream.method = method = method.for_request(headers)
        if headers.encoding and headers.encoding != "gzip":
            text = f"food: the compression {headers.encoding!a} is not supported: use gzip, or none"
            return self._refuse(stream, EtcdError(UNIMPLEMENTED, text), ACCEPTED)
        if stream.timeout is not None:
            left_s = parse_timeout(stream.timeout)
            if not left_s:
                return self._refuse(
                    stream, EtcdError(*DEADLINE_ERROR) if left_s == 0 else EtcdError(INTERNAL, INVALID_TIMEOUT)
                )
            stream.deadline, stream.late_at = monotonic() + left_s, late_from(left_s)
            if stream.deadline < self._timer_at:
                self._set_timer(stream.deadline)
        if method.streaming and not method.server_streaming:
            stream.request_event = asyncio.Event()
            stream.task = self._loop.create_task(self._stream(stream))
        return True

    def on_data(self, stream: Stream, data: bytes) -> None:
        """Handle more request data or the end of the request, and start the call once its request is complete."""
        is_whole = stream.ended and not stream.request_event and not stream.kept and len(data) >= 5
        # The common case: one complete, uncompressed message.
        if is_whole and PREFIX.unpack_from(data) == (0, len(data) - 5):
            stream.requests.append(data)
            if self._start_fast_path(stream, data):
                return None
            stream.waiting = REQUEST_BYTES + len(data) - 5
            self._start(stream)
            return self._streams.track_buffered(stream, self._abort)
        if refusal := self._split(stream, data):
            return self._abort(stream, refusal)
        if stream.request_event:
            stream.request_event.set()
        elif stream.ended:
            self._start(stream)  # its task takes the request in the next loop iteration
        self._streams.send_window_update(stream)
        return self._streams.track_buffered(stream, self._abort)

    def _split(self, stream: Stream, data: bytes) -> tuple[int, str] | None:
        """Buffer `data`, and move each complete gRPC message to `stream.requests`.

        Return (gRPC status code, text) if the data is invalid, otherwise None.
        """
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
        """Start the task for a call that takes a single request."""
        method = stream.method
        assert method
        if method.streaming:
            stream.task = self._loop.create_task(self._stream(stream))
        elif memory := self._streams.response_memory.get(method.response.name):
            stream.task = self._loop.create_task(self._run_with_reservation(memory, stream))
        else:
            stream.task = self._loop.create_task(self._run_unary(stream))

    # --- Calls without a task: fast_path.py ---

    def _start_fast_path(self, stream: Stream, sent: bytes) -> bool:
        """Try to start a simple call without an asyncio task, and return whether it was started.

        `sent` is the length-prefixed request message. After False, the caller must run the call in a task.
        """
        method = stream.method
        assert method
        if not method.fast_path or not self._streams.can_send or not self.scheduler.admits_fast_call():
            return False
        call = FastPathCall(self, stream)
        try:
            credential = self._api.caller(stream.headers.token, self._peer).credential
            call.stop = method.fast_path(decode(method.request, sent, 5), credential, call.done)
        except (InvalidMessage, EtcdError):  # nothing was sent; the regular path reports the error
            return False
        if call.stop:
            stream.task = call
            self.scheduler.fast_calls += 1
        return call.stop is not None

    def end_fast_path(self, stream: Stream, result: Message | bytes | EtcdError | None) -> int | None:
        """Send the response or error of a call that ran without a task, and return its gRPC status code.

        If `result` is None, or is a read that cannot be sent yet, rerun the call in a regular task and return None.
        """
        assert stream.method
        # Wait without holding the value.
        must_wait = stream.method.response.name == "RangeResponse" and not self._streams.can_send
        if result is None or must_wait:
            # An empty context: the current one belongs to whichever task last used the daemons.
            Context().run(self._start, stream)
            return None
        if isinstance(result, bytes):
            self._respond(stream, result)
            return 0
        if isinstance(result, EtcdError):
            self._refuse(stream, result)
            return result.code
        try:
            message = encode(stream.method.response, result)
        except Exception as error:
            return self.end_fast_path(stream, _as_status(error))
        self._respond(stream, message)
        return 0

    # --- Deadlines ---

    def _set_timer(self, at: float) -> None:
        self.close()
        self._timer, self._timer_at = self._loop.call_later(at - monotonic(), self._end_expired_calls), at

    def _end_expired_calls(self) -> None:
        """End the calls whose deadline has passed, as if their clients had canceled them.

        A write may still take effect. A call that waits for a lock leaves the queue.
        """
        self._timer, self._timer_at, now = None, math.inf, monotonic()
        timed = [stream for stream in self._streams.open.values() if stream.deadline]
        for stream in timed:
            if stream.deadline <= now:
                self._abort(stream, DEADLINE_ERROR)
        if later := [stream.deadline for stream in timed if stream.deadline > now]:
            self._set_timer(max(min(later), now + DEADLINES_EVERY_S))

    # --- Calls ---

    async def _run_with_reservation(self, memory: ResponseMemory, stream: Stream) -> None:
        """Run a unary call once there is memory for its response. Count it in the metrics if it never gets that far."""
        method, started_s, has_begun = stream.method, monotonic(), False

        def begin(stream: Stream) -> Coroutine[Any, Any, int]:
            nonlocal has_begun
            has_begun = True
            return self._run_unary(stream)

        try:
            await self._streams.respond_with_reservation(memory, begin, stream)
        finally:
            if not has_begun and method and method.count:
                method.count(cancellation_code(stream.late_at), monotonic() - started_s)

    async def _run_unary(self, stream: Stream) -> int:
        """Run a unary call, send its response or error, and return the response size in bytes, or 0 after an error."""
        method = stream.method
        assert method and method.unary
        LATE_AT.set(stream.late_at)
        budget.begin_call(self._peer.account, budget.GRPC_COPIES)
        slot = self._new_slot(method)
        try:
            sent = stream.requests.pop()
            if stream.kept:
                self._streams.release(stream)  # from here on the request may be executed, so it must not be evicted
            self._api.begin_call(stream.headers.token, self._peer)
            budget.charge(len(sent))
            if method.waits:
                budget.stop_charging()
            if sent[0]:
                response = await self._call_compressed(method, sent, slot)
            else:
                response = await method.unary(await _decode_in_turn(method, sent, 5, slot))
            message = await convert_response(encode, method.response, response)
        except Exception as error:
            self._refuse(stream, _as_status(error))
            return 0
        finally:
            slot.release()
        self._respond(stream, message)
        return len(message)

    def _new_slot(self, method: Method) -> Slot:
        return Slot(self.scheduler, method.name, id(self._peer), method.count)

    async def _call_compressed(self, method: Method, sent: bytes, slot: Slot) -> Message:
        assert method.unary
        if (small := _decompress(sent, SMALL_BYTES_MAX)) is not None:
            return await method.unary(await _decode_in_turn(method, small, 0, slot))
        async with self._large_calls:
            message = await _decompress_in_thread(sent)
            budget.charge(len(message))
            return await method.unary(await _decode_in_turn(method, message, 0, slot))

    def _respond(self, stream: Stream, message: bytes) -> None:
        streams, stream_id, size = self._streams, stream.id, len(message) + 5
        if size <= streams.frame_max:
            before = _BEFORE.pack(_OPENS, stream_id, RESPONSE, size << 8 | DATA, 0, stream_id, 0, size - 5)
            if streams.try_send_response(
                stream, size, b"".join((before, message, _AFTER.pack(_CLOSES, stream_id, SUCCESS)))
            ):
                return
        GrpcOutlet(streams, stream).write_chunk(message)
        self._end(stream, SUCCESS)

    async def _stream(self, stream: Stream) -> None:
        method, streams = stream.method, self._streams
        assert method and method.streaming
        budget.STREAM_ACCOUNT.set(self._peer.account)
        slot, memory = self._new_slot(method), self._api.stream_memory
        sender = Sender(GrpcOutlet(streams, stream), slot, memory)
        try:
            self._api.begin_call(stream.headers.token, self._peer)
            with slot, memory.admit_stream(slot.source, method.name, stream.waiting if method.server_streaming else 0):
                async with method.scope(), aclosing(method.streaming(self._requests(stream, slot))) as responses:
                    await sender.send_all(responses, _encoder_for(method.response))
        except Exception as error:
            self._refuse(stream, _as_status(error))
        else:
            self._end(stream, SUCCESS)

    async def _requests(self, stream: Stream, slot: Slot) -> AsyncGenerator[Message, None]:
        """Yield the stream's decoded requests as they arrive. Raises EtcdError."""
        slot.take_arrived = partial(self._take_arrived, stream)
        arrived_count = 0  # of the remaining requests that belong to `slot.arrival`
        while True:
            while stream.requests:
                if not arrived_count:
                    arrived_count = len(stream.requests)
                    slot.arrival = object()
                arrived_count -= 1
                yield await self._next_request(stream, slot)
            if stream.ended:
                return
            refuse_if(stream.is_cut_off, STOPPED)
            self._streams.send_window_update(stream)
            assert stream.request_event
            stream.request_event.clear()
            await stream.request_event.wait()

    async def _next_request(self, stream: Stream, slot: Slot) -> Message:
        assert stream.method
        sent = stream.requests.popleft()
        stream.waiting -= REQUEST_BYTES + len(sent) - 5
        self._streams.track_buffered(stream, self._abort)
        try:
            if not sent[0]:
                return await _decode_in_turn(stream.method, sent, 5, slot)
            if (small := _decompress(sent, SMALL_BYTES_MAX)) is not None:
                return await _decode_in_turn(stream.method, small, 0, slot)
            async with self._large_calls:
                return await _decode_in_turn(stream.method, await _decompress_in_thread(sent), 0, slot)
        except InvalidMessage as error:
            raise _as_status(error) from None

    def _take_arrived(self, stream: Stream, count_max: int) -> list[Message]:
        """Implement `scheduler.take_arrived_requests`. Equal requests are decoded only once."""
        assert stream.method
        requests, decoded = stream.requests, dict[bytes, Message]()
        taken: list[Message] = []
        for sent in islice(requests, count_max):
            if sent not in decoded:
                if sent[0] or len(sent) > TAKEN_REQUEST_BYTES_MAX:
                    break
                try:
                    decoded[sent] = decode(stream.method.request, sent, 5)
                except InvalidMessage:
                    break
            taken.append(decoded[sent])
        stream.waiting -= sum([REQUEST_BYTES - 5 + len(requests.popleft()) for _ in taken])
        self._streams.track_buffered(stream, self._abort)
        return taken

    # --- Responses ---

    def interrupt(self, stream: Stream, error: EtcdError) -> None:
        """Cancel a call, and send `error` after the responses that are already queued."""
        stream.cancel_call()
        self._refuse(stream, error)

    def _abort(self, stream: Stream, refusal: tuple[int, str] = TOO_MANY_REQUESTS) -> None:
        """End a gRPC call immediately with `refusal`, a status code and text.

        A stream that is blocked by flow control is reset instead, because trailers would queue behind a partly sent
        message that the client is not reading.
        """
        if stream in self._streams.blocked or stream.is_in_chunk:
            self._streams.reset(stream.id, CANCEL if refusal == DEADLINE_ERROR else ENHANCE_YOUR_CALM)
        else:
            self._refuse(stream, EtcdError(*refusal))

    def _refuse(self, stream: Stream, error: EtcdError, more: bytes = b"") -> bool:
        text = quote(error.text[:STATUS_CHARS_MAX].strip(), safe=" !#$&'()*+,/:;=?@[]", errors="replace").encode()
        self._end(stream, literal(b"grpc-status", b"%d" % error.code) + literal(b"grpc-message", text) + more)
        return False

    def _end(self, stream: Stream, trailers: bytes) -> None:
        if stream.is_in_chunk:  # trailers cannot follow a part of a message
            StreamOutlet(self._streams, stream).abort()
            return
        self._streams.send(stream, HEADERS, END_HEADERS | END_STREAM, trailers if stream.begun else RESPONSE + trailers)


def _encoder_for(schema: Schema) -> Callable[[Message], bytes | Parts]:
    def encode_response(response: Message) -> bytes | Parts:
        if type(response) is not EventsResponse:
            return encode(schema, response)
        if response["events"].size <= WHOLE_BYTES_MAX:
            return response.protobuf()
        return Parts(*response.protobuf_parts())

    return encode_renewal if schema.name == "LeaseKeepAliveResponse" else encode_response


def _decode_in_turn(method: Method, data: bytes, begin: int, slot: Slot) -> Awaitable[Message]:
    """Decode the request that starts at offset `begin`, once the scheduler admits it."""
    return slot.admit(len(data), partial(decode, method.request, data, begin))


def _as_status(error: Exception) -> EtcdError:
    if isinstance(error, InvalidMessage):
        return EtcdError(INTERNAL, f"grpc: {error}")
    return error_for_client(error)


def _decompress(sent: bytes, bytes_max: int) -> bytes | None:
    """Decompress a length-prefixed gzip message, or return None if it exceeds `bytes_max`. Raises InvalidMessage."""
    inflater = zlib.decompressobj(GZIP)
    try:
        message = inflater.decompress(memoryview(sent)[5:], bytes_max + 1)
    except zlib.error as error:
        raise InvalidMessage(f"the gRPC request is not valid gzip data: {error}") from None
    if len(message) > bytes_max:
        return None
    if not inflater.eof or inflater.unused_data:
        raise InvalidMessage("the gRPC request's gzip data is truncated or followed by extra bytes")
    return message


async def _decompress_in_thread(sent: bytes) -> bytes:
    """Decompress a length-prefixed gzip message in a thread. Raises InvalidMessage or EtcdError."""
    message = await asyncio.to_thread(_decompress, sent, MESSAGE_BYTES_MAX)
    if message is None:
        raise EtcdError(*TOO_LONG)
    return message
