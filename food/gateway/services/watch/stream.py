"""One client's watch stream: its watches, and the queue of responses that the client has yet to read."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from dataclasses import dataclass

from food.gateway.backend.caller import CALLER
from food.gateway.proto.errors import EtcdError
from food.gateway.proto.messages import Message
from food.gateway.services.kv import Span
from food.gateway.services.watch.events import EVENT_BYTES, Batch, Event, Events, EventsResponse
from food.gateway.services.watch.history import History, PreviousValues

QUEUE_BYTES_MAX = 4 * 1024 * 1024  # above this, a stream accepts no further batch, and its watches fall behind
FRAGMENT_BYTES_MAX = 2 * 1024 * 1024  # as in etcd; a single event may be larger
RESPONSE_BYTES_MAX = 16 * 1024 * 1024  # without `fragment`, no more previous values are added beyond this
NO_ID = -1


@dataclass(slots=True, eq=False)
class Watcher:
    stream: Stream
    id: int
    keys: Span
    after: int  # delivered up to this revision; while following, also up to the feed's
    prev_kv: bool
    filters: frozenset[int]  # types of events that the client does not want
    fragment: bool
    progress: bool  # the client wants periodic progress notifications
    quiet: bool = True  # no event since the last notification interval
    following: bool = False
    closed: bool = False
    querying: asyncio.Task[None] | None = None  # the query for this watch alone, while it runs

    def pending_events(self, batch: Batch) -> Events:
        """Return the batch's events that the client wants and has not yet received."""
        events = batch.events_for(self.keys, self.prev_kv)
        if events and (self.filters or events[0].revision <= self.after):
            return Events(one for one in events if one.revision > self.after and one["type"] not in self.filters)
        return events


class Stream:
    def __init__(self, history: History):
        self.caller = CALLER.get()
        self.watchers: dict[int, Watcher] = {}
        self.behind: dict[Watcher, None] = {}  # these catch up together, as fast as the client reads
        self.catching_up: asyncio.Task[None] | None = None
        self.error: EtcdError | None = None
        self.bytes = 0  # in the queue
        self._history = history
        # With the watch if the response needs `_parts`.
        self._queue: deque[tuple[Message, int, Watcher | None]] = deque()
        self._admitted: Message | None = None  # the header of the last admitted batch
        self._counted: Events | None = None
        self._dequeued, self._wakeup = asyncio.Event(), asyncio.Event()
        self._next_id = 0

    def free_id(self) -> int:
        while self._next_id in self.watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    # --- Filling the queue ---

    @property
    def is_full(self) -> bool:
        return self.bytes > QUEUE_BYTES_MAX

    async def drain(self) -> None:
        while self.is_full:
            self._dequeued.clear()
            await self._dequeued.wait()

    def admits(self, batch: Batch) -> bool:
        """Return whether this client's response queue can accept a batch of watch events.

        Once a batch is accepted for one watch of the stream, it is accepted for all, because they share its values.
        """
        if self._admitted is not batch.header and self.bytes > QUEUE_BYTES_MAX:
            return False
        self._admitted = batch.header
        return True

    def put_events(self, watcher: Watcher, header: Message, events: Events) -> None:
        size = EVENT_BYTES if events is self._counted else EVENT_BYTES + events.size
        self._counted, watcher.quiet = events, False
        unready = events.lack_previous or (watcher.fragment and events.size > FRAGMENT_BYTES_MAX)
        self.put(EventsResponse(header=header, watch_id=watcher.id, events=events), size, watcher if unready else None)

    def put(self, response: Message, size: int = EVENT_BYTES, unready: Watcher | None = None) -> None:
        if self.error is None:
            self._queue.append((response, size, unready))
            self.bytes += size
            self._wakeup.set()

    def end(self, error: EtcdError) -> None:
        self.error = self.error or error.copy()
        self._wakeup.set()

    # --- Draining the queue ---

    async def responses(self) -> AsyncGenerator[Message, None]:
        """Yield the queued responses until the stream ends, and then raise its EtcdError."""
        while True:
            while self._queue:
                response, size, watcher = self._queue.popleft()
                if watcher is None:
                    yield response
                else:
                    async for part in self._parts(response, watcher):
                        yield part
                self.bytes -= size
                self._dequeued.set()
                del response  # an idle stream must not retain a large response
            if self.error:
                raise self.error.copy()
            self._counted = None
            self._wakeup.clear()
            await self._wakeup.wait()

    async def _parts(self, response: Message, watcher: Watcher) -> AsyncGenerator[Message, None]:
        """Yield a watch response with missing prev_kv values filled in, split into fragments if the watch allows that.

        Only one fragment is in memory at a time, however much was deleted. Without fragments, events get no prev_kv
        once the response has reached RESPONSE_BYTES_MAX.
        """
        events, previous = response["events"], PreviousValues(self._history, watcher.keys[1])
        part, size = list[Event](), 0
        for number, event in enumerate(events):
            if event.lacks_previous and (watcher.fragment or size < RESPONSE_BYTES_MAX):
                event = await previous.add_to(event, len(events) - number)
            if watcher.fragment and part and size + event.size > FRAGMENT_BYTES_MAX:
                yield EventsResponse(response, fragment=True, events=part)
                part, size = [], 0
            part.append(event)
            size += event.size
        yield EventsResponse(response, events=part)
