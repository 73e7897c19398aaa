"""etcd's Watch service: handles a client's create, cancel and progress requests.

**A client whose watch is silent assumes that nothing has changed.** During a failover that is true, so watches stay
open. If no daemon replies for any other reason, all streams end with an error, and clients resume at another gateway
from the revision that they have reached.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.memory.streams import TOO_MANY, StreamMemory
from food.gateway.proto.errors import COMPACTED, STOPPED, EtcdError, error_for_client
from food.gateway.proto.messages import Message
from food.gateway.scheduler import release_slot
from food.gateway.services.kv import TO_END, Span, span
from food.gateway.services.watch.feed import Feed
from food.gateway.services.watch.history import History
from food.gateway.services.watch.permissions import Denial, Permissions
from food.gateway.services.watch.stream import NO_ID, Stream, Watcher

WATCH_BYTES = 1_200  # the memory of a watch, with its entries in the index
KEY_COPIES = 4  # as the bounds of its range, in the index, and in its queries of the history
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
        try:
            async for request in requests:
                if create := request["create_request"]:
                    revision = await self.history.start_revision(resumed=bool(create["start_revision"]))
                    denied = await self.permissions.check(stream.caller, _keys(create))
                    self._create(stream, create, revision, denied)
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

    def _create(self, stream: Stream, request: Message, revision: int, denied: str) -> None:
        if stream.error:
            return
        # Writes have continued during the permission check. A watch that began before them would need the history.
        revision = max(revision, self.feed.after, self._identity.revision)
        created = {"header": self._identity.header(revision), "created": True}
        refused = created | {"watch_id": NO_ID, "canceled": True}
        if reason := denied or _refusal(stream, request):
            stream.put(refused | {"cancel_reason": reason})
            return
        try:
            charge = self.memory.admit(
                stream.client, WATCH_BYTES + KEY_COPIES * len(request["key"] + request["range_end"])
            )
        except EtcdError:  # the stream's other watches continue
            stream.put(refused | {"cancel_reason": NO_ROOM})
            return
        number = request["watch_id"] or stream.free_id()
        stream.watchers[number] = Watcher(
            stream=stream,
            id=number,
            keys=_keys(request),
            after=request["start_revision"] - 1 if request["start_revision"] else revision,
            prev_kv=request["prev_kv"],
            filters=frozenset(request["filters"]),
            fragment=request["fragment"],
            progress=request["progress_notify"],
            charge=charge,
        )
        stream.put(created | {"watch_id": number})
        self.feed.add(stream.watchers[number])


def _keys(request: Message) -> Span:
    return span(request | {"key": request["key"] or b"\0"})


def _refusal(stream: Stream, request: Message) -> str:
    """Return etcd's cancel reason for an invalid create request, or "" if the request is valid."""
    if request["start_revision"] < 0:
        return COMPACTED[1]
    if request["range_end"] not in (b"", TO_END) and request["range_end"] <= (request["key"] or b"\0"):
        return "mvcc: watcher range is empty"
    if request["watch_id"] and request["watch_id"] in stream.watchers:
        return "mvcc: duplicate watch ID provided on the WatchStream"
    return ""
