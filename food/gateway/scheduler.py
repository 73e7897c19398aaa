"""Decides when each call may begin, so that a burst delays or refuses calls, but never stalls the gateway.

Rule G5. One iteration of the gateway's loop starts work for about 50 ms. Each call has a weight, and the total weight
of each method's running calls is bounded. Further calls wait without being decoded, and take turns by method, size and
connection. Otherwise, a burst would delay the gateway's heartbeat until the guardian kills it. A call that is refused
or canceled while it waits never begins.

Two things are bounded across all connections. One iteration of the event loop works for about SLICE_S, so the
guardian's heartbeat, watches and timeouts stay on time. And the running calls of each lane have a limited weight, which
bounds their memory and their backlog at the daemon. A lane holds the small or the large requests of one method.

Work that must wait is served round robin, first by lane and then by connection. So a burst delays only calls of its own
kind much.

Lease renewals have a scheduler, and so a time slice, of their own. A lease would otherwise expire while its renewal
waits behind other work, such as the watches that catch up after a failover.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterator
from contextvars import Context, ContextVar
from functools import cached_property
from itertools import islice
from time import monotonic
from typing import TypeVar

from food.aio.channels import resolve_future
from food.gateway.memory.request_buffers import RequestBuffers
from food.gateway.proto.deadlines import LATE_AT, cancellation_code
from food.gateway.proto.errors import RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS, EtcdError, refuse_if
from food.gateway.proto.messages import Message
from food.gateway.proto.methods import BIDIRECTIONAL, KEEP_ALIVE, WAITING

SLICE_S = 0.05
WAKE_MAX = 32  # waiters of one lane that may try to go on in one iteration
SMALL_REQUEST_BYTES_MAX = 512
TAKEN_REQUEST_BYTES_MAX = 64  # for `take_arrived_requests`, which decodes without waiting for time
WEIGHT_MAX = 2_048  # of one lane's running calls; an operation on one key weighs 1
LISTING_WEIGHT = 32  # of an operation that may read or change many keys, leases or users
FAST_CALLS_MAX = 2_048  # running on the fast path, which has no lanes
# Calls count toward their lane's weight for about this long. Otherwise those that wait out a failover would keep out
# all others, even those that need no primary.
COHORT_S = 1.0
COHORT_POLL_S = 0.1
WAIT_S_MAX = 7.0  # then a call is refused, unless it is of a kind that waits out a failover
WAITER_BYTES = 4_096  # the memory of a waiting call, besides its request

KEY_METHODS = "KV/Range", "KV/Put", "KV/DeleteRange", "KV/Txn"
LIGHT_METHODS = KEEP_ALIVE, "Auth/Authenticate"  # logins have their own limit

Decoded = TypeVar("Decoded", Message, list[Message])


def weight_of(name: str, request: Message) -> int:
    """Estimate the work of one request to the method `name`, in operations on one key."""
    if name in KEY_METHODS:
        return _operation_weight(request)
    return 1 if name in LIGHT_METHODS else LISTING_WEIGHT


def _operation_weight(request: Message) -> int:
    if "success" not in request:
        return LISTING_WEIGHT if request.get("range_end") else 1
    weight = 1 + sum(map(_operation_weight, request["compare"]))
    for op in (*request["success"], *request["failure"]):
        weight += sum([_operation_weight(inner) for inner in op.values() if inner])
    return weight


class Cohort:
    """The calls that a lane has admitted since it last stopped counting the older ones."""

    __slots__ = ("expires_at", "weight")

    def __init__(self) -> None:
        self.weight = 0  # of those that still run
        self.expires_at = monotonic() + COHORT_S


class Waiter:
    __slots__ = ("is_refused", "woken")

    def __init__(self) -> None:
        self.woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.is_refused = False

    def wake(self) -> None:
        resolve_future(self.woken, None)

    def refuse(self) -> None:
        self.is_refused = True
        self.wake()


class Lane:
    def __init__(self) -> None:
        self.cohort = Cohort()
        self.queues: dict[Hashable, dict[Waiter, None]] = {}  # by source; the one that was served last is last

    def has_capacity(self) -> bool:
        """Return whether another call may begin. This also replaces a full cohort that has expired."""
        if self.cohort.weight >= WEIGHT_MAX and monotonic() >= self.cohort.expires_at:
            self.cohort = Cohort()
        return self.cohort.weight < WEIGHT_MAX

    def next_waiters(self) -> Iterator[Waiter]:
        share = max(1, WAKE_MAX // len(self.queues))
        for queue in islice(self.queues.values(), WAKE_MAX):
            yield from islice(queue, share)


class Scheduler:
    def __init__(self, request_buffers: RequestBuffers):
        self.request_buffers = request_buffers
        self.fast_calls = 0
        self._lanes: dict[tuple[str, bool], Lane] = {}
        self._continuations = Lane()  # work that needs only time; it has no weight
        self._small_responses, self._large_responses = Lane(), Lane()  # of streams; they have no weight either
        self._waiting: dict[Lane, None] = {}  # the lanes with waiters; the one that was served last is last
        self._slice_ends_at = 0.0
        self._is_round_due = False  # `_next_round` runs in the loop's next iteration
        self._poll: asyncio.TimerHandle | None = None

    @cached_property
    def for_renewals(self) -> Scheduler:
        return Scheduler(self.request_buffers)

    @property
    def heaviest_lane_weight(self) -> int:
        return max((lane.cohort.weight for lane in self._lanes.values()), default=0)

    def has_time(self) -> bool:
        """Return whether this iteration of the event loop may take on more work."""
        now = monotonic()
        if now < self._slice_ends_at:
            return True
        if self._is_round_due:  # the slice began in this iteration
            return False
        self._begin_slice()
        self._request_round()
        return True

    def admits_fast_call(self) -> bool:
        return self.fast_calls < FAST_CALLS_MAX and self.has_time()

    def lane(self, name: str, request_bytes: int) -> Lane:
        key = name, request_bytes <= SMALL_REQUEST_BYTES_MAX
        if key not in self._lanes:
            self._lanes[key] = Lane()
        return self._lanes[key]

    async def wait_for_time(self, source: Hashable) -> None:
        """Wait for a later iteration of the event loop that has time. Work from different sources takes turns."""
        await self.wait(self._continuations, source, Waiter())

    async def wait_to_respond(self, source: Hashable, *, is_large: bool) -> None:
        """Wait for an iteration that has time for a stream's next response, or for the next piece of a large one."""
        await self.wait(self._large_responses if is_large else self._small_responses, source, Waiter())

    async def wait(self, lane: Lane, source: Hashable, waiter: Waiter) -> None:
        """Queue up until both the event loop and the lane can take more. Raises EtcdError if the waiter is refused."""
        queue = lane.queues.setdefault(source, {})
        queue[waiter] = self._waiting[lane] = None
        self._request_round()
        try:
            while True:
                await waiter.woken
                refuse_if(waiter.is_refused, TOO_MANY_REQUESTS)
                if lane.has_capacity() and self.has_time():  # those that were woken before it may have used up either
                    break
                waiter.woken = asyncio.get_running_loop().create_future()
            lane.queues[source] = lane.queues.pop(source)
            self._waiting[lane] = self._waiting.pop(lane)
        finally:
            del queue[waiter]
            if not queue:
                del lane.queues[source]
            if not lane.queues:
                del self._waiting[lane]

    def on_capacity(self) -> None:
        if self._waiting:
            self._request_round()

    def _begin_slice(self) -> None:
        self._slice_ends_at = monotonic() + SLICE_S

    def _request_round(self) -> None:
        if not self._is_round_due:
            self._is_round_due = True
            asyncio.get_running_loop().call_soon(self._next_round, context=Context())

    def _next_round(self) -> None:
        """Wake the next waiters of each lane that has capacity, and give them a fresh slice."""
        self._is_round_due = False
        loop = asyncio.get_running_loop()
        if lanes := [lane for lane in self._waiting if lane.has_capacity()]:
            loop.call_soon(self._begin_slice)  # just before they run, so that newly arrived work cannot use it up
            for lane in lanes:
                for waiter in lane.next_waiters():
                    waiter.wake()
            self._request_round()
        elif self._waiting and not self._poll:
            self._poll = loop.call_later(COHORT_POLL_S, self._on_poll)

    def _on_poll(self) -> None:
        self._poll = None
        self.on_capacity()


class Slot:
    """One call's place among the running calls. Create it in the call's task, and `release` it when the call ends."""

    __slots__ = ("_cohort", "_count", "_name", "_weight", "arrival", "scheduler", "source", "take_arrived")

    def __init__(self, scheduler: Scheduler, name: str, source: Hashable, count: Callable[[int, float], None] | None):
        """Prepare for a call of the method `name` on the connection that `source` identifies.

        `count` records the status code and duration of a call that ends while it waits.
        """
        self.scheduler = scheduler.for_renewals if name == KEEP_ALIVE else scheduler
        self._name, self.source, self._count = name, source, count
        self._cohort: Cohort | None = None
        self._weight = 0
        self.arrival: object = None  # see `current_arrival`
        self.take_arrived: Callable[[int], list[Message]] | None = None  # see `take_arrived_requests`
        _SLOT.set(self)

    async def admit(self, request_bytes: int, decode: Callable[[], Decoded]) -> Decoded:
        """Wait until the call's next request may be handled, and return the result of `decode`. Raises EtcdError.

        Decoding comes last, because it takes much of a call's time and memory.
        """
        self.release()
        lane = self.scheduler.lane(self._name, request_bytes)
        if lane.queues or not lane.has_capacity() or not self.scheduler.has_time():
            await self._wait(lane, request_bytes)
        decoded = decode()
        if isinstance(decoded, list):
            self._weight = sum(weight_of(self._name, request) for request in decoded)
        else:
            self._weight = weight_of(self._name, decoded)
        self._cohort = lane.cohort
        self._cohort.weight += self._weight
        return decoded

    async def _wait(self, lane: Lane, request_bytes: int) -> None:
        waiter, began_at, buffers = Waiter(), monotonic(), self.scheduler.request_buffers
        is_patient = self._name in WAITING or self._name in BIDIRECTIONAL
        timer = None if is_patient else asyncio.get_running_loop().call_later(WAIT_S_MAX, waiter.refuse)
        try:
            buffers.track(waiter, WAITER_BYTES + request_bytes, waiter.refuse)
            await self.scheduler.wait(lane, self.source, waiter)
        except (asyncio.CancelledError, EtcdError) as error:
            if self._count:
                code = RESOURCE_EXHAUSTED if isinstance(error, EtcdError) else cancellation_code(LATE_AT.get())
                self._count(code, monotonic() - began_at)
            raise
        finally:
            buffers.track(waiter, 0, waiter.refuse)
            if timer:
                timer.cancel()

    def __enter__(self) -> Slot:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
        self.take_arrived = None  # it leads back to the call's task

    def release(self) -> None:
        if self._cohort:
            self._cohort.weight -= self._weight
            self._cohort = None
            self.scheduler.on_capacity()


_SLOT: ContextVar[Slot | None] = ContextVar("slot", default=None)


def release_slot() -> None:
    """Stop counting the current call as running, because it now only waits for its own or another client."""
    if slot := _SLOT.get():
        slot.release()


def current_source() -> Hashable:
    """Return what identifies the current call's connection."""
    slot = _SLOT.get()
    return slot.source if slot else 0


def current_arrival() -> object:
    """Return an object that a stream's current request shares with those that arrived with it, or None if unknown.

    All of them had arrived before the first one was handled. So they can share a query that the first one has sent.
    """
    slot = _SLOT.get()
    return slot.arrival if slot else None


def take_arrived_requests(count_max: int) -> list[Message]:
    """Take up to `count_max` of the requests that have arrived behind a stream's current one, without waiting.

    This stops at a request that is large or invalid, which the stream's iterator then handles.
    """
    slot = _SLOT.get()
    return slot.take_arrived(count_max) if slot and slot.take_arrived else []


async def yield_if_busy(source: Hashable) -> None:
    """Let the current call go on in a later iteration of the event loop if this one has no time left."""
    slot = _SLOT.get()
    if slot and not slot.scheduler.has_time():
        await slot.scheduler.wait_for_time(source)
