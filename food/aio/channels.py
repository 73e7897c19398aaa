"""The asyncio client's transport, which multiplexes all requests over one set of connections.

food/client/retry.py decides what is sent where, and when. food/client/channels.py is the blocking equivalent.

An exception such as KeyboardInterrupt can strike between any two steps, and leave a message half sent or a write sent
but not recorded. So after an exception in one of its event loop callbacks, the transport starts afresh (`_reset`).
"""

from __future__ import annotations

import asyncio
import math
import os
import select
import time
import warnings
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

import zmq

from food.client.channels import CLOSE_WAIT_S, StatusQuery
from food.client.connection import Connection
from food.client.errors import FoodError, OutcomeUnknown, Unavailable
from food.client.retry import REQUESTER_SHIFT, Outcome, Request, Requester
from food.client.sockets import CLOSED, EVENTS, FORKED, POLL_MS, POLLIN, SHARED_QUEUE_MAX, Settings, Sockets
from food.client.status import Status

SIGNALS_MAX = 16  # epoll events per call; the event loop reports the rest in its next iteration
POLL_S = POLL_MS / 1000

Done = Callable[[Outcome], None]
T = TypeVar("T")


class WatchedSockets(Sockets):
    """Connections to the cluster's nodes that an asyncio event loop can monitor through one descriptor.

    ZeroMQ gives each socket a descriptor that becomes readable when the socket's state changes. `epoll` holds all of
    them, and is the only descriptor that the event loop watches.
    """

    def __init__(self, settings: Settings):
        super().__init__(settings, SHARED_QUEUE_MAX)
        self.epoll = select.epoll()
        self._by_descriptor: dict[int, zmq.Socket[bytes]] = {}
        self._used: set[zmq.Socket[bytes]] = set()  # any call on a socket may consume its edge-triggered signal

    def readable(self) -> list[tuple[Any, int]]:
        """Return the sockets that may have messages, in the format of `poller.poll`.

        If sockets were used since the last call, only those are checked, and the event loop reports the others later.
        Otherwise epoll is queried. This is cheaper than `poller.poll`, which makes system calls for every socket,
        including idle ones.
        """
        if self._used:  # the event loop reports the others
            used, self._used = self._used, set()
            return [(socket, POLLIN) for socket in used if int(socket.get(EVENTS)) & POLLIN]
        return [(self._by_descriptor[descriptor], POLLIN) for descriptor, _ in self.epoll.poll(0, SIGNALS_MAX)]

    def disconnect(self) -> None:
        """Close all connections, including half-opened ones. They are opened again on demand."""
        for descriptor in self._by_descriptor:
            with suppress(OSError):  # it is not registered yet, or no longer
                self.epoll.unregister(descriptor)
        self._context.close_sockets()
        self.poller = zmq.Poller()
        self._connections, self._by_socket, self._by_descriptor, self._used = {}, {}, {}, set()

    def close(self) -> None:
        self.epoll.close()  # first: this tells the event loop's callbacks to leave the sockets alone
        super().close()

    def _send(self, endpoint: str, frame: bytes, credential: bytes | None = None) -> bool:
        sent = super()._send(endpoint, frame, credential)
        if connection := self._connections.get(endpoint):
            self._used.add(connection.socket)
        return sent

    def _check(self, connection: Connection, now: float) -> None:
        self._used.add(connection.socket)
        super()._check(connection, now)

    def _open(self, endpoint: str) -> Connection | None:
        connection = super()._open(endpoint)
        for socket in connection.sockets if connection else ():
            self._by_descriptor[int(socket.FD)] = socket
            self.epoll.register(int(socket.FD), select.EPOLLIN)
            self._used.add(socket)
        return connection

    def _close(self, connection: Connection) -> None:
        for socket in connection.sockets:
            self.epoll.unregister(int(socket.FD))
            del self._by_descriptor[int(socket.FD)]
            self._used.discard(socket)
        super()._close(connection)


class _Release:
    """A finalizer that frees the threads and descriptors of a client's sockets, without keeping the client alive."""

    def __init__(self, sockets: WatchedSockets):
        self.loop: asyncio.AbstractEventLoop | None = None  # set before the loop watches the sockets
        self._sockets = sockets
        self._pid = os.getpid()

    def now(self) -> None:
        if self.loop and not self.loop.is_closed() and not self._sockets.epoll.closed:
            self.loop.remove_reader(self._sockets.epoll)
        self._sockets.close()

    def soon(self) -> None:
        """Close the sockets from the garbage collector, deferring to the event loop if that is running.

        The collector can run in any thread, and in the middle of the loop's own code.
        """
        if self._sockets.closed or self._pid != os.getpid():  # a child shares its parent's epoll
            return
        if self.loop and self.loop.is_running():
            with suppress(RuntimeError):  # the loop has just been closed
                self.loop.call_soon_threadsafe(self.now)
                return
        self.now()


def resolve_future(future: asyncio.Future[T], result: T) -> None:
    try:
        future.set_result(result)
    except asyncio.InvalidStateError:  # a check beforehand would not do: Ctrl-C cancels tasks from a signal handler
        return


def _ignore_outcome(_: Outcome) -> None:
    pass


def _closed_error(_: Request | None) -> FoodError:
    return OutcomeUnknown("the Client was closed while the request was in flight")


def _interrupted_error(request: Request | None) -> FoodError:
    text = "an exception interrupted the event loop while the request was in flight"
    if request and request.kind not in "wm":
        return Unavailable(f"{text}: try again")
    return OutcomeUnknown(f"{text}, so its outcome is unknown")


def _call_if_alive(reference: weakref.WeakMethod[Callable[[], None]]) -> None:
    if method := reference():
        method()


class Channels:
    """The asyncio client's transport, which runs the concurrent requests of one event loop over shared connections.

    Each request in flight has its own `Requester` (retry state machine) and its own session for deduplicating writes.
    """

    def __init__(self, settings: Settings):
        self._sockets = WatchedSockets(settings)
        self.defaults = self._sockets.finder.defaults
        self._abandoned: list[int] = []  # sessions to close before the next write of any requester
        self._waits_for_restore = settings.waits_for_restore
        self._requesters: list[Requester] = []
        self._idle = [self._new_requester()]
        self._in_flight: dict[Requester, Done] = {}
        self._awaited: dict[asyncio.Future[Outcome], Request] = {}  # by `run`, until its task has resumed
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_watched = False  # the loop reports the sockets' events
        self._due: dict[Requester, None] = {}  # requesters with something to send in the next `_exchange`
        self._tick_timer: asyncio.TimerHandle | None = None  # calls `_tick` at `_tick_at`
        self._tick_at = math.inf
        self._pid = os.getpid()
        self._closed = False
        self._release = _Release(self._sockets)
        # Not in __del__: if a client is collected as part of a cycle, ZeroMQ's context has already lost track of its
        # sockets and waits for them forever. Not at exit either, when a thread may still be using them.
        weakref.finalize(self, self._release.soon).atexit = False

    def __del__(self, warn: Callable[..., None] = warnings.warn) -> None:  # `warnings` may be gone at exit
        if not getattr(self, "_closed", True):
            warn("unclosed food.aio.Client: use `async with`, or `await client.close()`", ResourceWarning, source=self)

    def why_unusable(self) -> str:
        """Return why this process can send no more requests, or "" if it can."""
        return FORKED if self._pid != os.getpid() else CLOSED if self._closed else ""

    async def run(self, request: Request, timeout_s: float | None) -> Any:
        """Run a request and return the reply's value. Raise FoodError if it fails."""
        future: asyncio.Future[Outcome] = self._bind_loop().create_future()
        done, requester = partial(resolve_future, future), None
        try:
            self._awaited[future] = request
            requester = self.start(request, timeout_s, done)
            value, error = await future
        except BaseException:  # the task was cancelled or closed, so the request must not be sent again
            if requester:
                self.cancel(requester, done)
            raise
        finally:
            self._awaited.pop(future, None)
        if error:
            try:
                raise error
            finally:
                del error, future, done  # break the reference cycle through the error's traceback
        return value

    def start(self, request: Request, timeout_s: float | None, done: Done) -> Requester:
        """Start a request without a task, and return the `Requester` that runs it, which `cancel` takes.

        `done` is called later with the outcome, and must not raise. Raise FoodError if the request is invalid or the
        client is closed.
        """
        if self._closed or not self._is_watched:  # getting the running loop costs a system call
            self._bind_loop()
        requester = self._idle.pop() if self._idle else self._new_requester()
        try:
            self._in_flight[requester] = done
            if refused := requester.submit(request, time.monotonic(), timeout_s):
                assert refused.error
                raise refused.error
            self._send_soon(requester)
            return requester
        except BaseException:
            refused = None  # as in `run`
            self._in_flight[requester] = done
            self.cancel(requester, done)
            raise

    def cancel(self, requester: Requester, done: Done) -> None:
        """Abort a running request without calling its `done` callback. Do nothing if it has already ended.

        `done` identifies the request, because the requester may be running another one by now. A write is withdrawn,
        but may already have begun.
        """
        if self._in_flight.get(requester) is done:
            requester.interrupt()
            del self._in_flight[requester]
            self._withdraw_or_release(requester)

    async def status(self, timeout_s: float, everybody: bool = False) -> Status:
        self._bind_loop()
        query = StatusQuery(self._sockets, timeout_s, everybody)
        while self._guarded(query.should_continue):
            await asyncio.sleep(POLL_S)
            self._bind_loop()  # raises FoodError if the client was closed meanwhile
            self._on_readable()
        return query.status()

    async def close(self, wait_s: float = CLOSE_WAIT_S) -> None:
        """Close the client's sessions on the servers if the primary replies soon, then close all sockets.

        Pending requests, including reads, fail with OutcomeUnknown. A call from another thread leaves the work to the
        client's own event loop, and does not wait for it.
        """
        if self._pid != os.getpid():  # the parent uses the same connections, and the same epoll in its event loop
            self._closed = True
            self._sockets.epoll.close()
            return
        if self._closed:
            return
        try:
            self._closed = True
            if self._loop is asyncio.get_running_loop():
                await self._close_sessions(wait_s)
            self._shut_down_in_own_loop()
        except BaseException:
            self._closed = True  # or later requests would wait on closed sockets
            self._shut_down_in_own_loop()
            raise

    # --- Internals ---

    def _bind_loop(self) -> asyncio.AbstractEventLoop:
        """Attach to the running event loop on first use, and return that loop.

        Raise FoodError if the client is closed, or belongs to another loop or process.
        """
        if self._loop is None:  # before the next check, so that a `close` in another thread either sees it or is seen
            self._release.loop = self._loop = asyncio.get_running_loop()
        if why := self.why_unusable():
            raise FoodError(why)
        if self._loop is not asyncio.get_running_loop():
            raise FoodError("this Client belongs to another event loop: create a new one for each asyncio.run")
        if not self._is_watched:
            # Use a weak reference, or the loop would keep a client alive that the application has dropped.
            self._loop.add_reader(self._sockets.epoll, _call_if_alive, weakref.WeakMethod(self._on_readable))
            self._is_watched = True
        return self._loop

    async def _close_sessions(self, wait_s: float) -> None:
        assert self._loop
        self._fail_all(_closed_error)
        closer = self._new_requester()
        if closer.finish(time.monotonic(), wait_s):
            closed: asyncio.Future[Outcome] = self._loop.create_future()
            self._awaited[closed] = Request("w", "close", ())
            self._in_flight[closer] = partial(resolve_future, closed)
            self._send_soon(closer)
            await closed

    def _shut_down_in_own_loop(self) -> None:
        """Call `_shut_down` now, or from the client's event loop if that is running in another thread."""
        if self._loop and self._loop.is_running() and self._loop is not asyncio._get_running_loop():
            with suppress(RuntimeError):  # the loop has just been closed
                self._loop.call_soon_threadsafe(self._shut_down)
                return
        self._shut_down()

    def _shut_down(self) -> None:
        self._fail_all(_closed_error)
        self._release.now()

    def _guarded(self, step: Callable[[], T]) -> T | None:
        """Run a step that uses the sockets, unless they are closed. If it raises, reset the transport."""
        try:
            return None if self._sockets.epoll.closed else step()
        except BaseException:
            self._reset()
            raise

    def _reset(self) -> None:
        """Fail all requests and drop all connections, so that later requests depend on no half-updated state."""
        if not self._sockets.epoll.closed:
            self._sockets.disconnect()
        self._fail_all(_interrupted_error)

    def _fail_all(self, error_for: Callable[[Request | None], FoodError]) -> None:
        """End each pending request with `error_for(request)`, abandon all sessions, and stop the timer."""
        pending = [(done, requester.request) for requester, done in self._in_flight.items()]
        pending += [(partial(resolve_future, future), request) for future, request in self._awaited.items()]
        for requester in self._requesters:
            requester.interrupt()
            requester.session.abandon()
        self._in_flight, self._idle, self._due = {}, self._requesters[:], {}
        if self._tick_timer:  # it refers to this object, and may outlive the event loop
            self._tick_timer.cancel()
        self._tick_timer, self._tick_at = None, math.inf
        for done, request in pending:
            done(Outcome(None, error_for(request)))

    def _new_requester(self) -> Requester:
        number = len(self._requesters)
        self._requesters.append(Requester(self._sockets.finder, self._abandoned, number, self._waits_for_restore))
        return self._requesters[-1]

    def _end(self, requester: Requester, outcome: Outcome) -> None:
        self._idle.append(requester)
        self._in_flight.pop(requester)(outcome)

    def _withdraw_or_release(self, requester: Requester) -> None:
        """Withdraw, in the background, a write that `requester` has just given up. Without one, make it idle."""
        # The garbage collector can cancel a request in any thread, and after the loop has been closed.
        may_send = self._loop is asyncio._get_running_loop() and not self.why_unusable()
        if may_send and requester.withdraw(time.monotonic()):
            self._in_flight[requester] = _ignore_outcome
            self._send_soon(requester)
        else:
            self._idle.append(requester)

    def _tick(self) -> None:
        """Time out overdue requests, send due retries and status probes, read replies, and schedule the next run.

        This timer stops when no request is in flight, and pauses while there are only watches that wait for changes.
        """
        self._tick_timer, self._tick_at = None, math.inf
        if not self._in_flight:
            return
        now = time.monotonic()
        active = [requester for requester in self._in_flight if not requester.is_awaiting_reply(now)]
        for requester in active:
            if outcome := requester.expire(now):
                done = self._in_flight.pop(requester)
                self._withdraw_or_release(requester)
                done(outcome)
        self._sockets.send_all_due(active, now)
        self._sockets.send_probes(now)  # second, because a late request has just asked for them
        self._receive_from(self._sockets.poller.poll(0), now)
        if self._in_flight:
            self._tick_by(max(now + POLL_S, min(requester.idle_until for requester in self._in_flight)), now)

    def _tick_by(self, at: float, now: float) -> None:
        """Make sure that the timer for retries and timeouts fires no later than the monotonic time `at`."""
        assert self._loop
        if at < self._tick_at:
            if self._tick_timer:
                self._tick_timer.cancel()
            self._tick_timer, self._tick_at = self._loop.call_later(at - now, self._guarded, self._tick), at

    def _send_soon(self, requester: Requester) -> None:
        """Schedule the sending of a requester's request or retry for the next event loop iteration.

        Sending an iteration's requests together wakes ZeroMQ's I/O thread less often.
        """
        assert self._loop
        if not self._due:
            self._loop.call_soon(self._guarded, self._exchange)
        self._due[requester] = None

    def _exchange(self) -> None:
        """Send the requests that were scheduled for this event loop iteration, then process any replies.

        Sending may consume ZeroMQ's edge-triggered signal for a reply that has already arrived.
        """
        due, self._due, now = self._due, {}, time.monotonic()
        self._sockets.send_all_due(due, now)
        if self._sockets.finder.needs_primary:
            self._sockets.send_probes(now)
        self._receive()

    def _on_readable(self) -> None:
        self._guarded(self._receive)

    def _receive(self) -> None:
        now = time.monotonic()
        if ready := self._sockets.readable():
            self._receive_from(ready, now)
        if self._in_flight:
            self._tick_by(now + POLL_S, now)

    def _receive_from(self, ready: list[tuple[Any, int]], now: float) -> None:
        finder = self._sockets.finder
        version = finder.version
        for endpoint, reply in self._sockets.replies(ready):
            self._take(endpoint, reply, now)
        if finder.version != version and self._in_flight:  # the waiting requests go to the new primary at once
            self._tick_by(now, now)

    def _take(self, endpoint: str, reply: Sequence[Any], now: float) -> None:
        """Pass a node's reply to the requester that sent the request, then finish or continue that request."""
        number = reply[0] >> REQUESTER_SHIFT
        # A reply that belongs to no requester is a node's status, which any requester can handle.
        requester = self._requesters[number if number < len(self._requesters) else 0]
        outcome = requester.on_reply(endpoint, reply, now)
        if outcome:
            self._end(requester, outcome)
        elif requester.busy:
            self._send_soon(requester)
