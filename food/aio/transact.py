"""Read, modify and write several keys atomically: `Client.transact`.

Invariant: an attempt reads at one revision, and commits only if all that it has read is unchanged. It is repeated only
if it is known to have written nothing.

Three things keep a caller from starving. The callers of one client that have met a conflict take turns. If the one
whose turn it is keeps failing, those that would write what it reads queue behind it. And a failed commit returns the
current values, so that a repetition needs one round trip, and beats callers that must still read.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, SupportsIndex, TypeVar

from food.aio.keys import Keys, now_s
from food.aio.waiting import Flag, result_of
from food.client.arguments import as_key, as_lease_number, as_value
from food.client.conditions import Checkable, Condition, Text, as_condition, at_revision
from food.client.errors import BadRequest, Compacted, FoodError, TooLarge, Unavailable, is_outage
from food.client.listing import Item, Row, span
from food.client.retry import TXN_PARTS_MAX, Request
from food.client.transaction import Delete, Get, Put, parse_txn_reply
from food.conditions.refusals import Reason

TRIES_UNTIL_PRIORITY = 3
TRIES_MIN = 20  # before the client's timeout counts, because an outage may have used that up
# A caller that keeps its turn for longer no longer holds up the others. Several tries must fit even on a slow cluster,
# or all callers would compete again, and slow it down further.
TURN_S = 10.0

T = TypeVar("T")


class Transaction:
    """One attempt of `Client.transact`. It reads at one revision, and collects writes until your function returns.

    Reads show the attempt's own writes, with the revision 0.
    """

    def __init__(self, food: Keys, at: int | None = None, prefetched: dict[bytes, Row | None] | None = None):
        self._food = food
        self._at = at  # the revision of all reads; by default that of the first
        self._prefetched = prefetched or {}
        self._read: dict[bytes, Row | None] = {}
        self._ranges: set[tuple[bytes, bytes]] = set()
        self._required: list[Condition] = []
        self._writes: dict[bytes, tuple[bytes, int] | None] = {}  # the value and the lease, or None for a deletion
        self._is_over = False

    async def get(self, key: Text) -> Row | None:
        """Return a key's value and revision, or None if it is absent."""
        key = as_key("get", key)
        if key in self._writes:
            written = self._writes[key]
            return Row(written[0], 0) if written else None
        if self._at is None:
            page = await self._food._page(key, key + b"\0", 1)
            if self._at is None:  # otherwise a concurrent read has chosen the revision
                self._at = page.revision
                self._read[key] = Row(*page.items[0][1:]) if page.items else None
        if key not in self._read:
            is_prefetched = key in self._prefetched
            self._read[key] = self._prefetched[key] if is_prefetched else await self._food.get(key, at=self._at)
        return self._read[key]

    async def range(self, prefix: Text) -> list[Item]:
        """Return the keys with a prefix, in order. Any change to them is a conflict, and so is an added key."""
        first, end = span("range", prefix)
        if self._at is None:
            revision = await self._food.revision()
            self._at = revision if self._at is None else self._at
        found = {item.key: item async for item in self._food.items(prefix, at=self._at)}
        self._ranges.add((first, end))
        self._read |= {key: Row(item.value, item.revision) for key, item in found.items()}
        for key, written in self._writes.items():
            if not written:
                found.pop(key, None)
            elif first <= key < end:
                found[key] = Item(key, written[0], 0)
        return sorted(found.values())

    def put(self, key: Text, value: Text, *, lease: SupportsIndex = 0) -> None:
        """Set a key when the transaction commits. The asyncio client needs no `await` here."""
        key = as_key("put", key)
        self._check_open("put")
        self._writes[key] = as_value("put", key, value), as_lease_number("put", lease)

    def delete(self, key: Text) -> None:
        """Delete a key when the transaction commits. The asyncio client needs no `await` here."""
        self._check_open("delete")
        self._writes[as_key("delete", key)] = None

    def require(self, condition: Checkable) -> None:
        """Commit only if a `Term` has not ended, an `Item` is unchanged, or a `Condition` holds.

        Otherwise `transact` raises `CompareFailed`. The asyncio client needs no `await` here.
        """
        self._check_open("require")
        self._required.append(as_condition("require", "condition", condition))

    def _check_open(self, op: str) -> None:
        if self._is_over:
            raise BadRequest(f"{op}: the transaction is over: use it only inside the function that `transact` calls")

    def _has_read_any(self, keys: Iterable[bytes]) -> bool:
        return any(key in self._read or any(first <= key < end for first, end in self._ranges) for key in keys)

    async def _commit(self) -> Transaction | None:
        """Commit, and return None. After a conflict, return the next attempt instead."""
        if not self._writes and not self._required:
            return None  # its reads are from one revision
        writes = [Put(key, *written) if written else Delete(key) for key, written in self._writes.items()]
        gets = [Get(key) for key in self._read]
        args = self._compares(), [op.packed() for op in writes], [op.packed() for op in gets]
        try:
            reply = await self._food._run(Request("w", "txn", args, boot=self._food._boot_token()))
        except TooLarge as error:
            if error.reason != Reason.READ_SIZE:  # only the branch for a conflict reads
                raise
            reply = [0, False, None]
        result = parse_txn_reply(reply, writes, gets)
        if result:
            return None
        for condition in self._required:  # raises CompareFailed, because no repetition would help
            await self._food._write("transact", as_key("require", condition.key), Get(condition.key), condition)
        if result.answers is None:
            return Transaction(self._food)
        rows = [Row(item.value, item.revision) if item else None for item in result.answers]
        return Transaction(self._food, result.revision, dict(zip(self._read, rows, strict=True)))

    def _compares(self) -> list[Any]:
        """Return the conditions of the commit, in their wire format."""
        unchanged = [at_revision(key, row.revision if row else 0) for key, row in self._read.items()]
        compares = [condition.packed() for condition in (*self._required, *unchanged)]
        # This notices an added key. Only the condition on each key of the range notices a deleted one.
        compares += [["revision", "<", (self._at or 0) + 1, first, end] for first, end in self._ranges]
        if len(compares) > TXN_PARTS_MAX:
            text = f"transact depends on {len(compares)} keys, ranges and conditions, the limit is {TXN_PARTS_MAX}"
            raise TooLarge(f"{text}: read fewer keys")
        return compares


class Turn(Flag):
    """A caller's place in the queue of those that have met a conflict. It is set once the caller may go on."""

    starved: Transaction | None = None  # its last attempt, after TRIES_UNTIL_PRIORITY conflicts


async def transact(food: Keys, change: Callable[[Transaction], Awaitable[T]], turns: list[Turn]) -> T:
    """Run `change` until it commits. `turns` is the client's queue of the callers that have met a conflict."""
    attempt, turn = Transaction(food), Turn()
    tries, started_s = 0, 0.0
    try:
        while True:
            tries += 1
            try:
                result = await result_of("transact", "change", change(attempt))
                attempt._is_over = True
                # A fast caller never meets a conflict with a slow one, so it would never join the queue by itself.
                must_queue = tries == 1 and _would_starve_first(turns, attempt)
                following = Transaction(food) if must_queue else await attempt._commit()
                if following is None:
                    return result
            except Compacted:
                following = Transaction(food)
            if tries >= TRIES_UNTIL_PRIORITY:
                turn.starved = attempt
            attempt = following
            if tries == 1:
                if await _wait_for_turn(turns, turn):
                    attempt = Transaction(food)  # the values have changed again meanwhile
                started_s = now_s()
            elif tries >= TRIES_MIN and now_s() - started_s >= food.timeout_s:
                raise Unavailable(
                    f"transact: each of {tries} tries within {food.timeout_s:.1f} s met a conflict, so nothing was"
                    " written: read fewer keys, or let all writers of these keys take a lock"
                )
    except FoodError as error:
        if is_outage(error):  # otherwise the waiters would spend their timeouts one after another
            for waiter in turns[:]:
                _end_turn(turns, waiter)
        raise
    finally:
        _end_turn(turns, turn)


def _would_starve_first(turns: list[Turn], attempt: Transaction) -> bool:
    """Return whether committing `attempt` would cause yet another conflict for the caller whose turn it is."""
    return any(first.starved and first.starved._has_read_any(attempt._writes) for first in turns[:1])


async def _wait_for_turn(turns: list[Turn], turn: Turn) -> bool:
    """Join the queue `turns`, wait until `turn` is its first, and return whether that took a wait."""
    turns.append(turn)
    while (first := turns[:1]) not in ([turn], []) and not await turn.wait(TURN_S):
        if turns[:1] == first:  # that caller is slow or was interrupted, or it is an outer call of this thread
            _end_turn(turns, first[0])
    return turn.is_set()


def _end_turn(turns: list[Turn], turn: Turn) -> None:
    with suppress(ValueError):  # it has never joined, or its turn was ended
        turns.remove(turn)
        for woken in (turn, *turns[:1]):
            woken.set()
