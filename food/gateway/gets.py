"""Reads of one key as it is now, which most reads are. Under load, several calls share one request to a daemon.

That request costs more than all else in such a read. Invariants: a request is sent only after all its calls have begun,
so each gets data that are at least as new as it. And all of them have the same user.
"""

from __future__ import annotations

import asyncio
from typing import Any

from food.gateway.asker import ASKER
from food.gateway.daemons import Daemons
from food.gateway.errors import NO_LEADER, EtcdError

TOGETHER_MAX = 4  # the daemons' limit

Kind = tuple[bytes, bool]  # the user's claim, and whether old data will do


class Group:
    """Calls that have begun in one turn of the event loop."""

    __slots__ = ("answers", "queries", "task")

    def __init__(self) -> None:
        self.queries: list[list[Any]] = []
        self.answers: list[asyncio.Future[Any]] = []  # None: ask alone
        self.task: asyncio.Task[None]


class Gets:
    def __init__(self, daemons: Daemons):
        self._daemons = daemons
        self._under_way = 0
        self._open: dict[Kind, Group] = {}

    async def get(self, key: bytes, stale: bool) -> Any:
        """The answer to the query `rows`: the key's row if there is one, None, and the revision. Raises EtcdError."""
        query: list[Any] = ["rows", key, key + b"\0", 1, False, 0]
        self._under_way += 1
        try:
            if self._under_way > 1:
                kind = ASKER.get().claim, stale
                group = self._open.get(kind) or self._begin(kind)
                answer = asyncio.get_running_loop().create_future()
                group.queries.append(query)
                group.answers.append(answer)
                if len(group.queries) == TOGETHER_MAX:
                    del self._open[kind]
                try:
                    if found := await answer:
                        return found
                except asyncio.CancelledError:
                    if all(one.done() for one in group.answers):
                        self._close(kind, group)
                        group.task.cancel()  # or clients that give up could pile up requests while no primary answers
                    raise
            return await self._daemons.read(*query, stale=stale)
        finally:
            self._under_way -= 1

    def _begin(self, kind: Kind) -> Group:
        group = self._open[kind] = Group()
        group.task = asyncio.create_task(self._ask(kind, group))  # it inherits the user, and begins in the next turn
        return group

    def _close(self, kind: Kind, group: Group) -> None:
        if self._open.get(kind) is group:
            del self._open[kind]

    async def _ask(self, kind: Kind, group: Group) -> None:
        self._close(kind, group)
        found, failed = [None] * len(group.queries), False
        try:
            found = await self._daemons.read("together", *group.queries, stale=kind[1])
        except EtcdError as error:  # any other refusal may concern only one of the keys
            failed = error.args == NO_LEADER
        finally:
            for answer, page in zip(group.answers, found, strict=True):
                if answer.done():
                    pass
                elif failed:
                    answer.set_exception(EtcdError(*NO_LEADER))
                else:
                    answer.set_result(page)
