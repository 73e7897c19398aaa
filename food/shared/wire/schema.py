"""Map dataclasses to and from the nested maps that travel on the wire.

A field declared with `wire` names its place in the map and the function that parses it, so one declaration serves
both the sender and the receiver. A map may come from another version of food, so parsing never fails: a value that is
missing or has the wrong type becomes the field's default, which is `parse(None)`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from enum import Enum, auto
from functools import cache
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")
SCALARS = frozenset({type(None), str, int, bool, float})


class IfEmpty(Enum):
    """How a field is sent when it is None or an empty map."""

    KEEP = auto()
    NULL = auto()
    OMIT = auto()


class _Field(NamedTuple):
    parents: list[str]
    key: str
    parse: Callable[[Any], Any]
    if_empty: IfEmpty


def wire(path: str, parse: Callable[[Any], T], if_empty: IfEmpty = IfEmpty.KEEP) -> T:
    """Declare a dataclass field that is sent at the dotted `path` of a nested map, such as "quota.bytes".

    `parse` converts a received value, and `parse(None)` is the default. `if_empty` says how None or an empty map is
    sent.
    """
    *parents, key = path.split(".")
    metadata = {"wire": _Field(parents, key, parse, if_empty)}
    default = parse(None)
    if type(default) in SCALARS or default == ():  # instances may share it, which saves two calls for each field
        return dataclasses.field(default=default, metadata=metadata)
    return dataclasses.field(default_factory=lambda: parse(None), metadata=metadata)


@cache
def _fields(schema: Any) -> dict[str, _Field]:
    return {field.name: field.metadata["wire"] for field in dataclasses.fields(schema) if field.metadata}


def from_wire(schema: Callable[..., T], document: Any, **other_fields: Any) -> T:
    """Build an instance of the dataclass `schema` from a received map.

    Missing or invalid values become the fields' defaults. `other_fields` supplies the fields that are not sent.
    """
    values = {}
    root = mapping(document)
    for name, (parents, key, parse, _) in _fields(schema).items():
        parent = root
        for parent_key in parents:
            parent = mapping(parent.get(parent_key))
        values[name] = parse(parent.get(key))
    return schema(**values, **other_fields)


def to_wire(record: object) -> dict[str, Any]:
    """Convert a dataclass instance to a nested map for sending, with each field at its declared path."""
    document: dict[str, Any] = {}
    for name, field in _fields(type(record)).items():  # type: ignore[arg-type]  # classes are hashable
        value = getattr(record, name)
        if type(value) not in SCALARS:  # most are, and each gateway asks for a status every second
            value = _plain(value)
        if field.if_empty is not IfEmpty.KEEP and value in (None, {}):
            if field.if_empty is IfEmpty.OMIT:
                continue
            value = None
        parent = document
        for key in field.parents:
            parent = parent.setdefault(key, {})
        parent[field.key] = value
    return document


def _plain(value: Any) -> Any:
    if type(value) in SCALARS:
        return value
    if isinstance(value, (list, tuple)):  # first, because the test for a Mapping is slow
        return [*map(_plain, value)]
    if isinstance(value, Enum):
        return str(value)
    if isinstance(value, Mapping):
        return {key: _plain(item) for key, item in value.items()}
    return to_wire(value)


# --- Parsers ---


def mapping(value: Any) -> dict[Any, Any]:
    return value if isinstance(value, dict) else {}


def sequence(value: Any) -> list[Any]:
    return [*value] if isinstance(value, list | tuple) else []


def optional_text(value: Any) -> str | None:
    return value if isinstance(value, str) else None


def text(value: Any) -> str:
    return value if isinstance(value, str) else ""


def optional_int(value: Any) -> int | None:
    return value if type(value) is int else None


def count(value: Any) -> int:
    return value if type(value) is int else 0


def optional_number(value: Any) -> float | None:
    return value if isinstance(value, int | float) else None


def optional_flag(value: Any) -> bool | None:
    return value if type(value) is bool else None


def flag(value: Any) -> bool:
    return value is True


def optional_record(schema: Callable[..., T]) -> Callable[[Any], T | None]:
    """Return a parser that builds the dataclass `schema` from a map, and gives None for an empty map or a non-map."""
    return lambda value: from_wire(schema, value) if mapping(value) else None
