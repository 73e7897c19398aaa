"""Plain HTTP responses (everything but gRPC), for both HTTP versions."""

from __future__ import annotations

import json
import time
from functools import lru_cache
from typing import NamedTuple
from wsgiref.handlers import format_date_time

from food.gateway.proto.deadlines import DEADLINE_EXCEEDED
from food.gateway.proto.errors import (
    FAILED_PRECONDITION,
    INVALID_ARGUMENT,
    NOT_FOUND,
    OUT_OF_RANGE,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    UNAUTHENTICATED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    EtcdError,
)
from food.gateway.proto.messages import Message

BODY_BYTES_MAX = 6 * 1024 * 1024  # limit for a request body; base64 expands the data by a third
BODY_TOO_LARGE = 413, f"the body exceeds the limit of {BODY_BYTES_MAX} bytes"
PACKED_KEYS_MAX = 1_000  # keys per call of the JSON encoder
SHORT_LIST_KEYS_MAX = 10  # a longer list gets calls of its own; a transaction can have thousands of lists
# HTTP status by gRPC status code. All other codes map to 500.
STATUS = {INVALID_ARGUMENT: 400, NOT_FOUND: 404, RESOURCE_EXHAUSTED: 429, FAILED_PRECONDITION: 400}
STATUS |= {OUT_OF_RANGE: 400, UNIMPLEMENTED: 501, UNAVAILABLE: 503, PERMISSION_DENIED: 403, UNAUTHENTICATED: 401}
STATUS |= {DEADLINE_EXCEEDED: 504}
JSON, TEXT = "application/json", "text/plain; charset=utf-8"
ENCODER = json.JSONEncoder(separators=(",", ":"))


class Response(NamedTuple):
    status: int
    kind: str
    body: bytes
    allow: str = ""  # the Allow header
    closes: bool = False  # close an HTTP/1 connection after this response


def text(status: int, line: str, allow: str = "") -> Response:
    return Response(status, TEXT, f"{line}\n".encode(), allow)


def error_response(error: EtcdError, closes: bool = False) -> Response:
    return Response(STATUS.get(error.code, 500), JSON, encode_json(error_fields(error)), closes=closes)


def error_fields(error: EtcdError) -> Message:
    return {"error": error.text, "message": error.text, "code": error.code}


def encode_json(message: Message) -> bytes:
    """Serialize a response as compact JSON."""
    long_lists: list[list[Message]] = []
    outline = ENCODER.encode(_without_long_lists(message, long_lists)).encode()
    if not long_lists:
        return outline
    # Encode in parts: the encoder holds the GIL, and the guardian kills a gateway whose event loop stalls.
    first, *others = outline.split(b"[]")  # such a response has no other empty list, and its strings are base64
    parts = [first]
    for keys, after in zip(long_lists, others, strict=True):
        for at in range(0, len(keys), PACKED_KEYS_MAX):
            parts += b"," if at else b"[", ENCODER.encode(keys[at : at + PACKED_KEYS_MAX]).encode()[1:-1]
        parts += b"]", after
    return b"".join(parts)


def _without_long_lists(response: Message, long_lists: list[list[Message]]) -> Message:
    """Return a response whose long lists of keys are empty, at any depth, and append those lists to `long_lists`."""
    if "responses" in response:
        ops = [{name: _without_long_lists(op[name], long_lists)} for op in response["responses"] for name in op]
        return response | {"responses": ops}
    name = "kvs" if "kvs" in response else "prev_kvs"
    if len(response.get(name, ())) <= SHORT_LIST_KEYS_MAX:
        return response
    long_lists.append(response[name])
    return response | {name: []}


_date_of = lru_cache(1)(format_date_time)


def date() -> str:
    """Return the current time, formatted for the Date header."""
    return _date_of(int(time.time()))
