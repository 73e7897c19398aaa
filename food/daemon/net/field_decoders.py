"""Derives the decoder of a peer message's field from its type annotation.

A decoder takes a value from msgpack, and returns it as the annotated type, or raises ValueError or TypeError. An `int`
is a whole number from 0 to NUMBER_MAX. An annotation that has no decoder fails when the daemon starts.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import cache, lru_cache
from types import NoneType, UnionType
from typing import Any, get_args, get_origin, get_type_hints

from food.core.raft.messages import Epoch, Position, StateHashes
from food.shared.wire.unpack import NUMBER_MAX, new

HASH_MAX = 2**64 - 1
MARKS_MAX = 64  # (index, state hash) pairs in one Digest

Decoder = Callable[[Any], Any]


def field_decoders(record: type) -> tuple[Decoder, ...]:
    """Return a decoder for each field of a NamedTuple class, in their order."""
    return tuple(map(_decoder, get_type_hints(record, include_extras=True).values()))


@cache
def _decoder(annotation: Any) -> Decoder:
    if annotation in _HANDWRITTEN:
        return _HANDWRITTEN[annotation]
    if hasattr(annotation, "_fields"):
        return _fixed_length(annotation, field_decoders(annotation))
    origin = get_origin(annotation)
    parts = get_args(annotation)
    if origin is UnionType and parts[1:] == (NoneType,):
        return _optional(_decoder(parts[0]))
    if origin is tuple and parts[1:] == (...,):
        return _any_length(_decoder(parts[0]))
    if origin is tuple:
        return _fixed_length(tuple, tuple(map(_decoder, parts)))
    raise TypeError(f"a message field cannot have the type {annotation}: add a decoder for it to {__name__}")


def _optional(decode_value: Decoder) -> Decoder:
    return lambda value: None if value is None else decode_value(value)


def _any_length(decode_item: Decoder) -> Decoder:
    def decode(value: Any) -> tuple[Any, ...]:
        if type(value) is not list:
            raise ValueError(f"{_describe(value)} is not a list")
        return tuple(map(decode_item, value)) if value else ()  # most lists in a poll reply are empty

    return decode


def _fixed_length(kind: type[tuple[Any, ...]], decoders: tuple[Decoder, ...]) -> Decoder:
    length = len(decoders)

    def decode(value: Any) -> tuple[Any, ...]:
        if type(value) is not list or len(value) != length:
            raise ValueError(f"{_describe(value)} is not a list of {length} items")
        if length == 2:  # the usual case, for which `map` is slower
            return new(kind, (decoders[0](value[0]), decoders[1](value[1])))
        return new(kind, map(operator.call, decoders, value))

    return decode


def _exact_type(kind: type, description: str) -> Decoder:
    def decode(value: Any) -> Any:
        if type(value) is not kind:
            raise ValueError(f"{_describe(value)} is not {description}")
        return value

    return decode


def _describe(value: Any) -> str:
    """Describe a misplaced field for the log. Only a number is quoted, because anything else may hold a key."""
    return f"the value {value}" if isinstance(value, int | float) else f"a value of type {type(value).__name__}"


_decode_text = _exact_type(str, "a string")


def decode_int(value: Any) -> int:
    if type(value) is not int or not 0 <= value <= NUMBER_MAX:
        raise ValueError(f"{_describe(value)} is not a valid whole number")
    return value


@lru_cache(maxsize=1)
def _shared_epoch(number: int, candidate: str) -> Epoch:
    """Return the same object for a repeated epoch. A copy for each log entry would double the entry's overhead."""
    return Epoch(number, candidate)


def decode_epoch(value: Any) -> Epoch:
    number, candidate = value
    if type(number) is int and 0 <= number <= NUMBER_MAX and type(candidate) is str:
        return _shared_epoch(number, candidate)
    return Epoch(decode_int(number), _decode_text(candidate))  # raises the error for the invalid field


def decode_position(value: Any) -> Position:
    epoch, index = value
    return new(Position, (decode_epoch(epoch), decode_int(index)))


def _decode_state_hashes(value: Any) -> StateHashes:
    if len(value) > MARKS_MAX:
        raise ValueError(f"it has {len(value)} state hashes (data checksums); the limit is {MARKS_MAX}")
    return tuple((decode_int(index), _decode_hash(found)) for index, found in value)


def _decode_hash(value: Any) -> int:
    if type(value) is not int or not 0 <= value <= HASH_MAX:
        raise ValueError(f"{_describe(value)} is not a valid hash")
    return value


_HANDWRITTEN: dict[Any, Decoder] = {
    int: decode_int,
    str: _decode_text,
    bool: _exact_type(bool, "a boolean"),
    bytes: _exact_type(bytes, "a byte string"),
    StateHashes: _decode_state_hashes,
    # These two could be derived, but an Append has three epochs, and would take longer to decode.
    Epoch: decode_epoch,
    Position: decode_position,
}
