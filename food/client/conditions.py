"""Conditions: what must be true of a key for a write to take effect."""

from __future__ import annotations

from operator import index
from typing import Any, Literal, NamedTuple, Protocol, SupportsIndex, TypeAlias

Text: TypeAlias = str | bytes  # a str is taken as UTF-8


def to_bytes(text: Any) -> Any:
    """What is neither str nor bytes is returned as it is: food/client/retry.py refuses it, and says which argument."""
    return text.encode() if isinstance(text, str) else text


class Condition(NamedTuple):
    """Compares one field of a key. For an absent key all numbers are 0, and every comparison of the value is false.

    `revision` is that of the key's last change, `created` that of its first one since it was absent, and `version` says
    how often it has been written since then.
    """

    key: Text
    target: Literal["value", "revision", "created", "version", "lease"]
    relation: Literal["=", "!=", "<", ">"]
    operand: Text | SupportsIndex

    def unchanged(self) -> Condition:
        return self

    def packed(self) -> list[Any]:
        operand = self.operand
        return [
            self.target,
            self.relation,
            to_bytes(operand) if isinstance(operand, str | bytes) else index(operand),
            to_bytes(self.key),
        ]


class Checkable(Protocol):
    """What the store can be asked to check: a condition, a key from a list, a lock."""

    def unchanged(self) -> Condition: ...


def at_revision(key: Text, revision: int) -> Condition:
    """The key has not changed since this revision. 0: it is absent."""
    return Condition(key, "revision", "=", revision)


def absent(key: Text) -> Condition:
    return at_revision(key, 0)
