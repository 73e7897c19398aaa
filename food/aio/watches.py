"""Follow changes: as a stream of events (`Watch`), or as a local copy of the keys with a prefix (`Mirror`).

Invariant: a mirror shows only whole revisions, and `read` and `wait` use only a state that has all changes up to
CONFIRMED_S ago.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from copy import copy
from types import MappingProxyType
from typing import Generic, Self, TypeVar

from food.aio.keys import RECHECK_S, Keys, deadline_in, now_s
from food.aio.waiting import Flag, call_if_blocking, start
from food.client.arguments import as_callable, as_key, as_plain_result, as_seconds
from food.client.conditions import Text
from food.client.errors import Compacted, FoodError, Unavailable, is_outage
from food.client.listing import Event, Watched
from food.client.retry import WATCH_S
from food.client.text import display_text

CONFIRMED_S = 3 * WATCH_S  # a mirror is current this long after it asked for a revision that it has now reached
GOAL_S = WATCH_S / 4  # the shortest time between two such requests
MIRROR_RETRY_S = 0.2

T = TypeVar("T")


class Watch:
    """An iterator over the changes to some keys. Create one with `Client.watch`.

    One thread or task at a time may read from it. After `Unavailable`, reading again continues without a gap, or raises
    `Compacted` if the watch could not even begin. As a context manager, it begins on entry if it has not begun yet, and
    calls `close` on exit.
    """

    def __init__(self, food: Keys, watched: Watched):
        self._food = food
        self._watched = watched  # its `after` and `cluster` advance with each batch of events
        self._events: deque[Event] = deque()
        self._error: FoodError | None = None  # from a step that nobody waited for; the next read raises it
        self._fetched: Flag | None = None  # while a fetch runs in the background; it is set when that ends
        self._has_missed_begin = False
        self._is_closed = False
        call_if_blocking(self._begin_quietly)

    async def __aenter__(self) -> Self:
        self._raise_kept_error()
        await self._begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        if self._events and not self._is_closed:
            return self._events.popleft()
        if event := await self.next():
            return event
        raise StopAsyncIteration

    async def next(self, timeout_s: float | None = None) -> Event | None:
        """Return the next change. A timeout loses no change: a later call gets it.

        Args:
            timeout_s: How long to wait, in seconds. The default is to wait indefinitely.

        Returns:
            An `Event`, or None after the timeout or once the watch is closed.

        Raises:
            Compacted: The changes are no longer available, as in `Client.watch`.
            Unavailable: No node served the watch within the client's timeout.
        """
        until_s = deadline_in(as_seconds("next", "timeout_s", timeout_s))
        is_late = False
        while not self._is_closed:
            fetched = self._fetched  # first, because a fetch stores its result before it clears this
            if self._events:
                return self._events.popleft()
            self._raise_kept_error()
            if is_late:
                break
            if why := self._food._why_unusable():  # in a forked child, no fetch would ever end
                raise FoodError(why)
            if not fetched and timeout_s is None:
                try:
                    await self._fetch()
                except Unavailable:
                    if not self._is_closed:  # otherwise `close` has stopped the request
                        raise
                continue
            # The request outlives this call. Otherwise a timeout below the round-trip time would never get an event.
            await (fetched or self._start_fetch()).wait(max(0.0, min(until_s - now_s(), RECHECK_S)))
            is_late = now_s() >= until_s
        return None

    async def close(self) -> None:
        """End the watch. Any thread or task may call this: a reader that is waiting returns within about a second."""
        self._is_closed = True

    aclose = close  # only for asyncio

    def _raise_kept_error(self) -> None:
        if error := self._error:
            self._error = None
            raise copy(error)  # its traceback must not refer to it, or only the garbage collector could free both

    async def _begin(self) -> None:
        if self._watched.after is not None:
            return
        self._watched.checked_range()
        if self._has_missed_begin:  # beginning now would silently skip the changes since
            raise Compacted("the watch could not begin, so it would miss changes: start a new one", 0)
        try:
            begun = await self._food._start_watch(self._should_give_up)
        except FoodError:
            self._has_missed_begin = True
            raise
        self._watched = self._watched._replace(after=begun.revision, cluster=begun.cluster)

    def _should_give_up(self) -> bool:
        return self._is_closed

    async def _begin_quietly(self) -> None:
        try:
            await self._begin()
        except FoodError as error:
            self._error = copy(error)

    async def _fetch(self) -> None:
        """Wait up to about a second for changes, and append them to `_events`."""
        await self._begin()
        first, stop = self._watched.checked_range()
        if not self._watched.cluster:  # fix it now, or reading again after Compacted could continue in another cluster
            self._watched = self._watched._replace(cluster=await self._food._cluster_name(self._should_give_up))
        after, cluster = self._watched.after, self._watched.cluster
        assert after is not None
        changes = await self._food._changes(first, stop, after, cluster, give_up=self._should_give_up)
        self._events.extend(changes.events)  # first: an interruption may then repeat events, but cannot lose any
        self._watched = self._watched._replace(after=changes.revision)

    def _start_fetch(self) -> Flag:
        async def fetch_in_background() -> None:
            try:
                await self._fetch()
            except FoodError as error:
                self._error = copy(error)
            finally:
                self._fetched = None
                fetched.set()

        fetched = Flag()
        try:
            self._fetched = fetched
            start(fetch_in_background)
        except BaseException:  # a later read would wait for a fetch that never began
            self._fetched = None
            raise
        return fetched


class Mirror(Generic[T]):
    """A local copy of the keys with a prefix, which is updated in the background. Create one with `Client.mirror`.

    Each *state* of the mirror is a read-only mapping that never changes, and that shows all keys at one revision. It
    maps the rest of each key after the prefix, as a `str`, to its decoded value. The mirror may skip states, and may
    not yet show a write that has just returned: use `wait` for that. It outlasts outages, compactions and restores.
    Any number of threads or tasks can share it.

    As a context manager, it calls `read` on entry, which can raise that method's errors, and `close` on exit.

    Attributes:
        last: The latest state, however old it is. Use it to carry on during an outage, or while a value cannot be
            decoded. It is empty until the first state has been read.
        revision: The revision of that state.
    """

    def __init__(self, food: Keys, prefix: Text, decode: Callable[[bytes], T]):
        self._food = food
        self._prefix = as_key("mirror", prefix, "prefix", 0)
        self._decode = as_callable("mirror", "decode", decode)
        self.last: Mapping[str, T] = MappingProxyType({})
        self.revision = 0
        self._values: dict[str, T] = {}
        self._undecodable: dict[str, Exception] = {}  # while it has an entry, `_values` is incomplete and not shown
        self._error: Exception | None = None  # why the last update has failed
        # The store's revision at some time. A reply to a watch does not say whether more changes follow.
        self._goal = 0
        self._goal_asked_at = -math.inf
        self._confirmed_at = -math.inf  # `last` has all changes that were made before this time
        self._updated = Flag()  # set and replaced after each update or failure
        self._follower: dict[str, object] = {}  # a token of the one task that updates; `setdefault` is atomic
        self._is_closed = False

    async def __aenter__(self) -> Self:
        try:
            await self.read()
            return self
        except BaseException:  # no `__aexit__` will follow
            self._is_closed = True
            raise

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def is_current(self) -> bool:
        """Whether `last` is known to be at most 3 s behind the store, and all values could be decoded."""
        is_open = not self._is_closed and not self._food._why_unusable()
        return is_open and self._error is None and now_s() - self._confirmed_at < CONFIRMED_S

    async def read(self) -> Mapping[str, T]:
        """Return the current state. This sends no request, and waits only while `is_current` is false.

        Raises:
            Unavailable: The mirror did not become current within the client's timeout.
            ValueError: `decode` has failed for a key. The mirror recovers once that key is corrected or deleted.
        """
        started_s = now_s()
        while not await self.wait(lambda _: True, started_s + self._food.timeout_s - now_s()):
            if self._is_closed:
                raise FoodError("the mirror is closed")
            if now_s() >= started_s + self._food.timeout_s:  # the default grows once a node has reported failover_s
                why = self._error or f"it has not caught up with the store within {self._food.timeout_s:.1f} s"
                raise Unavailable(f"the mirror of {display_text(self._prefix)!r} is not current: {why}")
        return self.last

    async def wait(self, is_ready: Callable[[Mapping[str, T]], object], timeout_s: float | None = None) -> bool:
        """Wait until the mirror is current and its state satisfies a condition, also through an outage.

        Args:
            is_ready: A function that gets a state, and returns whether the wait is over.
            timeout_s: How long to wait, in seconds. The default is to wait indefinitely.

        Returns:
            True if `is_ready` has returned true, and False after the timeout or once the mirror is closed.

        Raises:
            ValueError: `decode` has failed for a key, as in `read`.
        """
        as_callable("wait", "is_ready", is_ready)
        until_s = deadline_in(as_seconds("wait", "timeout_s", timeout_s))
        while not self._is_closed:
            updated = self._updated  # first, so that no update is missed
            if self.is_current and as_plain_result("wait", "is_ready", is_ready(self.last)):
                return True
            if why := self._food._why_unusable():
                raise FoodError(why)
            if (error := self._error) and not is_outage(error):
                raise copy(error) from error.__cause__
            if not self._follower:
                start(self._follow)
            left_s = until_s - now_s()
            await updated.wait(max(0.0, min(left_s, RECHECK_S)))  # even for 0 s, so that a poller lets others run
            if left_s <= 0:
                break
        return False

    async def states(self) -> AsyncIterator[Mapping[str, T]]:
        """Yield the current state, and then the newest one after each change, until the mirror is closed.

        This waits through an outage, and raises the same errors as `wait`.
        """
        shown: Mapping[str, T] | None = None
        while await self.wait(lambda state: state is not shown):  # noqa: B023  # it is called only during the wait
            shown = self.last
            yield shown

    async def close(self) -> None:
        """Stop updating the mirror, and end all waits for it. Any thread or task may call this."""
        self._is_closed = True
        self._updated.set()

    async def _follow(self) -> None:
        """Update the mirror until it or its client is closed."""
        token = object()
        if self._follower.setdefault("token", token) is not token:
            return
        position: tuple[int, str] | None = None
        while not self._is_closed and not self._food._why_unusable():
            try:
                position = await self._update(position)
            except Compacted:
                position = None
                self._confirmed_at = -math.inf
            except FoodError as error:
                self._error = copy(error)
                self._wake_waiters()
                await Flag().wait(MIRROR_RETRY_S)

    async def _update(self, position: tuple[int, str] | None) -> tuple[int, str]:
        """Apply the changes after `position` (a revision and its cluster), or load all keys. Return the new one."""
        asked_at = now_s()
        changed: dict[bytes, bytes | None]
        if position is None:
            self._goal, self._goal_asked_at = 0, asked_at
            snapshot = await self._food.snapshot(self._prefix)
            revision, cluster = snapshot.revision, snapshot.cluster
            changed = {item.key: item.value for item in snapshot.items}
            self._values, self._undecodable = {}, {}
        else:
            if position[0] >= self._goal and asked_at >= self._goal_asked_at + GOAL_S:
                self._goal, self._goal_asked_at = await self._food.revision(), asked_at
            cluster, revision, events = await self._food.changes(self._prefix, after=position[0], cluster=position[1])
            changed = {event.key: event.value for event in events}
        for key, value in changed.items():
            self._apply(key, value)
        if not self._undecodable:
            if changed or position is None:
                self.last = MappingProxyType(self._values.copy())
            self.revision = revision  # second, so that `last` is never older than a revision that was read before it
            if revision >= self._goal:
                self._confirmed_at = self._goal_asked_at
        self._error = next(iter(self._undecodable.values()), None)
        self._wake_waiters()
        return revision, cluster

    def _apply(self, key: bytes, value: bytes | None) -> None:
        name = key[len(self._prefix) :].decode(errors="surrogateescape")
        self._undecodable.pop(name, None)
        if value is None:
            self._values.pop(name, None)
            return
        try:
            decoded = self._decode(value)
        except Exception as cause:  # the application's own function; reads raise this until the key is corrected
            text = f"mirror: decode has raised {type(cause).__name__} for the key {display_text(key)!r}"
            self._undecodable[name] = ValueError(f"{text}: correct or delete that key")
            self._undecodable[name].__cause__ = cause
            return
        self._values[name] = as_plain_result("mirror", "decode", decoded)

    def _wake_waiters(self) -> None:
        updated, self._updated = self._updated, Flag()
        updated.set()
