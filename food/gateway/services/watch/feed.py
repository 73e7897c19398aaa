"""Takes the daemons' changes to the watches. **A watch gets every change once and in order, or is told "compacted".**

A watch is in one of three places:

- It follows the feed: one question for all keys, usually to this node's daemon, whose answers are passed on by key.
- It asks a daemon by itself, once, for what came after the revision that its client has named.
- It is behind, because there was more, or because its client reads slowly. It then catches up from the daemons'
  history, together with the others of its stream. Nothing is kept for it here.

Invariant: a watch is only told from an answer to a question that began at or before its `after`, and `after` only
rises with what it was told. So there is no gap. Only a question that it has asked by itself can cancel it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from operator import attrgetter

from food.client.errors import Compacted
from food.gateway.backend.caller import CALLER
from food.gateway.backend.identity import Identity
from food.gateway.memory.tasks import cancel_and_free
from food.gateway.proto.errors import EtcdError, internal_error
from food.gateway.proto.messages import Message
from food.gateway.services.watch.events import Batch
from food.gateway.services.watch.history import History
from food.gateway.services.watch.span_index import SpanIndex
from food.gateway.services.watch.stream import NO_ID, Stream, Watcher

PROGRESS_S = 600.0  # etcd's default
WORK_MAX = 5_000  # watches and events that are told at a time: about 10 ms
ALL_KEYS = b"", None


class Feed:
    def __init__(self, history: History, identity: Identity):
        self.streams: dict[Stream, None] = {}
        self.after = 0  # those that follow were told all changes up to this revision, or are being told
        self.progress_s = PROGRESS_S  # between reports to quiet watches; they come up to a second later
        self._history, self._identity = history, identity
        self._following = SpanIndex[Watcher]()
        self._delivering = False
        self._wanted = asyncio.Event()
        self._reports: dict[Stream, int] = {}  # these have asked for their progress, when this revision was known

    # --- Watches come and go ---

    def add(self, watcher: Watcher) -> None:
        self._skip_ahead()
        if watcher.after >= self.after:
            self._follow(watcher)
        else:
            self._ask_alone(watcher)

    def remove(self, watcher: Watcher) -> None:
        watcher.closed = True
        del watcher.stream.watchers[watcher.id]
        watcher.stream.behind.pop(watcher, None)
        if watcher.following:
            self._following.remove(watcher.keys, watcher)
            watcher.following = False
        if watcher.querying:
            cancel_and_free(watcher.querying)

    def cancel(self, watcher: Watcher, why: Message) -> None:
        if not watcher.closed:
            self.remove(watcher)
            watcher.stream.put({"header": self._identity.header(), "watch_id": watcher.id, "canceled": True, **why})

    def end(self, stream: Stream, error: EtcdError) -> None:
        stream.end(error)
        self.streams.pop(stream, None)
        self._reports.pop(stream, None)
        for watcher in [*stream.watchers.values()]:
            self.remove(watcher)
        if stream.catching_up:
            cancel_and_free(stream.catching_up)

    def end_all(self, error: EtcdError) -> None:
        for stream in [*self.streams]:
            self.end(stream, EtcdError(*error.args))

    def _skip_ahead(self) -> None:
        """While nobody follows, the feed stands still, and need not tell what has happened meanwhile."""
        if not self._following:
            self.after = max(self.after, self._identity.revision)

    def _follow(self, watcher: Watcher) -> None:
        assert watcher.after >= self.after, f"a watch at {watcher.after} would miss changes up to {self.after}"
        watcher.following = True
        self._following.add(watcher.keys, watcher)
        self._wanted.set()

    def _leave(self, watcher: Watcher, told: int) -> None:
        """The feed goes on without it. `told`: how far it has served it."""
        self._following.remove(watcher.keys, watcher)
        watcher.following = False
        if watcher.after > told:  # only a daemon knows whether the revision that it has waited for came, or was skipped
            self._ask_alone(watcher)
        else:
            watcher.after = told
            self._place(watcher)

    def _place(self, watcher: Watcher) -> None:
        stream = watcher.stream
        if watcher.after >= self.after:
            stream.behind.pop(watcher, None)
            self._follow(watcher)
        else:
            stream.behind[watcher] = None
            stream.catching_up = stream.catching_up or asyncio.create_task(self._catch_up(stream))

    # --- The feed ---

    async def run(self) -> None:
        clock = asyncio.get_running_loop().time
        notify_at = clock() + self.progress_s
        while True:
            while not self._following:
                self._wanted.clear()
                await self._wanted.wait()
            await self._step(self.after)
            self._send_reports()
            if clock() >= notify_at:
                notify_at = clock() + self.progress_s
                self._notify()

    async def _step(self, told: int) -> None:
        try:
            revision, changes = await self._history.changes(ALL_KEYS, told)
        except Compacted as compacted:  # also if one revision is too large for an answer, which few watches may concern
            self.after = max(self.after, compacted.revision, self._identity.revision)
            return self._send_back(lambda watcher: watcher.after < self.after, told)
        except EtcdError as error:
            return self.end_all(error)
        if self.after != told:  # it has skipped ahead meanwhile
            return None
        batch = Batch(self._identity.header(revision), changes)
        self.after, self._delivering = revision, True
        if batch.revisions < revision - told:
            # The revisions have jumped. Whoever waits for one of those between may have it from another history.
            self._send_back(lambda watcher: told < watcher.after < revision, told)
        watchers = self._following.candidates(batch.keys)
        await self._deliver(batch, watchers, attrgetter("following"), lambda watcher: self._leave(watcher, told))
        self._delivering = False
        return None

    def _send_back(self, concerns: Callable[[Watcher], bool], told: int) -> None:
        for watcher in [*filter(concerns, self._following)]:
            self._leave(watcher, told)

    async def _deliver(
        self,
        batch: Batch,
        watchers: Sequence[Watcher],
        is_served: Callable[[Watcher], bool],
        if_full: Callable[[Watcher], None] | None = None,
    ) -> None:
        """Without `if_full`, the batch is queued in any case."""
        work = 0
        for watcher in watchers:
            if work >= WORK_MAX:
                work = 0
                await asyncio.sleep(0)  # the guardian kills a gateway that stands still
            if is_served(watcher):
                events = watcher.pending_events(batch)
                work += 1 + len(batch.events_for(watcher.keys, watcher.prev_kv)) if watcher.filters else 1 + len(events)
                if events and if_full and not watcher.stream.admits(batch):
                    if_full(watcher)
                elif events:
                    watcher.stream.put_events(watcher, batch.header, events)
                    watcher.after = batch.revision

    # --- Catching up ---

    def _ask_alone(self, watcher: Watcher) -> None:
        watcher.stream.behind.pop(watcher, None)
        watcher.querying = asyncio.create_task(self._alone(watcher))

    async def _alone(self, watcher: Watcher) -> None:
        stream = watcher.stream
        CALLER.set(stream.caller)  # this task may have been started for another client
        try:
            revision, changes = await self._history.missed(watcher.keys, watcher.after, watcher.prev_kv)
        except Compacted as compacted:
            self.cancel(watcher, {"compact_revision": compacted.revision + 1})
        except Exception as error:
            self.end(stream, error if isinstance(error, EtcdError) else internal_error(error))
        else:
            if watcher.closed:  # by the guard, in this very task
                return
            batch = Batch(self._identity.header(revision), changes)
            events = watcher.pending_events(batch)
            if not (events and stream.is_full):  # or else it asks again when there is room
                if events:
                    stream.put_events(watcher, batch.header, events)
                watcher.after = max(watcher.after, revision)
            watcher.querying = None
            self._place(watcher)
        self._send_reports()

    async def _catch_up(self, stream: Stream) -> None:
        """One question at a time, and only when the client has read enough: so a stream holds little, whatever it has
        missed."""
        try:
            while stream.behind:
                if stream.is_full:
                    await stream.drain()
                    self._skip_ahead()
                else:
                    await self._together([*stream.behind])
                    self._send_reports()
            stream.catching_up = None
        except Exception as error:
            self.end(stream, error if isinstance(error, EtcdError) else internal_error(error))

    async def _together(self, watchers: Sequence[Watcher]) -> None:
        after, ends = min(watcher.after for watcher in watchers), [watcher.keys[1] for watcher in watchers]
        keys = min(watcher.keys[0] for watcher in watchers), max(filter(None, ends)) if all(ends) else None
        try:
            revision, changes = await self._history.changes(keys, after)
        except Compacted as compacted:
            for watcher in watchers:
                if not watcher.closed and watcher.after <= max(after, compacted.revision - 1):
                    self._ask_alone(watcher)
            return
        batch = Batch(self._identity.header(revision), changes)
        await self._deliver(batch, watchers, lambda watcher: not watcher.closed)
        for watcher in watchers:
            if not watcher.closed:
                watcher.after = max(watcher.after, revision)
                self._place(watcher)

    # --- Progress. A client goes on after the revision of a report, so it must have got all up to there, and no more.

    def report_progress(self, stream: Stream) -> None:
        """Answers once all watches of the stream have got what this gateway knows of. As in etcd, there is no answer
        if one of them begins in the future."""
        known = self._identity.revision
        if stream.watchers and all(watcher.after <= known for watcher in stream.watchers.values()):
            self._reports.setdefault(stream, known)
            self._send_reports()

    def _send_reports(self) -> None:
        for stream, known in [*self._reports.items()] if not self._delivering else ():
            if known <= self.after and not stream.behind and all(map(self._is_level, stream.watchers.values())):
                del self._reports[stream]
                stream.put({"header": self._identity.header(self.after), "watch_id": NO_ID})

    def _notify(self) -> None:
        for watcher in self._following:
            if watcher.progress and watcher.quiet and self._is_level(watcher) and not watcher.stream.is_full:
                watcher.stream.put({"header": self._identity.header(self.after), "watch_id": watcher.id})
            watcher.quiet = True

    def _is_level(self, watcher: Watcher) -> bool:
        return watcher.following and watcher.after <= self.after
