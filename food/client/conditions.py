"""Conditions on keys, for conditional writes and transactions."""

from __future__ import annotations

from operator import index
from typing import Any, Literal, NamedTuple, Protocol, SupportsIndex, TypeAlias

Text: TypeAlias = str | bytes  # a str is encoded as UTF-8


def to_bytes(text: Any) -> Any:
    """Encode a str as UTF-8, and return any other value unchanged.

    retry.py rejects values of the wrong type later, when it can name the argument.
    """
    return text.encode() if isinstance(text, str) else text


class Condition(NamedTuple):
    """A comparison of one field of a key, for `only_if` or a transaction's `when`.

    For an absent key, all numeric fields are 0 and every comparison of the value is false.

    Attributes:
        key: The key to check.
        target: The field to compare: `"value"`, `"revision"` (of the last change), `"created"` (the revision that
            created the key), `"version"` (the number of writes since it was created) or `"lease"`.
        relation: `"="`, `"!="`, `"<"` or `">"`.
        operand: What to compare the field with: str or bytes for the value, otherwise an integer or a `Lease`.

    Example:
        Write one key only if another has a certain value::

            from food import Condition

            food.put("door", "open")
            food.put("light", "on", only_if=Condition("door", "value", "=", "open"))
    """

    key: Text
    target: Literal["value", "revision", "created", "version", "lease"]
    relation: Literal["=", "!=", "<", ">"]
    operand: Text | SupportsIndex

    def unchanged(self) -> Condition:
        """Return this condition itself, so that it has the same interface as an `Item` or a held lock."""
        return self

    def packed(self) -> list[Any]:
        """Return the condition in its wire format."""
        operand = self.operand
        return [
            self.target,
            self.relation,
            to_bytes(operand) if isinstance(operand, str | bytes) else index(operand),
            to_bytes(self.key),
        ]


class Checkable(Protocol):
    """An object that can serve as the condition of a write or transaction.

    It is a `Condition`, an `Item` (the key must be unchanged), or a `Term` (the lock or leadership must still be held).
    """

    def unchanged(self) -> Condition: ...


def at_revision(key: Text, revision: int) -> Condition:
    """Return the condition that a key was last changed at exactly this revision.

    Args:
        key: The key to check.
        revision: The expected revision, or 0 if the key must be absent.
    """
    return Condition(key, "revision", "=", revision)


def absent(key: Text) -> Condition:
    """Return the condition that a key does not exist.

    Args:
        key: The key to check.
    """
    return at_revision(key, 0)
