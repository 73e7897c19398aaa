"""Unpacks msgpack from untrusted sources. Sizes are bounded, and any malformed bytes raise ValueError.

Debian's msgpack 1.0.3 has a leak: if it refuses bytes in the middle of nested values, it never frees what it has built
so far [tried: 8 MB for a frame of 3000 bytes]. With such a version the bytes are first skipped over, which builds
nothing, and finds bytes that are cut off, nested too deep or too many. Little can still be refused after that. It is
counted, and at LEAK_BYTES_MAX msgpack's slow pure-Python form takes over.

Error texts name types, never values: a value that is nested a thousand times cannot even be printed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, TypeGuard

import msgpack
from msgpack import fallback

NUMBER_MAX = 2**63 - 1  # SQLite's
LEAK_BYTES_MAX = 128 * 1024 * 1024
LEVEL_BYTES, LEVELS_MAX, ITEM_BYTES = 80, 1024, 8  # what a refusal leaks: per level, and per byte (empty maps: more)

# 1.2.4 has no leak [tried: tests/unit/shared/test_unpack.py]. An earlier version may be the first without it.
leaks = msgpack.version < (1, 2, 4)
_leaked_bytes = 0  # by this process, approximately; decides how bytes are decoded, never what comes out

new = tuple.__new__  # makes a NamedTuple of all its fields, in a third of the time. For what every request passes


def unpackb(data: bytes, options: Mapping[str, Any]) -> Any:
    """As msgpack.unpackb, without the leak. Raises what msgpack raises, mostly ValueError."""
    if not leaks:
        return msgpack.unpackb(data, **options)
    probe = _probe(data)
    probe.skip()
    if probe.tell() != len(data):
        raise ValueError("received extra data")
    if _leaked_bytes >= LEAK_BYTES_MAX:
        return fallback.unpackb(data, **options)
    try:
        return msgpack.unpackb(data, **options)
    except Exception:  # of any kind: it leaked
        _count_leak(data)
        raise


def unpack_one(data: bytes, items_max: int) -> Any:
    """The one value in `data`. Its arrays and maps have at most `items_max` items. Raises ValueError."""
    try:
        return unpackb(data, _limits(items_max))
    except _REFUSALS as error:
        raise _refusal(error) from None


def unpack_all(data: bytes, items_max: int) -> Iterator[Any]:
    """The values in `data`, one after another. Raises ValueError."""
    try:
        probe = _probe(data)  # with every version: iterating over an Unpacker ends silently where the bytes are cut off
        while probe.tell() < len(data):
            probe.skip()
        kind = fallback.Unpacker if _leaked_bytes >= LEAK_BYTES_MAX else msgpack.Unpacker
        unpacker = kind(max_buffer_size=len(data) + 1, **_limits(items_max))
        unpacker.feed(data)
        yield from unpacker
    except _REFUSALS as error:
        _count_leak(data)
        raise _refusal(error) from None


_REFUSALS = (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException)


def _refusal(error: Exception) -> ValueError:
    return ValueError(describe_unpack_error(error))


def describe_unpack_error(error: Exception) -> str:
    """msgpack's StackError and FormatError have no text."""
    if isinstance(error, msgpack.StackError | RecursionError):
        return "it is nested too deeply"
    return str(error) or type(error).__name__


@cache
def _limits(items_max: int) -> dict[str, int]:
    return {"max_array_len": items_max, "max_map_len": items_max, "max_ext_len": 0}


def _probe(data: bytes) -> Any:
    probe = msgpack.Unpacker(max_buffer_size=len(data) + 1)
    probe.feed(data)
    return probe


def _count_leak(data: bytes) -> None:
    global _leaked_bytes
    _leaked_bytes += LEVELS_MAX * LEVEL_BYTES + ITEM_BYTES * len(data)


def is_uint63(value: Any) -> TypeGuard[int]:
    """Whether `value` is a whole number that the store can keep. A bool is none."""
    return type(value) is int and 0 <= value <= NUMBER_MAX


def is_int64(value: Any) -> TypeGuard[int]:
    """As `is_uint63`, but it may be below 0, as a lease's number may."""
    return type(value) is int and -NUMBER_MAX - 1 <= value <= NUMBER_MAX
