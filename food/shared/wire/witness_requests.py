"""The only two requests that a witness serves over TCP: a read of a record, and a compare-and-set.

Both are ordinary client requests. The write needs no session, because a repetition finds another revision and changes
nothing. So a cluster can store nothing at the witness but its record, and that only while the record exists.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from food.shared.wire.codec import InvalidFrame, pack, short_repr, unpack
from food.shared.wire.unpack import is_uint63
from food.shared.wire.witness import WitnessCall, WitnessReply

RECORD_PREFIX = b"record/"  # followed by the witness ID
RECORD_BYTES_MAX = 1_024
FRAME_BYTES_MAX = 4 * RECORD_BYTES_MAX
ERROR_CHARS_MAX = 200
# A read asks for `WitnessReply.alone_ms` by adding ASKS_ALONE to its number, which a witness of any release accepts.
# The frame [that number, ALONE, alone_ms] then precedes the reply.
ASKS_ALONE = 2**62
ALONE = "alone"


def record_key(witness_id: str) -> bytes:
    return RECORD_PREFIX + witness_id.encode()


def pack_call(call: WitnessCall) -> bytes:
    key = record_key(call.witness)
    if call.record is None:
        return pack([call.number + ASKS_ALONE * call.asks_alone_ms, "r", ["get", key]])
    return pack([call.number, "w", _compare_and_set(key, call.revision, call.record)])


def _compare_and_set(key: bytes, revision: int, record: bytes) -> bytes:
    compares = [["revision", "=", revision, key], ["version", ">", 0, key]]
    return pack([0, 0, 0, "txn", compares, [["put", key, record, 0], ["get", key]], [["get", key]]])


def is_witness_call(kind: Any, body: Any) -> bool:
    """Return whether a client's request is one that `pack_call` builds. The user's role limits the key."""
    if kind == "r":
        return type(body) is list and len(body) == 2 and body[0] == "get"
    try:
        command = unpack(body, FRAME_BYTES_MAX) if kind == "w" and type(body) is bytes else None
    except InvalidFrame:
        return False
    match command:
        case [_, _, _, _, [[_, _, int(revision), bytes(key)], _], [[_, _, bytes(record), _], _], _]:
            return len(record) <= RECORD_BYTES_MAX and body == _compare_and_set(key, revision, record)
    return False


def parse_alone_ms(frame: bytes, number: int) -> int | None:
    """Return the time in an ALONE frame for the call with this number, or None for any other frame."""
    with suppress(InvalidFrame):
        match unpack(frame, FRAME_BYTES_MAX):
            case [call, kind, int(alone_ms)] if (call, kind) == (number + ASKS_ALONE, ALONE):
                return alone_ms
    return None


def parse_reply(frame: bytes) -> WitnessReply | None:
    """Parse the witness's reply to either request. Return None if it is malformed, so that it counts as lost."""
    try:
        reply = unpack(frame, FRAME_BYTES_MAX)
    except InvalidFrame:
        return None
    match reply:
        case [int(number), *rest] if number >= ASKS_ALONE:
            reply = [number - ASKS_ALONE, *rest]
    match reply:
        case [int(number), 0, None | [int(), bool(), [*_, None]]]:
            return WitnessReply(number)
        case [int(number), 0, [bytes(record), revision] | [int(), bool(), [*_, [_, bytes(record), revision, *_]]]]:
            return WitnessReply(number, record, revision) if is_uint63(revision) else None
        case [int(number), "denied", _]:
            return WitnessReply(number, error="does not accept this cluster's key: was the cluster removed there?")
        case [int(number), str(code), {"text": str(text)}]:
            return WitnessReply(number, error=f"refuses with {short_repr(code)}: {text[:ERROR_CHARS_MAX]!r}")
    return None
