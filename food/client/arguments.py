"""Check the arguments of the client's public API, and convert them to their wire types.

Invariant: a public method passes each argument through one of these functions before it sends anything. The wire form
is too late for that: there, None can mean "keep the value", and True is a revision.

Each function raises BadRequest or TooLarge. `op` and `name` identify the method and the argument in the message.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from operator import index
from types import CoroutineType
from typing import Any, TypeGuard, TypeVar

from food.client.discovery import zmq_address
from food.client.errors import BadRequest
from food.client.retry import KEY_BYTES_MAX, VALUE_BYTES_MAX, key_size_error, value_size_error
from food.shared.wire.codec import short_repr

INT64_MIN, INT64_MAX = -(2**63), 2**63 - 1
TTL_S_MIN, TTL_S_MAX = 1, 10**10
BYTES = (bytes, bytearray, memoryview)
# Advice only for types that can be read back: `str` of None or of an object would store useless text.
CONVERSIONS: dict[type, str] = {
    int: ": write str(…)",
    float: ": write str(…)",
    dict: ": write json.dumps(…)",
    list: ": write json.dumps(…)",
}

Function = TypeVar("Function", bound=Callable[..., object])
T = TypeVar("T")


def invalid(op: str, name: str, expected: str, given: object) -> BadRequest:
    """Return the error for an argument that is not as `expected`. It never shows text, which may be a secret."""
    is_short_number = isinstance(given, float) or (isinstance(given, int) and given.bit_length() <= 128)
    shown = repr(given) if is_short_number else type(given).__name__
    if type(given).__module__.startswith("food.aio."):  # the blocking client has classes of the same names
        shown = f"aio.{shown}"
    return BadRequest(f"{op}: {name} must be {expected}, not {shown}")


def as_bytes(op: str, name: str, given: object) -> bytes:
    """Return text as UTF-8, or a copy of a buffer, which the caller could change while the request is retried."""
    if isinstance(given, BYTES):
        return bytes(given)
    if not isinstance(given, str):
        remedy = CONVERSIONS.get(type(given), "")
        raise BadRequest(f"{op}: the {name} must be str or bytes, not {type(given).__name__}{remedy}")
    try:
        return given.encode()
    except UnicodeEncodeError:
        raise BadRequest(f"{op}: the {name} has a surrogate, which UTF-8 cannot encode: pass bytes") from None


def as_key(op: str, given: object, name: str = "key", bytes_min: int = 1, bytes_max: int = KEY_BYTES_MAX) -> bytes:
    key = given if type(given) is bytes else as_bytes(op, name, given)
    if not bytes_min <= len(key) <= bytes_max:
        raise key_size_error(name, key, bytes_min, bytes_max)
    return key


def as_value(op: str, key: bytes, given: object, name: str = "value") -> bytes:
    value = given if type(given) is bytes else as_bytes(op, name, given)
    if len(value) > VALUE_BYTES_MAX:
        raise value_size_error(key, value)
    return value


def as_str(op: str, name: str, given: object, may_be_empty: bool = False) -> str:
    if not isinstance(given, str):
        raise invalid(op, name, "a str", given)
    if not given and not may_be_empty:
        raise BadRequest(f"{op}: {name} must not be empty")
    return as_bytes(op, name, given).decode()


def as_choice(op: str, name: str, given: object, choices: Collection[str]) -> str:
    choice = as_str(op, name, given)
    if choice not in choices:
        raise BadRequest(f"{op}: {name} must be one of {', '.join(map(repr, choices))}, not {short_repr(choice)}")
    return choice


def as_endpoint(op: str, given: object) -> str:
    endpoint = as_str(op, "endpoint", given)
    try:
        zmq_address(endpoint)
    except ValueError as error:
        raise BadRequest(f"{op}: {error}") from None
    return endpoint


def as_flag(op: str, name: str, given: object) -> bool:
    if type(given) is not bool:
        raise invalid(op, name, "True or False", given)
    return given


def as_callable(op: str, name: str, given: Function) -> Function:
    if not callable(given):
        raise invalid(op, name, "a function", given)
    return given


def as_plain_result(op: str, name: str, result: T) -> T:
    """Return the result of the application's function `name`. Refuse a coroutine, whose code would never run."""
    if isinstance(result, CoroutineType):
        result.close()
        raise BadRequest(
            f"{op}: {name} has returned a coroutine, which is not awaited here: write `def`, not `async def`"
        )
    return result


def as_int(op: str, name: str, given: object, least: int = 0) -> int:
    if not isinstance(given, int) or isinstance(given, bool) or not least <= given <= INT64_MAX:
        raise invalid(op, name, f"an integer from {'-2**63' if least == INT64_MIN else least} to 2**63 - 1", given)
    return int(given)


def as_limit(op: str, given: object) -> int:
    return INT64_MAX if given is None else as_int(op, "limit", given)


def as_lease_number(op: str, given: Any, name: str = "lease") -> int:
    """Return the number of a `Lease`, or the given number. Raise LeaseLost for a lease that was not started."""
    if not isinstance(given, int):
        if not hasattr(type(given), "__index__"):
            raise invalid(op, name, "a Lease or a lease number (0 for no lease)", given)
        given = index(given)
    return as_int(op, name, given, INT64_MIN)


def as_seconds(op: str, name: str, given: object, least: float = -math.inf) -> float | None:
    """Return a timeout, or None for the default. By default it may be negative, like the time to a past deadline."""
    if given is None:
        return None
    if not _is_number(given) or not least <= given:  # NaN fails every comparison
        at_least = "" if least == -math.inf else f" of at least {least}"
        raise invalid(op, name, f"a number of seconds{at_least}, or None", given)
    return given


def as_ttl_s(op: str, given: object) -> float:
    if not _is_number(given) or not TTL_S_MIN <= given <= TTL_S_MAX:
        raise invalid(op, "ttl_s", f"a number of seconds from {TTL_S_MIN} to {TTL_S_MAX}", given)
    return given


def _is_number(given: object) -> TypeGuard[float]:
    return isinstance(given, float) or (type(given) is int and INT64_MIN <= given <= INT64_MAX)


def as_list(op: str, name: str, given: object) -> list[Any]:
    """Return the elements of an iterable, which may be a generator that can be read only once."""
    is_record = hasattr(given, "_fields")  # such as a single `Put`, which is a tuple
    if not isinstance(given, Iterable) or isinstance(given, (str, Mapping, *BYTES)) or is_record:
        raise invalid(op, name, "a list", given)
    return list(given)


def as_typed(op: str, given: Sequence[object], types: Sequence[type]) -> list[Any]:
    """Return the arguments of a command that takes exactly these `types`: str, bytes, or int for a natural number."""
    if len(given) != len(types):
        expected = ", ".join(kind.__name__ for kind in types) or "none"
        raise BadRequest(f"{op}: the number of arguments must be {len(types)} ({expected}), not {len(given)}")
    checked: list[Any] = []
    for position, (argument, kind) in enumerate(zip(given, types, strict=True)):
        name = f"args[{position}]"
        if kind is str:
            checked.append(as_str(op, name, argument, may_be_empty=True))
        elif kind is int:
            checked.append(as_int(op, name, argument))
        elif isinstance(argument, BYTES):  # a str could be a password in place of its hash
            checked.append(bytes(argument))
        else:
            raise invalid(op, name, "bytes", argument)
    return checked
