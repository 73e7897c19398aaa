"""Reads of one key as it is now, which most reads are. Those of one turn of the event loop share a query.

Invariants: a query is sent only after all its calls have begun, so each gets data that are at least as new as it. All
of them have the same user. And it shows only small values, so that these calls need not wait for room.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from food.client.retry import KEY_BYTES_MAX, Outcome, Request
from food.gateway.backend.caller import CALLER
from food.gateway.backend.daemons import Daemons
from food.gateway.proto.errors import NO_LEADER, UNSUPPORTED_REASONS, EtcdError, to_etcd_error
from food.shared import queries
from food.shared.queries import ROW_VALUE, Row

KEYS_MAX, VALUE_BYTES_MAX = 128, 16 * 1024  # of the query `gets`: the daemons' limits
IN_FLIGHT_MAX = 2_000  # of all clients. Each may bring a value
LARGE_KEYS_KEPT = 10_000
OLDER_S = 10.0  # for so long after a daemon did not know the query, each call asks alone

GetResult = tuple[list[Row], int]  # the key's row if there is one, and the store's revision
GetCallback = Callable[[GetResult | EtcdError | None], None]  # None: ask alone
Group = tuple[list[bytes], list[GetCallback]]


class GetBatcher:
    def __init__(self, daemons: Daemons):
        self._daemons = daemons
        self._under_way = 0
        self._open: dict[tuple[bytes, bool], Group] = {}  # by the user's claim, and whether old data will do
        self._large: set[bytes] = set()  # keys whose values were too large when they were last read
        self._older_until = 0.0

    def start(self, key: bytes, stale: bool, credential: bytes, got: GetCallback) -> bool:
        """Returns False if the call has to ask alone. Otherwise `got` is called later."""
        if self._under_way >= IN_FLIGHT_MAX or key in self._large or len(key) > KEY_BYTES_MAX:
            return False
        group = self._open.get((credential, stale))
        if group is None or len(group[0]) == KEYS_MAX:
            if self._older_until and time.monotonic() < self._older_until:
                return False
            group = self._open[credential, stale] = [], []
            asyncio.get_running_loop().call_soon(self._ask, credential, stale, group)
        group[0].append(key)
        group[1].append(got)
        self._under_way += 1
        return True

    async def get(self, key: bytes, stale: bool) -> GetResult:
        """Raises EtcdError."""
        answer: asyncio.Future[GetResult | EtcdError | None] = asyncio.get_running_loop().create_future()
        if self.start(key, stale, CALLER.get().credential, partial(_resolve, answer)) and (found := await answer):
            if isinstance(found, EtcdError):
                raise found.copy()
            return found
        rows, _, revision = await self._daemons.query(queries.rows(key, key + b"\0", 1, False, 0), stale=stale)
        if not rows or len(rows[0][ROW_VALUE]) <= VALUE_BYTES_MAX:
            self._large.discard(key)
        return rows, revision

    def _ask(self, credential: bytes, stale: bool, group: Group) -> None:
        if self._open.get((credential, stale)) is group:
            del self._open[credential, stale]
        request = Request("s" if stale else "r", *queries.gets(group[0]), None, credential, small=len(group[0]) == 1)
        try:
            self._daemons.start(request, partial(self._answered, group))
        except EtcdError as error:
            self._failed(group, error)

    def _answered(self, group: Group, outcome: Outcome) -> None:
        if outcome.error:
            return self._failed(group, to_etcd_error(outcome.error))
        self._under_way -= len(group[0])
        answer: queries.GetsResult = outcome.value
        revision, rows = answer
        for key, got, row in zip(*group, rows, strict=True):
            if row is False:
                self._note_large(key)
            got(None if row is False else ([[key, *row]] if row else [], revision))
        return None

    def _failed(self, group: Group, error: EtcdError) -> None:
        """A refusal may concern only one of the keys."""
        keys, waiting = group
        self._under_way -= len(keys)
        if is_older := error.reason in UNSUPPORTED_REASONS:
            self._older_until = time.monotonic() + OLDER_S
        is_theirs = error.args == NO_LEADER or (len(keys) == 1 and not is_older)
        for got in waiting:
            got(EtcdError(error.code, error.text, error.reason) if is_theirs else None)

    def _note_large(self, key: bytes) -> None:
        if len(self._large) >= LARGE_KEYS_KEPT:
            self._large.clear()
        self._large.add(key)


def _resolve(answer: asyncio.Future[Any], found: object) -> None:
    if not answer.done():
        answer.set_result(found)
