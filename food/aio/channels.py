"""Carries requests to the cluster and awaits the answers. All requests share the same connections."""

from __future__ import annotations

import asyncio
import math
import os
import select
import time
import warnings
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import zmq

from food.client.channels import CLOSE_WAIT_S, EVENTS, POLLIN, ROUND_MS, Settings, Sockets, StatusQuery
from food.client.connection import Connection
from food.client.errors import FoodError, OutcomeUnknown
from food.client.retry import REQUESTER_SHIFT, Outcome, Reply, Request, Requester, read_reply
from food.client.status import Status

SIGNALS_MAX = 16  # at a time. The event loop reports the others next
ROUND_S = ROUND_MS / 1000


class WatchedSockets(Sockets):
    """ZeroMQ gives each socket a descriptor that becomes readable when something has happened to the socket. `epoll`
    has all of them, and is itself the one descriptor that the event loop watches."""

    queue_max = 1_000  # every task may have a request under way; what does not fit waits for the next `_tick`

    def __init__(self, settings: Settings):
        super().__init__(settings)
        self.epoll = select.epoll()
        self._by_descriptor: dict[int, zmq.Socket[bytes]] = {}
        self._used: set[zmq.Socket[bytes]] = set()  # any call on a socket may swallow its descriptor's signal

    def readable(self) -> list[tuple[Any, int]]:
        """The sockets that may have messages. `poller.poll` takes system calls for each, also the other nodes'."""
        if self._used:  # the event loop reports the others
            used, self._used = self._used, set()
            return [(socket, POLLIN) for socket in used if int(socket.get(EVENTS)) & POLLIN]
        return [(self._by_descriptor[descriptor], POLLIN) for descriptor, _ in self.epoll.poll(0, SIGNALS_MAX)]

    def close(self) -> None:
        self.epoll.close()
        super().close()

    def _send(self, endpoint: str, frame: bytes, claim: bytes | None = None) -> bool:
        sent = super()._send(endpoint, frame, claim)
        if connection := self._connections.get(endpoint):
            self._used.add(connection.socket)
        return sent

    def _check(self, connection: Connection, now: float) -> None:
        self._used.add(connection.socket)
        super()._check(connection, now)

    def _open(self, endpoint: str) -> Connection | None:
        connection = super()._open(endpoint)
        for socket in connection.sockets if connection else ():
            self.epoll.register(int(socket.FD), select.EPOLLIN)
            self._by_descriptor[int(socket.FD)] = socket
            self._used.add(socket)
        return connection

    def _close(self, connection: Connection) -> None:
        for socket in connection.sockets:
            self.epoll.unregister(int(socket.FD))
            del self._by_descriptor[int(socket.FD)]
            self._used.discard(socket)
        super()._close(connection)


class _Release:
    """Gives back the threads and descriptors of a client's sockets. It does not keep the client alive."""

    def __init__(self, sockets: WatchedSockets):
        self.loop: asyncio.AbstractEventLoop | None = None  # once it watches the sockets
        self._sockets = sockets
        self._pid = os.getpid()

    def now(self) -> None:
        if self._sockets.closed:
            return
        if self.loop and not self.loop.is_closed():
            self.loop.remove_reader(self._sockets.epoll)
        self._sockets.close()

    def soon(self) -> None:
        """For the garbage collector, which runs in any thread, and in the middle of the loop's own code."""
        if self._sockets.closed or self._pid != os.getpid():  # a child shares its parent's epoll
            return
        if self.loop and self.loop.is_running():
            with suppress(RuntimeError):  # it was closed at this moment
                self.loop.call_soon_threadsafe(self.now)
                return
        self.now()


def _call_if_alive(reference: weakref.WeakMethod[Callable[[], None]]) -> None:
    if method := reference():
        method()


class Channels:
    """For any number of tasks of one event loop. Each request under way has its own requester, and so a session."""

    def __init__(self, settings: Settings):
        self._sockets = WatchedSockets(settings)
        self._abandoned: list[int] = []  # sessions to close before the next write, whichever requester that takes
        self._requesters = [Requester(self._sockets.finder, self._abandoned)]
        self._idle = self._requesters[:]
        self._outcomes: dict[Requester, asyncio.Future[Outcome]] = {}  # of the requests under way
        self._loop: asyncio.AbstractEventLoop | None = None
        self._due: list[Requester] = []  # those that have something to send in the next `_exchange`
        self._ticking: asyncio.TimerHandle | None = None  # calls `_tick`, at this time:
        self._tick_at = math.inf
        self._closed = False
        self._release = _Release(self._sockets)
        # Not in __del__: if a client is collected as part of a cycle, ZeroMQ's context has forgotten its sockets by
        # then, and waits for them for ever. At the interpreter's exit a thread may still be using them.
        weakref.finalize(self, self._release.soon).atexit = False

    def __del__(self, warn: Callable[..., None] = warnings.warn) -> None:  # at the exit, `warnings` may be gone
        if not getattr(self, "_closed", True):
            warn("unclosed food.aio.Client: use `async with`, or `await client.close()`", ResourceWarning, source=self)

    async def run(self, request: Request, timeout_s: float) -> Any:
        """Returns the answer. Raises FoodError."""
        self._begin()
        requester = self._idle.pop() if self._idle else self._new_requester()
        try:
            outcome = requester.submit(request, time.monotonic(), timeout_s) or await self._outcome(requester)
        finally:
            self._outcomes.pop(requester, None)
            requester.interrupt()  # matters only if the task was cancelled: otherwise the request has ended
            self._idle.append(requester)
        if outcome.error:
            raise outcome.error
        return outcome.value

    async def status(self, timeout_s: float, everybody: bool = False) -> Status:
        self._begin()
        look = StatusQuery(self._sockets, timeout_s, everybody)
        while look.goes_on():
            await asyncio.sleep(ROUND_S)
            self._begin()  # raises FoodError if the client was closed meanwhile
            self._receive()
        return look.status()

    async def close(self) -> None:
        """Closes the sessions if the primary answers soon, and all sockets. Requests under way end with an error."""
        if self._closed:
            return
        self._closed = True
        for requester in self._outcomes:
            self._end(requester, Outcome(None, OutcomeUnknown("the Client was closed meanwhile")))
        for requester in self._requesters:
            requester.interrupt()
            requester.session.abandon()
        closer = self._new_requester()
        try:
            if self._loop is asyncio.get_running_loop() and closer.finish(time.monotonic(), CLOSE_WAIT_S):
                await self._outcome(closer)
        finally:
            self._outcomes.pop(closer, None)
            self._release.now()

    # --- Inside ---

    def _begin(self) -> None:
        if self._closed:
            raise FoodError("the Client is closed")
        if self._loop is None:
            self._loop = self._release.loop = asyncio.get_running_loop()
            # Weakly, or the loop would keep a client alive that the application has dropped.
            self._loop.add_reader(self._sockets.epoll, _call_if_alive, weakref.WeakMethod(self._receive))
        if self._loop is not asyncio.get_running_loop():
            raise FoodError("a Client serves one event loop only: make a new one for each asyncio.run")

    def _new_requester(self) -> Requester:
        self._requesters.append(Requester(self._sockets.finder, self._abandoned, len(self._requesters)))
        return self._requesters[-1]

    def _outcome(self, requester: Requester) -> asyncio.Future[Outcome]:
        """The caller removes it from `_outcomes` in the end."""
        assert self._loop
        outcome: asyncio.Future[Outcome] = self._loop.create_future()
        self._outcomes[requester] = outcome
        self._send_soon(requester)
        return outcome

    def _end(self, requester: Requester, outcome: Outcome) -> None:
        waiting = self._outcomes[requester]
        if not waiting.done():
            waiting.set_result(outcome)

    def _tick(self) -> None:
        """Asks the retry rules each round, as long as there are requests. Watches that merely wait need no rounds."""
        self._ticking, self._tick_at = None, math.inf
        if not self._outcomes or self._sockets.closed:
            return
        now = time.monotonic()
        for requester in self._outcomes:
            if outcome := requester.expire(now):
                self._end(requester, outcome)
        self._sockets.send_probes(now)
        for requester in self._outcomes:
            self._sockets.send_due(requester, now)
        self._take_all(self._sockets.poller.poll(0), now)
        self._tick_by(max(now + ROUND_S, min(requester.rests_until for requester in self._outcomes)), now)

    def _tick_by(self, at: float, now: float) -> None:
        assert self._loop
        if at < self._tick_at:
            if self._ticking:
                self._ticking.cancel()
            self._ticking, self._tick_at = self._loop.call_later(at - now, self._tick), at

    def _send_soon(self, requester: Requester) -> None:
        """Together with the others of this turn of the event loop: then ZeroMQ's thread is woken less often."""
        assert self._loop
        if not self._due:
            self._loop.call_soon(self._exchange)
        self._due.append(requester)

    def _exchange(self) -> None:
        """Sends, then receives: sending may use up the signal that something has arrived."""
        if self._sockets.closed:
            return
        due, self._due, now = self._due, [], time.monotonic()
        for requester in due:
            self._sockets.send_due(requester, now)
        if self._sockets.finder.wanted:
            self._sockets.send_probes(now)
        self._receive()

    def _receive(self) -> None:
        if self._sockets.closed:
            return
        now = time.monotonic()
        if ready := self._sockets.readable():
            self._take_all(ready, now)
        if self._outcomes:
            self._tick_by(now + ROUND_S, now)

    def _take_all(self, ready: list[tuple[Any, int]], now: float) -> None:
        for endpoint, frame in self._sockets.receive(ready):
            if reply := read_reply(frame):
                self._take(endpoint, reply, now)

    def _take(self, endpoint: str, reply: Reply, now: float) -> None:
        number = reply.attempt >> REQUESTER_SHIFT
        # An answer that belongs to no requester is a node's status, which any of them understands.
        requester = self._requesters[number if number < len(self._requesters) else 0]
        outcome = requester.take(endpoint, reply, now)
        if outcome:
            self._end(requester, outcome)
        elif requester.busy:
            self._send_soon(requester)
