"""etcd's Watch service: handles a client's create, cancel and progress requests.

**A client whose watch is silent assumes that nothing has changed.** During a failover that is true, so watches stay
open. If no daemon replies for any other reason, all streams end with an error, and clients resume at another gateway
from the revision that they have reached.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

from food.client.errors import Refused
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.memory.streams import TOO_MANY, StreamMemory
from food.gateway.proto.errors import COMPACTED, STOPPED, EtcdError, error_for_client, to_etcd_error
from food.gateway.proto.messages import Message
from food.gateway.scheduler import current_arrival, release_slot
from food.gateway.services.kv import TO_END, Span, span
from food.gateway.services.watch.events import DELETE, PUT
from food.gateway.services.watch.feed import Feed
from food.gateway.services.watch.history import History
from food.gateway.services.watch.permissions import Denial, Permissions
from food.gateway.services.watch.stream import NO_ID, Stream, Watcher

WATCH_BYTES = 1_200  # the memory of a watch, with its entries in the index
KEY_COPIES = 4  # as the bounds of its range, in the index, and in its queries of the history
FILTERS = frozenset({PUT, DELETE})  # as in etcd, any other filter has no effect
NO_ROOM = Denial(TOO_MANY[1])


class Watches:
    def __init__(self, daemons: Daemons, identity: Identity, memory: StreamMemory):
        self._identity, self.memory = identity, memory
        self.history = History(daemons, identity, lambda users: self.permissions.on_users(users), memory.live.bytes_max)
        self.feed = Feed(self.history, identity, memory)
        self.permissions: Permissions = Permissions(daemons, identity.connectivity, self.feed)

    async def run(self) -> None:
        await self.feed.run()

    async def watch(self, requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
        stream = Stream(self.history, self.memory, self.feed.cancel)
        self.feed.streams[stream] = None
        reader = asyncio.create_task(self._read(stream, requests))
        try:
            async with aclosing(stream.responses()) as responses:
                async for response in responses:
                    yield response
                    del response  # an idle stream must not retain a large response
        finally:
            reader.cancel()
            self.feed.end(stream, EtcdError(*STOPPED))
            stream.discard_queue()

    async def _read(self, stream: Stream, requests: AsyncIterator[Message]) -> None:
        queried_for = None  # the arrival of the requests for which a daemon was last asked for its revision
        try:
            async for request in requests:
                if create := request["create_request"]:
                    arrival = current_arrival()
                    if arrival is None or arrival is not queried_for:
                        queried_for = arrival if await self._refresh_revision(create) else None
                    denied = await self.permissions.check(stream.caller, _keys(create), arrival)
                    self._create(stream, create, denied)
                elif cancel := request["cancel_request"]:
                    if watcher := stream.watchers.get(cancel["watch_id"]):
                        self.feed.cancel(watcher, {})
                elif request["progress_request"] is not None:
                    self.feed.report_progress(stream)
                release_slot()  # not every request gets a response, and not every response is read
                del request, create  # an idle stream must not retain a large request
                if stream.is_full:  # further requests would add responses
                    await stream.drain()
        except Exception as error:
            self.feed.end(stream, error_for_client(error))

    async def _refresh_revision(self, request: Message) -> bool:
        """Learn the store's current revision if a create request needs it, and return whether it was learned.

        The feed's revision would not do for a watch that names none: it would get writes that were acknowledged before
        it was requested. While a restore is in progress, such a watch is refused. One that names a start revision
        waits, and gets "compacted" when the import ends.
        """
        is_resumed = bool(request["start_revision"])
        if is_resumed and self.feed.is_current:
            return False
        try:
            self._identity.header(await self.history.start_revision())
        except Refused as error:
            if is_resumed:
                return False
            raise to_etcd_error(error) from None
        return True

    def _create(self, stream: Stream, request: Message, denied: str) -> None:
        if stream.error:
            return
        # Writes have continued since the query. A watch that began before them would need the history.
        revision = max(self.feed.after, self._identity.revision)
        created = {"header": self._identity.header(revision), "created": True}
        refused = created | {"watch_id": NO_ID, "canceled": True}
        if reason := denied or _refusal(stream, request):
            stream.put(refused | {"cancel_reason": reason})
            return
        first, end = keys = _keys(request)
        try:
            charge = self.memory.admit(stream.client, WATCH_BYTES + KEY_COPIES * max(len(first), len(end or b"")))
        except EtcdError:  # the stream's other watches continue
            stream.put(refused | {"cancel_reason": NO_ROOM})
            return
        number = request["watch_id"] or stream.free_id()
        stream.watchers[number] = Watcher(
            stream=stream,
            id=number,
            keys=keys,
            after=request["start_revision"] - 1 if request["start_revision"] else revision,
            prev_kv=request["prev_kv"],
            filters=FILTERS.intersection(request["filters"]),
            fragment=request["fragment"],
            progress=request["progress_notify"],
            charge=charge,
        )
        stream.put(created | {"watch_id": number})
        self.feed.add(stream.watchers[number])


def _keys(request: Message) -> Span:
    return span(request if request["key"] else request | {"key": b"\0"})


def _refusal(stream: Stream, request: Message) -> str:
    """Return etcd's cancel reason for an invalid create request, or "" if the request is valid."""
    if request["start_revision"] < 0:
        return COMPACTED[1]
    if request["range_end"] not in (b"", TO_END) and request["range_end"] <= (request["key"] or b"\0"):
        return "mvcc: watcher range is empty"
    if request["watch_id"] and request["watch_id"] in stream.watchers:
        return "mvcc: duplicate watch ID provided on the WatchStream"
    return ""
