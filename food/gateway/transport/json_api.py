"""Handling of non-gRPC requests in both HTTP versions: etcd's JSON API here, the rest in http_endpoints.py."""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import AsyncGenerator, Awaitable
from contextlib import aclosing
from decimal import Decimal
from functools import partial
from typing import Protocol

from food.gateway.api import Api, Method, convert_response, unknown_method_error
from food.gateway.memory import budget
from food.gateway.memory.streams import StreamMemory
from food.gateway.proto.deadlines import DEADLINE_ERROR, INVALID_TIMEOUT, LATE_AT, late_from, parse_timeout
from food.gateway.proto.errors import INVALID_ARGUMENT, NOT_FOUND, EtcdError, error_for_client, refuse_if
from food.gateway.proto.headers import RequestHeaders
from food.gateway.proto.messages import InvalidMessage, ItemLimit, Message, Schema, from_json, to_json
from food.gateway.proto.responses import JSON, STATUS, Response, encode_json, error_fields, error_response
from food.gateway.scheduler import Slot
from food.gateway.services.watch.events import EventsResponse
from food.gateway.services.watch.permissions import Denial
from food.gateway.transport import http_endpoints
from food.gateway.transport.peer import Peer
from food.gateway.transport.streamed_responses import WHOLE_BYTES_MAX, Outlet, Parts, Sender

MESSAGES_MAX = 1_000  # in one body
OBJECT_BYTES = 150  # of each decoded JSON object, besides its text; a stream is charged twice that
ONLY_MONITORING = NOT_FOUND, "food: metrics_port serves only /metrics and the health endpoints: use etcd_port"
DECODER = json.JSONDecoder(parse_float=Decimal)  # a float would round 7.000000000000000001 to a whole number


class Reply(Outlet, Protocol):
    """The sink for one request's response: either `send_response`, or `begin`, any number of chunks, and `end`."""

    def send_response(self, response: Response) -> None: ...

    def begin(self) -> None: ...

    def end(self) -> None: ...


class StreamedBody(Protocol):
    """The body of a bidirectional call, which is handled while it arrives."""

    def messages(self, method: Method, slot: Slot) -> AsyncGenerator[Message, None]:
        """Yield the messages as they arrive, each once `slot` is admitted. Raises EtcdError."""

    @property
    def is_single(self) -> bool:
        """Whether the body has ended, and had only one message."""


class WholeBody:
    """The parsed body of a streaming call that had arrived before the call began (implements StreamedBody)."""

    def __init__(self, messages: list[Message]):
        self._messages = deque(messages)
        self.is_single = len(messages) == 1

    async def messages(self, method: Method, slot: Slot) -> AsyncGenerator[Message, None]:
        slot.arrival = object()
        slot.take_arrived = self._take
        while self._messages:  # an idle stream must not retain them
            yield self._messages.popleft()

    def _take(self, count_max: int) -> list[Message]:
        return [self._messages.popleft() for _ in range(min(count_max, len(self._messages)))]


async def handle_request(
    api: Api, peer: Peer, headers: RequestHeaders, timeout: bytes | None, body: bytes | StreamedBody, reply: Reply
) -> None:
    """Handle one non-gRPC request, and send its response or error through `reply`.

    This must run in the request's own task. `timeout` is the value of the Grpc-Timeout header.
    """
    if error := peer.check_request(headers):
        return reply.send_response(error_response(error, closes=True))
    try:
        if headers.verb != "POST" or not headers.call:
            return reply.send_response(await http_endpoints.handle_request(api, peer, headers))
        method = api.by_json_path.get(headers.call)
        if method is None:
            raise unknown_method_error(headers.path) if api.by_json_path else EtcdError(*ONLY_MONITORING)
        method = method.for_request(headers)
        left_s = parse_timeout(timeout) if timeout else None
        refuse_if(timeout and left_s is None, (INVALID_ARGUMENT, INVALID_TIMEOUT))
        api.begin_call(headers.token, peer)
        with Slot(api.scheduler, method.name, id(peer), method.count) as slot:
            if method.streaming:
                budget.STREAM_ACCOUNT.set(peer.account)
                return await _stream(api.stream_memory, method, body, slot, left_s, reply)
            assert isinstance(body, bytes)
            budget.begin_call(peer.account, budget.JSON_COPIES)
            budget.charge(len(body))
            if method.waits:
                budget.stop_charging()
            LATE_AT.set(late_from(left_s))
            if left_s:  # as in etcd's JSON API, 0 means no limit
                async with asyncio.timeout(left_s):
                    response = await _call(method, body, slot)
            else:
                response = await _call(method, body, slot)
            found = Response(200, JSON, await convert_response(_encode, method.response, response))
    except Exception as error:
        found = error_response(_as_status(error))
    return reply.send_response(found)


async def _call(method: Method, body: bytes, slot: Slot) -> Message:
    assert method.unary
    (request,) = await parse_in_turn(method, body, slot)
    return await method.unary(request)


async def _stream(
    memory: StreamMemory, method: Method, body: bytes | StreamedBody, slot: Slot, left_s: float | None, reply: Reply
) -> None:
    """Run a streaming call, and send each response as one line of JSON."""
    assert method.streaming
    begun = False

    def encode(response: Message) -> bytes | Parts:
        nonlocal begun
        if not begun:
            reply.begin()
            begun = True
        return _result_line(method.response, response)

    def is_last(response: Message) -> bool:
        # Nothing more can come, and Patroni before 4.0.7 would keep waiting with stale keys.
        is_over = response.get("compact_revision") or isinstance(response.get("cancel_reason"), Denial)
        return bool(is_over) and requests.is_single

    try:
        with memory.admit_stream(slot.source, method.name, _decoded_bytes(body) if isinstance(body, bytes) else 0):
            async with asyncio.timeout(left_s or None):
                requests = WholeBody(await parse_in_turn(method, body, slot)) if isinstance(body, bytes) else body
                async with method.scope(), aclosing(method.streaming(requests.messages(method, slot))) as responses:
                    await Sender(reply, slot, memory).send_all(responses, encode, is_last)
    except Exception as raised:
        if not begun:
            raise
        return interrupt(reply, begun, _as_status(raised))
    if not begun:
        reply.begin()
    return reply.end()


def _decoded_bytes(body: bytes) -> int:
    """Estimate the size of a body's messages, which a stream holds for as long as its client does not read."""
    return len(body) + OBJECT_BYTES * min(body.count(b"{"), 2 * MESSAGES_MAX)


def interrupt(reply: Reply, has_begun: bool, error: EtcdError) -> None:
    """End the response to a call with an error. `has_begun` says that its stream of responses has begun."""
    if reply.is_in_chunk:  # the error would become part of another line
        reply.abort()
    elif has_begun:
        reply.write_chunk(_error_line(error))
        reply.end()
    else:
        reply.send_response(error_response(error))


def _result_line(schema: Schema, response: Message) -> bytes | Parts:
    if type(response) is not EventsResponse:
        return encode_json({"result": to_json(schema, response)}) + b"\n"
    size, parts = response.json_parts()
    return b"".join(parts) if size <= WHOLE_BYTES_MAX else Parts(size, parts)


def _error_line(error: EtcdError) -> bytes:
    codes = {"grpc_code": error.code, "http_code": STATUS.get(error.code, 500)}  # Patroni reads both
    return encode_json({"error": error_fields(error) | codes}) + b"\n"


def _as_status(error: Exception) -> EtcdError:
    match error:
        case InvalidMessage():
            return EtcdError(INVALID_ARGUMENT, str(error))
        case TimeoutError():
            return EtcdError(*DEADLINE_ERROR)
    return error_for_client(error)


def _encode(schema: Schema, message: Message) -> bytes:
    return encode_json(to_json(schema, message))


def parse_in_turn(method: Method, body: bytes, slot: Slot) -> Awaitable[list[Message]]:
    """Parse a JSON body once the scheduler admits it. Raises InvalidMessage or EtcdError."""
    return slot.admit(len(body), partial(parse_body, method, body))


def parse_body(method: Method, body: bytes) -> list[Message]:
    """Parse a JSON body into one message, or several for a client-streaming call. Raises InvalidMessage."""
    found: list[Message] = []
    limit = ItemLimit()  # for all messages together
    messages_max = MESSAGES_MAX if method.streaming and not method.server_streaming else 1
    try:
        text, at = body.decode(json.detect_encoding(body)).strip() or "{}", 0
        while at < len(text):
            given, at = DECODER.raw_decode(text, at)
            if len(found) >= messages_max:
                raise InvalidMessage(f"the request body has more messages than the {messages_max} that this call takes")
            found.append(from_json(method.request, given, limit))
            while text[at : at + 1].isspace():
                at += 1
    except InvalidMessage:
        raise
    except RecursionError:
        raise InvalidMessage("the request body is nested too deeply") from None
    except ArithmeticError:
        raise InvalidMessage("the exponent of a number in the request body is too large") from None
    except ValueError as error:
        raise InvalidMessage(f"the request body is not JSON in UTF-8: {error}") from None
    return found
