"""Conditions on keys, for conditional writes and transactions."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple, Protocol, SupportsIndex, TypeAlias

from food.client.arguments import as_choice, as_key, as_lease_number, as_value, invalid

Text: TypeAlias = str | bytes  # a str is encoded as UTF-8
TARGETS = ("value", "revision", "created", "version", "lease")
RELATIONS = ("=", "!=", "<", ">")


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
        """Check the fields, and return the condition in its wire format."""
        key = as_key("Condition", self.key)
        target = as_choice("Condition", "target", self.target, TARGETS)
        relation = as_choice("Condition", "relation", self.relation, RELATIONS)
        if target == "value":
            return [target, relation, as_value("Condition", key, self.operand, "operand"), key]
        if not hasattr(type(self.operand), "__index__"):
            raise invalid("Condition", "operand", f"an integer, to be compared with the key's {target}", self.operand)
        return [target, relation, as_lease_number("Condition", self.operand, "operand"), key]


class Checkable(Protocol):
    """An object that can serve as the condition of a write or transaction.

    It is a `Condition`, an `Item` (the key must be unchanged), or a `Term` (the lock or leadership must still be held).
    """

    def unchanged(self) -> Condition: ...


def as_condition(op: str, name: str, given: object) -> Condition:
    """Return the condition of a `Checkable`. Raise BadRequest for any other object."""
    unchanged = None if isinstance(given, type) else getattr(given, "unchanged", None)
    condition = unchanged() if callable(unchanged) else None
    if not isinstance(condition, Condition):
        raise invalid(op, name, "a Condition, an Item or a Term", given)
    return condition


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
