"""Keeps watches within their users' permissions. The gateway follows all keys as itself, so no daemon can do that.

Invariant: before a daemon's answer is passed on, each watch has been judged by users that are at least as new as that
answer. So a change that came after a withdrawal is never told.
"""

from __future__ import annotations

import asyncio

from food.gateway.backend.caller import Caller, acting_as
from food.gateway.backend.connectivity import Connectivity
from food.gateway.backend.daemons import Daemons
from food.gateway.proto.errors import DENIALS, STOPPED, EtcdError
from food.gateway.services.kv import Span
from food.gateway.services.watch.feed import Feed
from food.shared import queries

AT_ONCE = 64  # questions


class Denial(str):
    """The `cancel_reason` of a watch that its user may not have."""


class Permissions:
    def __init__(self, daemons: Daemons, reach: Connectivity, feed: Feed):
        self._daemons, self._reach, self._feed = daemons, reach, feed
        self._rounds = 0  # that have begun. None does in a cluster that never had a user
        self._judged_by: int | None = None  # the users' hash
        self._judging = asyncio.Lock()

    async def check(self, caller: Caller, keys: Span) -> str:
        """Of a new watch, which must be added at once if there is none. Raises EtcdError."""
        reason, rounds = "", 0
        while rounds != self._rounds:  # a round that begins meanwhile does not know this watch
            rounds = self._rounds
            reason = await self._ask(caller, keys)
        return reason

    async def on_users(self, users: int) -> None:
        """An answer has come with this hash of the users. Raises EtcdError."""
        if users == self._judged_by:
            return
        async with self._judging:
            if users != self._judged_by:
                self._rounds += 1
                await self._judge_all()
                self._judged_by = users

    async def _judge_all(self) -> None:
        watchers = [watcher for stream in self._feed.streams for watcher in stream.watchers.values()]
        asked = [*{(watcher.stream.caller, watcher.keys) for watcher in watchers}]
        reasons: list[str] = []
        for at in range(0, len(asked), AT_ONCE):
            reasons += await asyncio.gather(*(self._ask(*one) for one in asked[at : at + AT_ONCE]))
        by_question = dict(zip(asked, reasons, strict=True))
        for watcher in watchers:
            if not watcher.closed and (reason := by_question[watcher.stream.caller, watcher.keys]):
                self._feed.cancel(watcher, {"cancel_reason": reason})

    async def _ask(self, caller: Caller, keys: Span) -> str:
        try:
            with acting_as(caller):
                await self._reach.retry_during_failover(lambda: self._daemons.query(queries.authorize("read", *keys)))
        except EtcdError as error:
            if error.args not in DENIALS:
                raise EtcdError(*STOPPED) from None
            return Denial(f"rpc error: code = {DENIALS[error.code, error.text]} desc = {error.text}")  # as in etcd
        return ""
