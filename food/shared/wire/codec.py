"""Encode and decode the msgpack frames that processes exchange, with limits on received frames.

This module knows msgpack but not what a frame means: the caller checks the shape of what it gets. Every frame gets a
new decoder, because msgpack's Unpacker must not be used again after it has raised an error.
"""

from __future__ import annotations

import reprlib
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import Any, NoReturn

import msgpack

from food.shared.wire.unpack import UNPACK_ERRORS, describe_unpack_error, unpackb

FRAME_BYTES_MAX = 2 * 1024 * 1024  # of a request by a client or by the agent, and of its reply
# The most items in one array or map. msgpack allocates them all as soon as it reads the header, and a frame can nest up
# to a thousand such headers: without these limits a frame of 2 MiB kept Debian's msgpack 1.0.3 busy for five seconds.
REQUEST_ITEMS_MAX = 1_024  # the longest list of a read-only transaction
ITEMS_MAX = 16 * 1024  # in a reply: more than the rows of one page
# A batch joins small requests, or their replies. It ends with the part that takes it to either limit.
BATCH_PARTS_MAX, BATCH_BYTES = 128, 64 * 1024
PACKET_BYTES_MAX = 20 * 1024  # on gateway.sock: a 16 KiB value, a key of 1 KiB twice, and a credential
PACKETS_MAX = 16  # requests in flight on gateway.sock
REPLY_PACKET_BYTES_MAX = 64 * 1024  # on gateway.sock; only the replies to a subscription exceed PACKET_BYTES_MAX
PACKER_BYTES_MAX = 64 * 1024  # a Packer keeps its buffer, so it is not used again after a larger frame
_idle_packers: list[Any] = []  # reused, because creating a Packer takes twice as long as packing a small frame
_SHORT = reprlib.Repr()
_SHORT.maxlevel = 2


class InvalidFrame(ValueError):
    """The frame is too large, incomplete, or not the msgpack that food uses."""


def pack(value: Any) -> bytes:
    """Encode a value as msgpack. Raise InvalidFrame if that is impossible, as for a set or an int over 64 bits."""
    try:
        packer = _idle_packers.pop()
    except IndexError:  # the pool grows to the number of threads that pack concurrently
        packer = msgpack.Packer()
    try:
        packed: bytes = packer.pack(value)
    except (ValueError, TypeError, OverflowError, RecursionError) as error:
        raise InvalidFrame(f"value cannot be encoded as msgpack: {describe_unpack_error(error)}") from None
    if len(packed) <= PACKER_BYTES_MAX:
        _idle_packers.append(packer)
    return packed


def pack_batch(number: int, kind: str | int, parts: Sequence[bytes]) -> bytes:
    """Encode the frame [number, kind, [part, ...]] from parts that are already packed."""
    return b"".join((pack((number, kind, None))[:-1], b"\xdc", len(parts).to_bytes(2), *parts))


def unpack(frame: bytes, limit_bytes: int, items_max: int = ITEMS_MAX) -> Any:
    """Decode a frame. Raise InvalidFrame unless it holds exactly one value within the limits.

    The value is nil, a bool, int, float, str, bytes, list, or a map whose keys are str or bytes without duplicates.
    Decoding takes at most about 72 times the frame's size in memory: a frame full of empty maps does.
    """
    return _unpack(frame, limit_bytes, _options(items_max))


def unpack_request(frame: bytes) -> Any:
    """Decode a client's request, or raise InvalidFrame.

    Maps with content are rejected, because requests have none. So no map needs the check for duplicate keys, which
    would take seconds for 2 MiB of empty ones.
    """
    try:
        return _unpack(frame, FRAME_BYTES_MAX, _REQUEST)
    except InvalidFrame as error:
        # msgpack has no exception type for an exceeded limit, so every failure states the rule.
        raise InvalidFrame(f"{error}; a request is [id, kind, body], and must not contain a msgpack map") from None


def _unpack(frame: bytes, limit_bytes: int, options: Mapping[str, Any]) -> Any:
    if len(frame) > limit_bytes:
        raise InvalidFrame(f"message too large: {len(frame)} bytes, the limit is {limit_bytes}")
    try:
        return unpackb(frame, options)
    except InvalidFrame:
        raise
    except UNPACK_ERRORS as error:
        raise InvalidFrame(
            f"message of {len(frame)} bytes is not valid in food's msgpack protocol: {describe_unpack_error(error)}"
        ) from None


def short_repr(value: Any, chars_max: int = 40) -> str:
    """Return a truncated repr of a received value, for error messages. Plain `repr` fails on deep nesting."""
    return _SHORT.repr(value)[:chars_max]


def _map_without_duplicates(pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    """Build a map from decoded pairs, and raise InvalidFrame for duplicate keys or keys of the wrong type.

    msgpack silently keeps the last of two equal keys; another reader of the same frame might keep the first.
    """
    items = list(pairs)  # msgpack's pure Python version passes a generator
    found = dict(items)
    if len(found) != len(items):
        raise InvalidFrame(f"invalid message: a msgpack map of {len(items)} entries has a key twice")
    if any(type(key) not in (str, bytes) for key in found):  # the pure Python version ignores strict_map_key here
        raise InvalidFrame("invalid message: a msgpack map's keys must be str or bytes")
    return found


def _refuse_extension(code: int, data: bytes) -> NoReturn:
    # Extensions with content were refused already, by max_ext_len=0. Only empty ones arrive here.
    raise InvalidFrame(f"invalid message: it has msgpack extension type {code}, which food does not use")


_REQUEST = {"max_array_len": REQUEST_ITEMS_MAX, "max_map_len": 0, "max_ext_len": 0, "ext_hook": _refuse_extension}


@cache
def _options(items_max: int) -> dict[str, Any]:
    """Return msgpack's decoding options. They are cached, since building them costs as much as a small frame."""
    maps = {"strict_map_key": True, "object_pairs_hook": _map_without_duplicates}
    return {**_REQUEST, **maps, "max_array_len": items_max, "max_map_len": items_max}
