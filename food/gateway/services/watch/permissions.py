"""Authorization of watches. The daemons cannot do it, because the gateway polls all keys under its own identity.

Invariant: before a daemon's reply is passed on, every watch has been checked against a user table at least as new as
that reply. So no change made after a permission was revoked is ever delivered.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from food.gateway.backend.caller import GATEWAY, Caller, acting_as
from food.gateway.backend.connectivity import Connectivity
from food.gateway.backend.daemons import Daemons
from food.gateway.proto.errors import DENIALS, STOPPED, EtcdError
from food.gateway.services.kv import Span
from food.gateway.services.watch.feed import ALL_KEYS, Feed
from food.shared.wire import queries
from food.shared.wire.queries import Query, ReplyT

CONCURRENT_MAX = 64  # concurrent authorization queries
BATCH_RANGES_MAX = 256  # in one query, which then stays below the size of a request


class Denial(str):
    """The `cancel_reason` of a watch whose user lacks permission, or for which there is no room."""


class Permissions:
    def __init__(self, daemons: Daemons, connectivity: Connectivity, feed: Feed):
        self._daemons, self._connectivity, self._feed = daemons, connectivity, feed
        self._rounds = 0  # recheck rounds started; always 0 in a cluster that never had a user
        self._checked_hash: int | None = None  # the user table hash of the last completed round
        self._recheck_lock = asyncio.Lock()
        # The arrival of the requests, and the round, for which authentication was last found to be disabled.
        self._disabled_for: tuple[object, int] | None = None

    async def check(self, caller: Caller, keys: Span, arrival: object = None) -> str:
        """Return why `caller` may not watch `keys`, or "" if the watch is allowed. Raises EtcdError.

        The caller must register an allowed watch without awaiting anything first, or the watch could miss the recheck
        that follows a change of permissions. While authentication is disabled, requests with the same `arrival` (see
        `scheduler.current_arrival`) share one query.
        """
        if caller.key_hash:  # it is confined while authentication is disabled, and even if there never was a user
            arrival, rounds = None, -1
        elif self._disabled_for == (arrival, self._rounds):
            return ""
        else:
            rounds = 0
        reason = ""
        while rounds != self._rounds:  # a round that starts meanwhile does not include this watch
            rounds = self._rounds
            reason, is_enabled = await self._authorize(caller, keys)
            if arrival and not is_enabled:
                self._disabled_for = arrival, rounds
        return reason

    async def on_users(self, users: int) -> None:
        """Reauthorize all watches if `users`, the hash of the table of users and roles, has changed.

        Watches whose user has lost permission are canceled. Raises EtcdError.
        """
        if users == self._checked_hash:
            return
        async with self._recheck_lock:
            if users != self._checked_hash:
                self._rounds += 1
                await self._recheck_all()
                self._checked_hash = users

    async def _recheck_all(self) -> None:
        watchers = [watcher for stream in self._feed.streams for watcher in stream.watchers.values()]
        if watchers and not await self._is_authentication_enabled():
            watchers = [watcher for watcher in watchers if watcher.stream.caller.key_hash]
        ranges_by_caller = defaultdict[Caller, set[Span]](set)
        for watcher in watchers:
            ranges_by_caller[watcher.stream.caller].add(watcher.keys)
        batches = [
            (caller, ranges[at : at + BATCH_RANGES_MAX])
            for caller, ranges in zip(ranges_by_caller, map(list, ranges_by_caller.values()), strict=True)
            for at in range(0, len(ranges), BATCH_RANGES_MAX)
        ]
        are_allowed = await _gather_bounded([partial(self._may_read_all, *batch) for batch in batches])
        doubtful = [
            (caller, keys)
            for (caller, ranges), is_allowed in zip(batches, are_allowed, strict=True)
            if not is_allowed
            for keys in ranges
        ]
        verdicts = await _gather_bounded([partial(self._authorize, *check) for check in doubtful])
        reasons = {check: reason for check, (reason, _) in zip(doubtful, verdicts, strict=True)}
        for watcher in watchers:
            if reason := reasons.get((watcher.stream.caller, watcher.keys)):
                self._feed.cancel(watcher, {"cancel_reason": reason})

    async def _is_authentication_enabled(self) -> bool:
        _, is_enabled = await self._authorize(GATEWAY, ALL_KEYS)
        return is_enabled

    async def _may_read_all(self, caller: Caller, ranges: list[Span]) -> bool:
        """Return whether one query confirms that `caller` may read all these ranges."""
        if len(ranges) > 1:
            with suppress(EtcdError):
                await self._query_as(caller, queries.authorize_ranges(ranges))
                return True
        return False

    async def _authorize(self, caller: Caller, keys: Span) -> tuple[str, bool]:
        """Return why `caller` may not read `keys`, or "", and whether authentication is enabled. Raises EtcdError."""
        try:
            return "", await self._query_as(caller, queries.authorize("read", *keys))
        except EtcdError as error:
            if error.args not in DENIALS:
                raise EtcdError(*STOPPED) from None
            code = DENIALS[error.code, error.text]
            return Denial(f"rpc error: code = {code} desc = {error.text}"), True  # as in etcd

    async def _query_as(self, caller: Caller, query: Query[ReplyT]) -> ReplyT:
        with acting_as(caller):
            return await self._connectivity.retry_during_failover(partial(self._daemons.query, query))


async def _gather_bounded(calls: list[Callable[[], Awaitable[ReplyT]]]) -> list[ReplyT]:
    results: list[ReplyT] = []
    for at in range(0, len(calls), CONCURRENT_MAX):
        results += await asyncio.gather(*(call() for call in calls[at : at + CONCURRENT_MAX]))
    return results
