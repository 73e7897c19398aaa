"""Answers what is not gRPC, in either version of HTTP: etcd's JSON API, and by pages.py everything else."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from decimal import Decimal
from typing import Protocol

from food.gateway.api import Api, Method, converted, missing
from food.gateway.memory import budget
from food.gateway.proto.deadlines import BAD_TIMEOUT, TOO_LATE, seconds_of
from food.gateway.proto.errors import INVALID_ARGUMENT, NOT_FOUND, EtcdError, refuse, unexpected
from food.gateway.proto.heads import Head
from food.gateway.proto.messages import BadMessage, Message, Schema, from_json, to_json
from food.gateway.proto.responses import JSON, STATUS, Response, error_fields, packed, refusal
from food.gateway.services.watch.events import EventsResponse
from food.gateway.services.watch.permissions import Denial
from food.gateway.transport import pages
from food.gateway.transport.peer import Peer
from food.shared.text_file import encoding_of

MESSAGES_MAX = 1_000  # in one body
ONLY_PAGES = NOT_FOUND, "food: metrics_port has only /metrics and the health pages: use etcd_port"
DECODER = json.JSONDecoder(parse_float=Decimal)  # a float would round 7.000000000000000001 to a whole number


class Reply(Protocol):
    """Takes one request's answer: a whole one, or `begin`, any number of parts, and `end`."""

    def whole(self, response: Response) -> None: ...

    def begin(self) -> None: ...

    async def ready(self) -> None:
        """Before each part."""

    def part(self, data: bytes) -> None: ...

    async def pace(self) -> None:
        """After each part: waits while the client does not read."""

    def end(self) -> None: ...


async def answer(api: Api, peer: Peer, head: Head, timeout: bytes | None, body: bytes, reply: Reply) -> None:
    """In the request's own task. `timeout` is the header Grpc-Timeout."""
    if error := peer.refusal(head.host, head.has_origin):
        return reply.whole(refusal(error, closes=True))
    try:
        if head.verb != "POST" or not head.call:
            return reply.whole(await pages.answer(api, head))
        method = api.by_json_path.get(head.call)
        if method is None:
            raise missing(head.path) if api.by_json_path else EtcdError(*ONLY_PAGES)
        method = method.asked_by(head)
        left_s = seconds_of(timeout) if timeout else None
        refuse(timeout and left_s is None, (INVALID_ARGUMENT, BAD_TIMEOUT))
        if method.unary and not method.waits:
            budget.begin_call(peer.account, budget.JSON_COPIES)
            budget.charge(len(body))
        messages = messages_of(method, body)
        api.begin_call(head.token, peer.common_name)
        if method.streaming:
            return await _stream(method, messages, left_s, reply)
        assert method.unary
        if left_s:  # as in etcd's JSON, 0 is no limit
            async with asyncio.timeout(left_s):
                response = await method.unary(messages[0])
        else:
            response = await method.unary(messages[0])
        found = Response(200, JSON, await converted(_encode, method.response, response))
    except Exception as error:
        found = refusal(_as_status(error))
    return reply.whole(found)


async def _stream(method: Method, messages: Sequence[Message], left_s: float | None, reply: Reply) -> None:
    """One line for each response."""
    assert method.streaming
    begun = False
    try:
        responses = method.streaming(_each(messages))
        async with asyncio.timeout(left_s or None), method.scope(), aclosing(responses):
            async for response in responses:
                await reply.ready()
                if not begun:
                    reply.begin()
                    begun = True
                shaped = response.json() if type(response) is EventsResponse else to_json(method.response, response)
                reply.part(packed({"result": shaped}) + b"\n")
                is_over = response.get("compact_revision") or isinstance(response.get("cancel_reason"), Denial)
                if is_over and len(messages) == 1:
                    break  # nothing more can come, and Patroni before 4.0.7 would wait for it, with old keys
                del response, shaped  # an idle stream must not keep a large one
                await reply.pace()
    except Exception as raised:
        if not begun:
            raise
        reply.part(_error_line(_as_status(raised)))
    if not begun:
        reply.begin()
    reply.end()


def _error_line(error: EtcdError) -> bytes:
    codes = {"grpc_code": error.code, "http_code": STATUS.get(error.code, 500)}  # Patroni reads both
    return packed({"error": error_fields(error) | codes}) + b"\n"


def _as_status(error: Exception) -> EtcdError:
    match error:
        case EtcdError():
            return error
        case BadMessage():
            return EtcdError(INVALID_ARGUMENT, str(error))
        case TimeoutError():
            return EtcdError(*TOO_LATE)
    return unexpected(error)


def _encode(schema: Schema, message: Message) -> bytes:
    return packed(to_json(schema, message))


def messages_of(method: Method, body: bytes) -> list[Message]:
    """A body holds one message, or several for a stream. Raises BadMessage."""
    found: list[Message] = []
    most = MESSAGES_MAX if method.streaming and not method.one_request else 1
    try:
        text, at = body.decode(encoding_of(body)).strip() or "{}", 0
        while at < len(text):
            given, at = DECODER.raw_decode(text, at)
            if len(found) >= most:
                raise BadMessage(f"the body has more messages than the {most} that this call takes")
            found.append(from_json(method.request, given))
            while text[at : at + 1].isspace():
                at += 1
    except BadMessage:
        raise
    except RecursionError:
        raise BadMessage("the body is nested too deeply") from None
    except ArithmeticError:
        raise BadMessage("the exponent of a number in the body is too large") from None
    except ValueError as error:
        raise BadMessage(f"the body is not JSON in UTF-8: {error}") from None
    return found


async def _each(messages: Sequence[Message]) -> AsyncGenerator[Message, None]:
    for message in messages:
        yield message
