"""Etcd's KV service in food's terms: Range, Put, DeleteRange, Txn, Compact.

Food's transactions have the same rules as etcd's. The gateway adds what they lack: sorting, bounds on revisions,
prev_kv (a get before the write), and the revision in the answers inside a transaction.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import filterfalse
from operator import itemgetter
from typing import Any

from food.conditions.refusals import Reason
from food.gateway.backend.batched_gets import KEYS_MAX as GETS_KEYS_MAX
from food.gateway.backend.batched_gets import GetBatcher
from food.gateway.backend.caller import GATEWAY, acting_as
from food.gateway.backend.catch_up import CatchUp
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.memory.budget import FREE_BYTES, charge, charge_rows
from food.gateway.memory.response_memory import acquire_paging_lock
from food.gateway.memory.tasks import gather_or_cancel
from food.gateway.proto.errors import (
    COMPACTED,
    FUTURE_REVISION,
    INVALID_ARGUMENT,
    KEY_NOT_FOUND,
    LEASE_GIVEN,
    NO_KEY,
    NO_LEASE,
    SORT_OPTION,
    TIMED_OUT,
    TOO_MANY_OPS,
    UNAVAILABLE,
    UNKNOWN,
    UNSUPPORTED_REASONS,
    VALUE_GIVEN,
    EtcdError,
    refuse_if,
)
from food.gateway.proto.key_values import KeyValues, to_key_value
from food.gateway.proto.messages import SCHEMAS, Message
from food.gateway.services.range_selection import (
    BOUNDS,
    COLUMNS,
    DESCEND,
    LARGE_KEYS,
    Selection,
    build_response,
    limit_comes_first,
    needs_no_values,
)
from food.shared import queries
from food.shared.queries import ROW_KEY, ROW_REVISION, ROW_VALUE, Page, Query, Row

OPS_MAX = 128  # in a list of a transaction, as in etcd
PAGE_KEYS = 4_000  # a daemon serves nobody else while it collects a page
KEYS_MAX = 10_000  # in one answer of a transaction
PART_KEYS = 5_000  # that a large deletion deletes at a time; twice as many are allowed, and others may be adding some
READS_MAX = 5
BATCHED_QUERIES_MAX = 4  # queries in one request: the daemons' limit
CHANGING = UNAVAILABLE, "food: the keys change faster than the history holds them: read fewer at a time, or try again"

Span = tuple[bytes, bytes | None]

Old = dict[int, Message | str]  # answers to ranges at older revisions, or the error's text, by id(request)

TO_END = b"\0"  # as range_end: all keys from `key` on
RELATIONS = ("=", ">", "<", "!=")  # by CompareResult
TARGETS = ("version", "created", "revision", "value", "lease")  # by CompareTarget
OPERANDS = ("version", "create_revision", "mod_revision", "value", "lease")
BEYOND_A_GET = itemgetter("range_end", "revision", "keys_only", "count_only", "sort_order", "sort_target", *BOUNDS)
BEYOND_A_PUT = itemgetter("prev_kv", "ignore_value", "ignore_lease")


def span(request: Message) -> Span:
    """The first key, and the first one after the range; None if it has no end."""
    key, end = request["key"], request["range_end"]
    if not end:
        return key, key + b"\0"
    return key, None if end == TO_END else end


def is_get(request: Message) -> bool:
    """Most ranges are one key as it is now, so that no limit matters."""
    return bool(request["key"]) and not any(BEYOND_A_GET(request))


def get_response(header: Message, rows: list[Row]) -> Message:
    return {"header": header, "kvs": KeyValues(rows), "more": False, "count": len(rows)}


class Kv:
    def __init__(self, daemons: Daemons, identity: Identity):
        self._daemons, self._identity = daemons, identity
        self.gets, self.catch_up = GetBatcher(daemons), CatchUp(daemons, identity)

    # --- Reading ---

    async def range(self, request: Message) -> Message:
        check(request, "request_range")
        if request["serializable"]:
            await self.catch_up.wait()
        if is_get(request):
            rows, at = await self.gets.get(request["key"], request["serializable"])
            charge(len(rows[0][ROW_VALUE]) if rows else 0)
            return get_response(self._identity.header(at), rows)
        return await self._at_one_moment(request["revision"], lambda: self._range(request))

    async def _at_one_moment(self, revision: int, read: Callable[[], Awaitable[Message]]) -> Message:
        """A read takes several pages. If the client has named no revision, it begins again when that of the first page
        can no longer be read, because somebody has compacted or the history is short."""
        for _ in range(READS_MAX):
            try:
                return await read()
            except EtcdError as error:
                if revision or error.args not in (COMPACTED, FUTURE_REVISION):
                    raise
        raise EtcdError(*CHANGING)

    async def _range(self, request: Message) -> Message:
        revision, stale = request["revision"], request["serializable"]
        first, end = span(request)
        keys_only = needs_no_values(request)
        enough = 1 if request["count_only"] else request["limit"] + 1 if limit_comes_first(request) else 0
        page = queries.rows(first, end, min(enough or PAGE_KEYS, PAGE_KEYS + 1), keys_only, max(0, revision))
        count: int | None = None
        if enough:
            (rows, following, at), count, newest = await self._counted(page, (first, end), max(0, revision), stale)
        elif revision > 0:
            (rows, following, at), (_, _, newest) = await self._daemons.query(queries.with_revision(page), stale=stale)
        else:
            rows, following, at = await self._daemons.query(page, stale=stale)
            newest = at
        charge_rows(rows)
        if following is not None and not enough:
            selection = Selection(request, rows)
            async for rows in self._pages(following, end, selection.keys_only, at, stale):
                await selection.add(rows)
            rows, count = await self._selected_rows(selection, following, at, stale), selection.count
        elif following is not None:
            more, following = await self.read_remaining(
                following, end, keys_only, at, stale, max(0, enough - len(rows))
            )
            rows += more
            if following is not None and count is None:
                count = len(rows) + sum([len(page) async for page in self._pages(following, end, True, at, stale)])
        if len(rows) < LARGE_KEYS:
            answered_range = build_response(request, rows, count)
        else:  # if the loop stood still, the guardian would kill the process
            answered_range = await asyncio.to_thread(build_response, request, rows, count)
        return {"header": self._identity.header(newest), **answered_range}

    async def _counted(self, page: Query[Page], keys: Span, revision: int, stale: bool) -> tuple[Page, int | None, int]:
        """A page, how many keys its whole range has if the daemon knows, and the store's revision."""
        if revision:
            try:
                query = queries.with_count_and_revision(page, queries.count(*keys, revision))
                found, count, (_, _, newest) = await self._daemons.query(query, stale=stale)
                return found, count, newest
            except EtcdError as error:
                if error.code != UNKNOWN:  # so an older daemon refuses to count at a revision
                    raise
        query = queries.with_count_and_revision(page, queries.count(*keys))
        found, count, (_, _, newest) = await self._daemons.query(query, stale=stale)
        return found, count if found[2] == newest else None, newest

    async def read_remaining(
        self, first: bytes, end: bytes | None, keys_only: bool, revision: int, stale: bool, most: int
    ) -> tuple[list[Row], bytes | None]:
        """Return at most `most` rows from `first` on, as they were at this revision, and the next key."""
        await acquire_paging_lock()
        found: list[Row] = []
        following: bytes | None = first
        while following is not None and len(found) < most:
            page = queries.rows(following, end, min(PAGE_KEYS, most - len(found)), keys_only, revision)
            rows, following, _ = await self._daemons.query(page, stale=stale)
            charge_rows(rows)
            found += rows
        return found, following

    async def _pages(
        self, first: bytes, end: bytes | None, keys_only: bool, revision: int, stale: bool
    ) -> AsyncIterator[list[Row]]:
        """Yield the pages from `first` on, as they were at this revision. The caller charges for what it keeps."""
        await acquire_paging_lock()
        following: bytes | None = first
        while following is not None:
            page = queries.rows(following, end, PAGE_KEYS, keys_only, revision)
            rows, following, _ = await self._daemons.query(page, stale=stale)
            yield rows

    async def _selected_rows(self, selection: Selection, second_page: bytes, revision: int, stale: bool) -> list[Row]:
        """Finish a selection, and fetch the values that it has deferred.

        The first page always comes with values, so that a small range takes one round trip. `second_page` is the first
        key after it.
        """
        rows, returned = await selection.finish()
        if selection.defers_values:
            for at in range(bisect_left(returned, second_page, key=itemgetter(ROW_KEY)), len(returned), GETS_KEYS_MAX):
                await self._fetch_values(returned[at : at + GETS_KEYS_MAX], revision, stale)
        return rows

    async def _fetch_values(self, rows: list[Row], revision: int, stale: bool) -> None:
        """Fill in the values of rows that were read without them at `revision`, or written by the transaction after it.

        Invariant: a row only gets the value that was written at its own mod_revision. One query returns the current
        small values of many keys; large values and keys that have changed since are read from the history.
        """
        current: list[queries.GetResult] = [None] * len(rows)
        try:
            _, current = await self._daemons.query(queries.gets([row[ROW_KEY] for row in rows]), stale=stale)
        except EtcdError as error:
            if error.reason not in UNSUPPORTED_REASONS:
                raise
        remaining, size = [], 0
        for row, found in zip(rows, current, strict=True):
            if found and found[1] == row[ROW_REVISION]:
                row[ROW_VALUE] = found[0]
                size += len(found[0])
            else:
                remaining.append(row)
        for at in range(0, len(remaining), BATCHED_QUERIES_MAX):
            batch = remaining[at : at + BATCHED_QUERIES_MAX]
            versions = [(row[ROW_KEY], max(revision, row[ROW_REVISION])) for row in batch]
            pages = await self._daemons.query(queries.keys_at(versions), stale=stale)
            for row, (old_rows, _, _) in zip(batch, pages, strict=True):
                refuse_if([old[ROW_REVISION] for old in old_rows] != [row[ROW_REVISION]], COMPACTED)
                row[ROW_VALUE] = old_rows[0][ROW_VALUE]
                size += len(row[ROW_VALUE])
            if size > FREE_BYTES:
                charge(size)
                size = 0
        charge(size)

    # --- Writing ---

    async def put(self, request: Message) -> Message:
        if not (request["lease"] or any(BEYOND_A_PUT(request))):
            refuse_if(not request["key"], NO_KEY)
            revision = await self._daemons.execute(queries.put(request["key"], request["value"]))
            return {"header": self._identity.header(revision)}
        try:
            return await self._alone("put", request)
        except EtcdError as error:
            # If both the key and the lease are missing, etcd reports the lease.
            lease = request["lease"]
            with acting_as(GATEWAY):
                if error.args == KEY_NOT_FOUND and lease and await self._daemons.query(queries.lease(lease)) is None:
                    raise EtcdError(*NO_LEASE) from None
            raise

    async def delete_range(self, request: Message) -> Message:
        try:
            return await self._alone("delete_range", request)
        except EtcdError as error:
            # With prev_kv, the former values of the first parts would be lost if a later part failed.
            if request["prev_kv"] or error.reason != Reason.CHANGED_KEYS:
                raise
        return await self._delete_in_parts(request)

    async def _delete_in_parts(self, request: Message) -> Message:
        """For more keys than one command may change. It ends if the client gives up: that one may put them anew."""
        first, end = span(request)
        deleted = 0
        while True:
            try:
                with acting_as(GATEWAY):  # the user may write the whole range, or it would not have been too large
                    _, following = await self.read_remaining(first, end, True, 0, False, PART_KEYS)
                part = request | {"key": first, "range_end": following or request["range_end"]}
                found = await self.delete_range(part)
            except EtcdError:
                refuse_if(deleted, TIMED_OUT)  # other errors would mean that nothing was changed
                raise
            deleted += found["deleted"]
            if following is None:
                return found | {"deleted": deleted}
            first = following

    async def _alone(self, name: str, request: Message) -> Message:
        """One operation as a transaction."""
        found = await self.txn({"compare": (), "success": [{f"request_{name}": request}], "failure": ()})
        response: Message = found["responses"][0][f"response_{name}"]
        return response | {"header": found["header"]}

    async def txn(self, request: Message) -> Message:
        check_txn(request)
        steps = [*steps_of(request)]
        ranges = [ask for kind, ask in steps if kind == "request_range"]
        if len(ranges) < len(steps):
            return await self._write_txn(request)
        stale = bool(ranges) and all(ask["serializable"] for ask in ranges)
        if stale:
            await self.catch_up.wait()
        is_plain = all(op.get("request_range") for op in request["success"])
        if ranges and is_plain and not request["compare"] and not request["failure"]:
            read = partial(self._ranges, ranges, stale)
        else:
            read = partial(self._read_txn, request, stale)
        return await self._at_one_moment(any(ask["revision"] for ask in ranges), read)

    async def _write_txn(self, request: Message) -> Message:
        seen, succeeded, answers = await self._send_txn(request, writes=True)
        refuse_if(answers is None, TIMED_OUT)  # it was executed, but its answer is no longer known
        try:
            return await self._txn_response(request, seen, succeeded, answers)
        except EtcdError:  # other errors would mean that nothing was changed
            raise EtcdError(*TIMED_OUT) from None

    async def _read_txn(self, request: Message, stale: bool) -> Message:
        """One that cannot write needs no place in the log."""
        try:
            seen, succeeded, answers = await self._send_txn(request, writes=False, stale=stale)
        except EtcdError as error:
            if error.reason not in UNSUPPORTED_REASONS:
                raise
            return await self._write_txn(request)
        seen.stale = stale
        return await self._txn_response(request, seen, succeeded, answers)

    async def _send_txn(self, request: Message, writes: bool, stale: bool = False) -> tuple[TxnContext, bool, Any]:
        at_revisions = (ask for kind, ask in steps_of(request) if kind == "request_range" and ask["revision"])
        old = {id(ask): await self._range_or_refusal(ask) for ask in [*at_revisions]}
        compares, then, otherwise = txn_of(request, old)
        try:
            revision, succeeded, answers = await (
                self._daemons.execute(queries.txn(compares, then, otherwise))
                if writes
                else self._daemons.query(queries.read_txn(compares, then, otherwise), stale=stale)
            )
        except EtcdError as error:
            for refusal in (COMPACTED, FUTURE_REVISION):
                refuse_if(refusal[1] in error.text, refusal)
            raise
        wrote = answers is not None and has_written(then if succeeded else otherwise, answers)
        return TxnContext(revision - wrote, revision, old), succeeded, answers

    async def _txn_response(
        self, request: Message, seen: TxnContext, succeeded: bool, answers: Sequence[Any]
    ) -> Message:
        responses = await self._responses(request["success" if succeeded else "failure"], iter(answers), seen)
        return {"header": self._identity.header(seen.revision), "succeeded": succeeded, "responses": responses}

    async def _ranges(self, requests: Sequence[Message], serializable: bool) -> Message:
        """A transaction that is only a list of ranges: all at one revision, of any size."""
        stale = {"serializable": serializable}
        first = await self._range(requests[0] | stale)
        revision = first["header"]["revision"]
        others = (self._range(one | stale | {"revision": one["revision"] or revision}) for one in requests[1:])
        found = [first, *await gather_or_cancel(others)]  # one after the other, 128 would take as many round trips
        responses = [{"response_range": one | {"header": {"revision": revision}}} for one in found]
        return {"header": self._identity.header(revision), "succeeded": True, "responses": responses}

    async def delete_if_unchanged(self, key: bytes, revision: int) -> None:
        """Deletes a key if it was last written at this revision."""
        await self._daemons.execute(queries.txn([["revision", "=", revision, key]], [["del", key]], []))

    async def compact(self, request: Message) -> Message:
        revision = await self._daemons.execute(queries.compact(max(0, request["revision"])))
        return {"header": self._identity.header(revision)}

    async def _range_or_refusal(self, request: Message) -> Message | str:
        """The state at an older revision does not change any more, so it can be read before the transaction."""
        try:
            return await self.range(request)
        except EtcdError as error:
            if error.args not in (COMPACTED, FUTURE_REVISION):
                raise
            return error.text

    async def _responses(self, ops: Sequence[Message], answers: Iterator[Any], seen: TxnContext) -> list[Message]:
        """Etcd's responses to the executed operations. `answers` are food's to the same ones, as `ops_of` made them."""
        found = []
        for op in ops:
            match kind_of(op):
                case "request_put", request:
                    before = next(answers) if request["prev_kv"] else None
                    next(answers)
                    seen.written.append((request["key"], request["key"] + b"\0"))
                    response = {"header": {"revision": seen.visible}, "prev_kv": before and to_key_value(before)}
                    found.append({"response_put": response})
                case "request_delete_range", request:
                    rows: list[Row] = []
                    if request["prev_kv"]:
                        rows, _ = await self._txn_rows(SCHEMAS["RangeRequest"].defaults | request, next(answers), seen)
                    deleted = next(answers)
                    seen.written += [span(request)] if deleted else []
                    response = {"header": {"revision": seen.visible}, "deleted": deleted}
                    found.append({"response_delete_range": response | {"prev_kvs": KeyValues(rows)}})
                case "request_txn", request:
                    succeeded, inner = next(answers)
                    responses = await self._responses(request["success" if succeeded else "failure"], iter(inner), seen)
                    found.append({"response_txn": {"header": {}, "succeeded": succeeded, "responses": responses}})
                case "request_range", request:
                    answered_range = seen.old.get(id(request))
                    if type(answered_range) is not dict:
                        rows, count = await self._txn_rows(request, next(answers), seen)
                        answered_range = build_response(request, rows, count)
                    found.append({"response_range": answered_range | {"header": {"revision": seen.visible}}})
        return found

    async def _txn_rows(self, request: Message, page: Any, seen: TxnContext) -> tuple[list[Row], int]:
        """Return the rows that a range in a transaction needs for its response, and the number of keys in the range.

        `page` has the first rows; the others are read now. A transaction changes a key at most once. So the range saw
        the keys that were written before it as they are afterwards, and all others as they were before.
        """
        rows, following = page[0], page[1]
        charge_rows(rows, refusable=False)  # the transaction may have written
        if following is None:
            return rows, len(rows)
        selection, rest = Selection(request, rows), (following, span(request)[1])
        written = [keys for keys in seen.written if overlap(keys, rest)]

        def is_written(row: Row) -> bool:
            return any(span_contains(keys, row[ROW_KEY]) for keys in written)

        async for rows in self._pages(*rest, selection.keys_only, seen.before, seen.stale):
            await selection.add([*filterfalse(is_written, rows)] if written else rows)
        if written:
            async for rows in self._pages(*rest, selection.keys_only, seen.revision, seen.stale):
                await selection.add([*filter(is_written, rows)])
        return await self._selected_rows(selection, following, seen.before, seen.stale), selection.count


@dataclass(slots=True)
class TxnContext:
    """What a transaction's operation has seen, while its response is made."""

    before: int  # the revision before the transaction
    revision: int  # after it
    old: Old
    written: list[Span] = field(default_factory=list)  # by the operations so far
    stale: bool = False  # any node may answer for it

    @property
    def visible(self) -> int:
        return self.revision if self.written else self.before


def span_contains(keys: Span, key: bytes) -> bool:
    first, end = keys
    return first <= key and (end is None or key < end)


def overlap(one: Span, other: Span) -> bool:
    return span_contains(one, other[0]) or span_contains(other, one[0])


# --- Into food's terms ---


def txn_of(request: Message, old: Old) -> tuple[list[Any], list[Any], list[Any]]:
    return (
        [*map(translate_compare, request["compare"])],
        ops_of(request["success"], old),
        ops_of(request["failure"], old),
    )


def translate_compare(compare: Message) -> list[Any]:
    target, result = compare["target"], compare["result"]
    if not (0 <= target < len(TARGETS) and 0 <= result < len(RELATIONS)):
        raise EtcdError(INVALID_ARGUMENT, "food: unknown comparison")
    keys = span(compare) if compare["range_end"] else [compare["key"]]
    return [TARGETS[target], RELATIONS[result], compare[OPERANDS[target]], *keys]


def ops_of(ops: Sequence[Message], old: Old) -> list[Any]:
    found: list[Any] = []
    for op in ops:
        match kind_of(op):
            case "request_put", request:
                if request["prev_kv"]:
                    found.append(["get", request["key"]])
                value = None if request["ignore_value"] else request["value"]
                found.append(["put", request["key"], value, None if request["ignore_lease"] else request["lease"]])
            case "request_delete_range", request:
                if request["prev_kv"]:
                    found.append(["get", *span(request), KEYS_MAX, False])
                found.append(["del", *span(request)])
            case "request_txn", request:
                found.append(["txn", *txn_of(request, old)])
            case "request_range", request:
                response = old.get(id(request))
                if response is None:
                    found.append(["get", *span(request), KEYS_MAX, needs_no_values(request)])
                elif type(response) is str:
                    found.append(["refuse", response])
    return found


def has_written(ops: Sequence[Any], answers: Sequence[Any]) -> bool:
    """Whether these operations, food's, have changed anything."""
    for (name, *args), found in zip(ops, answers, strict=True):
        if (
            name == "put"
            or (name == "del" and found)
            or (name == "txn" and has_written(args[1 + (not found[0])], found[1]))
        ):
            return True
    return False


# --- Checks before anything is sent to food ---


def kind_of(op: Message) -> tuple[str, Message]:
    for name, request in op.items():
        if request is not None:
            return name, request
    raise EtcdError(INVALID_ARGUMENT, "food: an operation is missing in the transaction")


def check(request: Message, kind: str) -> None:
    refuse_if(not request["key"], NO_KEY)
    if kind == "request_put":
        refuse_if(request["ignore_value"] and request["value"], VALUE_GIVEN)
        refuse_if(request["ignore_lease"] and request["lease"], LEASE_GIVEN)
    elif kind == "request_range":
        wrong = request["sort_order"] > DESCEND or request["sort_target"] >= len(COLUMNS)
        refuse_if(wrong or min(request["sort_order"], request["sort_target"]) < 0, SORT_OPTION)


def check_txn(request: Message, left: int = OPS_MAX) -> None:
    """`left`: how many operations the longest lists of the enclosing transactions leave to this one."""
    most = max(len(request["compare"]), len(request["success"]), len(request["failure"]))
    refuse_if(most > left, TOO_MANY_OPS)
    refuse_if(not all(compare["key"] for compare in request["compare"]), NO_KEY)
    for op in (*request["success"], *request["failure"]):
        kind, inner = kind_of(op)
        if kind == "request_txn":
            check_txn(inner, left - most)
        else:
            check(inner, kind)


def steps_of(request: Message) -> Iterator[tuple[str, Message]]:
    """The puts, deletions and ranges of both branches, at any depth."""
    for op in (*request["success"], *request["failure"]):
        kind, inner = kind_of(op)
        if kind == "request_txn":
            yield from steps_of(inner)
        else:
            yield kind, inner
