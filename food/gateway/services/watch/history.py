"""What watches ask the daemons, and what can still be told where the history ends.

Whatever is returned here is exact: if a change may be missing, the answer is Compacted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from food.client.errors import Compacted, Refused, Unavailable
from food.gateway.backend.caller import GATEWAY, acting_as
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.proto.errors import COMPACTED, FUTURE_REVISION, STOPPED, EtcdError, to_etcd_error
from food.gateway.proto.key_values import to_key_value
from food.gateway.services.kv import Span
from food.gateway.services.watch.events import Event
from food.shared import queries
from food.shared.queries import ROW_KEY

# If no daemon has answered a question for so long, all streams end, unless a failover is the reason (connectivity.py).
# Daemons answer after 1 s at the latest, and after 1.2 s another one is asked. A node that is cut off answers for
# another isolation_ms (1.5 s) before it refuses to. Clients are promised that both together take about 5 s.
FOLLOW_S = 3.3
RETRY_S = 1.0  # the pause for a client that would be told "compacted" again at once
SAME_HISTORY_MAX = 10**9 // 2  # revisions jump by more after `foodctl member survive`
PAGE_KEYS = 1_000

Changes = tuple[int, Sequence[Any]]  # a revision, and [row, row before] of all changes up to it


class History:
    def __init__(self, daemons: Daemons, identity: Identity, on_users: Callable[[int], Awaitable[None]]):
        """`on_users` gets the hash of the users that comes with an answer, before that is passed on."""
        self._daemons, self._identity, self._on_users = daemons, identity, on_users

    async def start_revision(self, resumed: bool = False) -> int:
        """The revision after which a new watch begins. Raises EtcdError.

        During an import none does. But one that is `resumed` at a revision waits, to be told "compacted" at the end.
        """
        try:
            revision, _ = await self._watch(queries.WATCH_START)
        except Unavailable:
            raise EtcdError(*STOPPED) from None
        except Refused as error:
            if not resumed:
                raise to_etcd_error(error) from None
            revision = 0
        return max(revision, self._identity.revision)

    async def changes(self, keys: Span, after: int) -> Changes:
        """Raises Compacted, EtcdError."""
        try:
            return await self._watch(queries.Watch(self._identity.cluster, *keys, after))
        except Unavailable:
            raise EtcdError(*STOPPED) from None
        except Compacted as compacted:
            if not compacted.revision:  # the cluster has another name: this gateway is about to be started again
                raise EtcdError(*STOPPED) from None
            raise

    async def _watch(self, watch: queries.Watch | tuple[bytes, None]) -> Changes:
        ask = partial(self._daemons.watch, *watch, timeout_s=FOLLOW_S)
        revision, changes, *users = await self._identity.connectivity.retry_during_failover(ask)
        if users:
            await self._on_users(users[0])
        return revision, changes

    async def missed(self, keys: Span, after: int, prev_kv: bool) -> Changes:
        """As `changes`, for one watch, which is cancelled if this raises Compacted."""
        try:
            return await self.changes(keys, after)
        except Compacted as compacted:
            since = compacted.revision
            same_history = not compacted.everywhere and since < after + SAME_HISTORY_MAX
            is_one_key = keys[1] == keys[0] + b"\0"
            if same_history and is_one_key and (found := await self._of_one_key(keys, after, since, prev_kv)):
                return found
            if since == after + 1 and since >= self._identity.revision:
                await self._move_on(since)
            raise

    async def _of_one_key(self, keys: Span, after: int, since: int, prev_kv: bool) -> Changes | None:
        """A key's row tells when it was last written. Go's locks and elections fail if their watch is cancelled, and
        wait for the end of one key, which may have stayed as it is since before the history begins."""
        found = await self.page(keys, 1, since) or await self.page(keys, 1, 0)
        if found and found[0]:
            (row,), _, revision = found
            _, _, written, created, *_ = row
            if written <= after <= revision:
                return revision, []
            if written == after + 1 and (created == written or not prev_kv):
                return revision, [(row, None)]
        return None

    async def _move_on(self, revision: int) -> None:
        """Commits an empty revision after this one, the newest, of which the history has nothing.

        Patroni watches from the very revision at which it has read. If that is refused, it reads and watches again
        without a pause, and would be refused again until somebody writes.
        """
        try:
            with acting_as(GATEWAY):
                await self._daemons.execute(queries.raise_revision(revision + 1))
        except EtcdError:  # an older primary refuses it on a full disk
            await asyncio.sleep(RETRY_S)

    async def page(self, keys: Span, limit: int, revision: int) -> queries.Page | None:
        """Rows as they were at this revision; None if they are no longer known."""
        for stale in (True, False) if revision else (False,):  # this node may know more than the primary, or less
            try:
                ask = partial(self._daemons.query, queries.rows(*keys, limit, False, revision), stale=stale)
                return await self._identity.connectivity.retry_during_failover(ask)
            except EtcdError as error:
                if error.args not in (COMPACTED, FUTURE_REVISION):
                    raise EtcdError(*STOPPED) from None
        return None


class PreviousValues:
    """A daemon leaves out the rows before the changes if they do not fit into its answer. Here they are read."""

    def __init__(self, history: History, end: bytes | None):
        """`end`: of the watch's keys."""
        self._history, self._end = history, end
        self._revision = 0  # of the events for which `_rows` were read
        self._rows: dict[bytes, Any] | None = {}  # None: compacted. Then etcd has no previous values either

    async def add_to(self, event: Event, most: int) -> Event:
        """`most`: how many events may still ask. Raises EtcdError."""
        key = event["kv"]["key"]
        if event.revision != self._revision or (self._rows is not None and key not in self._rows):
            found = await self._history.page((key, self._end), min(most, PAGE_KEYS), event.revision - 1)
            self._revision, self._rows = event.revision, {row[ROW_KEY]: row for row in found[0]} if found else None
        row = self._rows and self._rows.get(key)
        return Event(event["type"], event["kv"], to_key_value(row)) if row else event
