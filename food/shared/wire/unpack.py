"""Decode msgpack from untrusted sources. Sizes are bounded, and malformed input raises ValueError.

Debian's msgpack 1.0.3 leaks memory: if it rejects input inside a nested value, it never frees what it has built (8 MB
was measured for a frame of 3000 bytes). With such a version, the input is first skipped over, which allocates no values
and detects truncation, excessive nesting and trailing data. Few errors remain after that. Their leaks are estimated,
and at LEAK_BYTES_MAX the slow pure-Python decoder takes over.

Error texts name types, never values: a value that is nested a thousand times cannot even be printed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, TypeGuard

import msgpack
from msgpack import fallback

NUMBER_MAX = 2**63 - 1  # SQLite's largest integer
LEAK_BYTES_MAX = 128 * 1024 * 1024
REUSED_PROBE_BYTES_MAX = 4 * 1024
# estimated leak of a failed decode: per nesting level, and per byte (empty maps leak more)
LEVEL_BYTES, LEVELS_MAX, ITEM_BYTES = 80, 1024, 8
UNPACK_ERRORS = (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException)

# tests/unit/shared/wire/test_unpack.py shows that 1.2.4 does not leak. The fix may be in an earlier version.
leaks = msgpack.version < (1, 2, 4)
_leaked_bytes = 0  # this process's estimated leak; it selects the decoder, but never changes a result
_idle_probes: list[Any] = []  # reused for small input, because creating an Unpacker clears 40 KB of memory

new = tuple.__new__  # builds a NamedTuple from all its fields in a third of the time; for hot paths


def unpackb(data: bytes, options: Mapping[str, Any]) -> Any:
    """Decode like `msgpack.unpackb`, but bound its memory leak. Raise what msgpack raises, mostly ValueError.

    Old msgpack versions leak memory when they reject input. With those, the input is checked first, and the pure-Python
    decoder takes over once the estimated leak is too large.
    """
    if not leaks:
        return msgpack.unpackb(data, **options)
    _check_is_one_value(data)
    if _leaked_bytes >= LEAK_BYTES_MAX:
        return fallback.unpackb(data, **options)
    try:
        return msgpack.unpackb(data, **options)
    except Exception:  # every kind of failure leaks
        _count_leak(data)
        raise


def unpack_one(data: bytes, items_max: int) -> Any:
    """Decode exactly one value, whose arrays and maps have at most `items_max` items, or raise ValueError."""
    try:
        return unpackb(data, _limits(items_max))
    except UNPACK_ERRORS as error:
        raise ValueError(describe_unpack_error(error)) from None


def unpack_all(data: bytes, items_max: int) -> Iterator[Any]:
    """Yield each of the concatenated msgpack values in `data`. Raise ValueError if it is malformed."""
    try:
        probe = _probe(data)  # needed with every version: an Unpacker stops silently at truncated input
        while probe.tell() < len(data):
            probe.skip()
        kind = fallback.Unpacker if _leaked_bytes >= LEAK_BYTES_MAX else msgpack.Unpacker
        unpacker = kind(max_buffer_size=len(data) + 1, **_limits(items_max))
        unpacker.feed(data)
        yield from unpacker
    except UNPACK_ERRORS as error:
        _count_leak(data)
        raise ValueError(describe_unpack_error(error)) from None


def describe_unpack_error(error: Exception) -> str:
    """Return a message for a msgpack error, including StackError and FormatError, which have none."""
    if isinstance(error, msgpack.StackError | RecursionError):
        return "it is nested too deeply"
    return str(error) or type(error).__name__


@cache
def _limits(items_max: int) -> dict[str, int]:
    return {"max_array_len": items_max, "max_map_len": items_max, "max_ext_len": 0}


def _check_is_one_value(data: bytes) -> None:
    """Skip over `data`, and raise an error unless it is exactly one complete value."""
    is_small = len(data) <= REUSED_PROBE_BYTES_MAX
    try:
        probe = _idle_probes.pop() if is_small else msgpack.Unpacker(max_buffer_size=len(data) + 1)
    except IndexError:  # the pool grows to the number of threads that decode concurrently
        probe = msgpack.Unpacker(max_buffer_size=REUSED_PROBE_BYTES_MAX + 1)
    end = probe.tell() + len(data)
    probe.feed(data)
    probe.skip()
    if probe.tell() != end:
        raise ValueError("received extra data")  # do not reword: Table.unpack puts it into replicated results
    if is_small:  # only now is nothing of `data` left in it
        _idle_probes.append(probe)


def _probe(data: bytes) -> Any:
    probe = msgpack.Unpacker(max_buffer_size=len(data) + 1)
    probe.feed(data)
    return probe


def _count_leak(data: bytes) -> None:
    global _leaked_bytes
    _leaked_bytes += LEVELS_MAX * LEVEL_BYTES + ITEM_BYTES * len(data)


def is_uint63(value: Any) -> TypeGuard[int]:
    """Return whether `value` is an int from 0 to 2**63 - 1, and not a bool."""
    return type(value) is int and 0 <= value <= NUMBER_MAX


def is_int64(value: Any) -> TypeGuard[int]:
    """Return whether `value` is a signed 64-bit int, such as a lease ID, and not a bool."""
    return type(value) is int and -NUMBER_MAX - 1 <= value <= NUMBER_MAX
