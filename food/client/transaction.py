"""What a transaction is made of: conditions, and operations that run under one revision if all conditions hold.

    food.txn(when=[job.unchanged()], then=[Delete(job.key), Put("jobs/taken/" + job.id, "host1", lease)])

Wherever a key or a value is expected, a str is taken as UTF-8. The servers answer with bytes.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import index
from typing import Any, NamedTuple, SupportsIndex, TypeAlias

from food.client.conditions import Checkable, Text, to_bytes
from food.client.errors import BadRequest, ProtocolError
from food.client.listing import Item, parse_item, parse_items, prefix_end

GET_KEYS_MAX = 1_000  # of one Get


class Found(list[Item]):
    """What a Get with `prefix` has read. `next` is the first key that it left out, if any."""

    next: bytes | None = None


class Put(NamedTuple):
    """Sets a key. It is deleted when its lease ends; without a lease it never expires."""

    key: Text
    value: Text
    lease: SupportsIndex = 0

    def packed(self) -> list[Any]:
        return ["put", to_bytes(self.key), to_bytes(self.value), index(self.lease)]


class Delete(NamedTuple):
    """Deletes a key, or with `prefix` all keys that start with it."""

    key: Text
    prefix: bool = False

    def packed(self) -> list[Any]:
        return ["del", *_keys(self.key, self.prefix)]


class Get(NamedTuple):
    """Reads a key, or with `prefix` the first keys that start with it: at most GET_KEYS_MAX, and 4 MiB."""

    key: Text
    prefix: bool = False

    def packed(self) -> list[Any]:
        return ["get", *_keys(self.key, self.prefix), *([GET_KEYS_MAX, False] if self.prefix else [])]


Operation: TypeAlias = Put | Delete | Get


def _keys(key: Text, prefix: bool) -> list[bytes]:
    first = to_bytes(key)
    return [first, prefix_end(first)] if prefix else [first]


class Txn(NamedTuple):
    """What a transaction did. As a bool: whether all conditions held, so that `then` ran and not `otherwise`.

    `answers` has one answer for each operation that ran: the revision of a Put, the number of keys of a Delete, an Item
    or None for a Get, or Found for a Get with a prefix. It is None if the first reply was lost and what was read
    was too large to keep for the retry: read the keys again.
    """

    succeeded: bool
    revision: int
    answers: list[Any] | None

    def __bool__(self) -> bool:
        return self.succeeded


def txn_args(
    when: Sequence[Checkable], then: Sequence[Operation], otherwise: Sequence[Operation]
) -> tuple[list[Any], list[Any], list[Any]]:
    """Raises BadRequest."""
    try:
        conditions = [one.unchanged().packed() for one in when]
        return conditions, [op.packed() for op in then], [op.packed() for op in otherwise]
    except (AttributeError, TypeError) as error:
        raise BadRequest(f"txn takes conditions, and lists of Put, Delete and Get: {error}") from None


def parse_txn_reply(answer: Any, then: Sequence[Operation], otherwise: Sequence[Operation]) -> Txn:
    match answer:
        case [int(revision), bool(succeeded), None]:
            return Txn(succeeded, revision, None)
        case [int(revision), bool(succeeded), [*answers]] if len(answers) == len(then if succeeded else otherwise):
            ran = then if succeeded else otherwise
            return Txn(succeeded, revision, [_answer(op, one) for op, one in zip(ran, answers, strict=True)])
    raise ProtocolError("a transaction was answered with something other than its revision, its branch and the answers")


def _answer(op: Operation, answer: Any) -> Any:
    if not isinstance(op, Get):
        return answer
    match answer:
        case [rows, None | bytes() as following] if op.prefix:
            found = Found(parse_items(rows))
            found.next = following
            return found
    return None if answer is None else parse_item(answer)
