"""The blocking client's sockets and poll loop. retry.py decides what is sent where, and when.

A channel carries one request at a time. `Channels` gives each concurrent thread its own channel, so threads never wait
for each other. food/aio/channels.py is the equivalent for asyncio.

An exception such as KeyboardInterrupt can strike between any two steps, and leave a message half sent or a write sent
but not recorded. So only a channel whose request ran to its end is used again.
"""

from __future__ import annotations

import os
import select
import sys
import time
import warnings
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar

import zmq

from food.client.connection import Connection, hostname_to_resolve
from food.client.context import Context
from food.client.discovery import PrimaryFinder
from food.client.endpoints import require_linux, socket_for_keys
from food.client.errors import FoodError, Unavailable
from food.client.keyring import Keyring
from food.client.retry import Outcome, Request, Requester
from food.client.selinux import selinux_denial
from food.client.status import Status, parse

POLL_MS = 20  # the longest wait before the retry logic runs again
STATUS_WAIT_S = 1.0  # how long `status` waits for unresponsive nodes
BATCH_MAX = 10_000  # messages to receive from one node before the retry logic runs again
REFUSED_PAUSE_S = 1.0  # delay before reconnecting to a node that refused the handshake
# File descriptors needed by a ZeroMQ context with its first sockets, and by each further I/O thread.
CONTEXT_FILES, THREAD_FILES = 16, 3
IDLE_S = 60.0  # a channel that is idle this long is closed when another request finishes
CLOSE_WAIT_S = 0.5  # time allowed for closing sessions; otherwise the servers drop them eventually

# Plain integers, because `&` on pyzmq's enums is slow.
POLLIN, POLLOUT, NOBLOCK, EVENTS = int(zmq.POLLIN), int(zmq.POLLOUT), int(zmq.NOBLOCK), int(zmq.EVENTS)

CLOSED = "the Client is closed"
FORKED = "a Client cannot be used after a fork: create a new one in the child process"

T = TypeVar("T")


class Settings(NamedTuple):
    endpoints: Sequence[str]
    node_id: str | None
    key_file: str | None


def require_files(count: int) -> None:
    """Raise Unavailable unless `count` file descriptors are free. libzmq aborts the process if it runs out."""
    opened: list[int] = []
    try:
        while len(opened) < count:
            opened.append(os.eventfd(0))
    except OSError as error:
        raise Unavailable(f"this process cannot open a connection: {error.strerror}") from None
    finally:
        for descriptor in opened:
            os.close(descriptor)


class Sockets:
    """A ZeroMQ context with connections to the cluster's nodes, which are opened on demand."""

    queue_max = 64  # frames that wait to be sent to a node

    def __init__(self, settings: Settings, others: Sockets | None = None):
        """Create a ZeroMQ context for the endpoints in `settings`, without connecting yet.

        If `others`, another set of the same client's sockets, is given, share its encryption keys, known members and
        defaults. Raise ValueError for an invalid endpoint, KeyUnusable for an unusable key file, and Unavailable if
        there are too few file descriptors.
        """
        require_linux()
        self.finder = PrimaryFinder(settings.endpoints)
        self.poller = zmq.Poller()
        # A slow DNS lookup blocks all connections of its ZeroMQ I/O thread, so each host name gets its own thread.
        self._named = [endpoint for endpoint in self.finder.configured if hostname_to_resolve(endpoint)]
        require_files(CONTEXT_FILES + THREAD_FILES * len(self._named))
        own_socket = socket_for_keys(self.finder.configured, settings.node_id)
        self.keyring: Keyring = others.keyring if others else Keyring(settings.key_file, own_socket)
        self._context = Context(1 + len(self._named))
        if others:
            self.finder.others, self.finder.defaults = others.finder.others, others.finder.defaults
        self._connections: dict[str, Connection] = {}
        self._by_socket: dict[zmq.Socket[bytes], Connection] = {}
        self._paused_until: dict[str, float] = {}  # by endpoint
        self._unsent_probes: set[str] = set()

    def close(self) -> None:
        self._context.destroy()

    @property
    def closed(self) -> bool:
        return self._context.closed

    def wait(self) -> list[tuple[Any, int]]:
        """Wait up to POLL_MS for a socket to become ready, and return the result of `poller.poll`.

        Under gevent, wait in its replacement for `select.poll`, because ZeroMQ's own poll would stall all greenlets.
        """
        monkey = sys.modules.get("gevent.monkey")
        if not (monkey and monkey.is_module_patched("select")):
            return self.poller.poll(POLL_MS)
        if ready := self.poller.poll(0):  # this also rearms the sockets' edge-triggered descriptors
            return ready
        descriptors = select.poll()
        for socket in self._by_socket:
            descriptors.register(int(socket.FD), select.POLLIN)
        descriptors.poll(POLL_MS)
        return self.poller.poll(0)

    def send_due(self, requester: Requester, now: float) -> None:
        target = requester.due(now)
        if target is None:
            return
        if self._send(target, requester.frame(), requester.request and requester.request.credential):
            requester.on_sent(target, now)
        else:
            requester.on_unsendable(now)

    def send_probes(self, now: float) -> None:
        self._unsent_probes.update(self.finder.probes(now))
        for endpoint in list(self._unsent_probes):
            if self._send(endpoint, self.finder.probe_frame()):
                self._unsent_probes.discard(endpoint)

    def _send(self, endpoint: str, frame: bytes, credential: bytes | None = None) -> bool:
        """Send a frame without blocking, connecting first if needed, and return whether it was queued.

        If the endpoint is not connected yet or its queue is full, the poller is set to wake up once the socket is
        writable.
        """
        connection = self._connections.get(endpoint) or self._open(endpoint)
        if connection is None:
            return False
        try:
            connection.send(frame, credential)
        except zmq.Again:
            self.poller.register(connection.socket, POLLIN | POLLOUT)
            return False
        return True

    def receive(self, ready: list[tuple[Any, int]]) -> Iterator[tuple[str, bytes]]:
        """Yield (endpoint, frame) for each message on the sockets in the poll result `ready`.

        Events on monitor sockets are handled here too.
        """
        for socket, event in ready:
            connection = self._by_socket.get(socket)
            if connection is None:
                continue  # it was closed while this loop ran
            if socket is not connection.socket:
                self._check(connection, time.monotonic())
                continue
            if event & POLLOUT:
                self.poller.register(socket, POLLIN)
            for number in range(BATCH_MAX if event & POLLIN else 0):
                if number == 1 and not int(socket.get(EVENTS)) & POLLIN:
                    break  # usually there is only one message, and checking is cheaper than zmq.Again
                try:
                    frame = socket.recv(NOBLOCK)
                except zmq.Again:
                    break
                yield connection.endpoint, frame
        self._fetch_keys_early()

    def _fetch_keys_early(self) -> None:
        """Fetch the encryption keys from the local daemon as soon as other members are known.

        The keys are needed to reach those members, and by then the local daemon may be down.
        """
        if not self.keyring.loaded and (self.finder.others or self.finder.learned):
            with suppress(zmq.ZMQError):  # this process has no file descriptor left
                self.keyring.keys(self._context)

    # --- Connections ---

    def _open(self, endpoint: str) -> Connection | None:
        if time.monotonic() < self._paused_until.get(endpoint, 0.0):
            return None
        try:
            thread = 1 + self._named.index(endpoint) if endpoint in self._named else 0
            connection = Connection(self._context, endpoint, self.keyring, queue_max=self.queue_max, thread=thread)
            self._connections[endpoint] = connection
        except zmq.ZMQError as error:  # for example, this process has no file descriptor left
            now = time.monotonic()
            self.finder.on_failed(endpoint, str(error), now)
            self._paused_until[endpoint] = now + REFUSED_PAUSE_S
            return None
        path = endpoint.removeprefix("ipc://")
        if path.startswith("/") and (denial := selinux_denial(path)):  # ZeroMQ would retry without reporting it
            self.finder.on_failed(endpoint, denial, time.monotonic())
        self._by_socket |= dict.fromkeys(connection.sockets, connection)
        for socket in connection.sockets:
            self.poller.register(socket, POLLIN)
        return connection

    def _check(self, connection: Connection, now: float) -> None:
        """Record a connection's latest failure, if any, and close the connection if it must be reopened to succeed.

        After a failed handshake, this also reloads the encryption keys, which may have been rotated.
        """
        failure = connection.failure()
        if failure is None:
            return
        self.finder.on_failed(connection.endpoint, failure.text, now)
        # Another connection may have renewed the keys already. This one must be reopened even so: ZeroMQ would keep
        # trying with the old key.
        renewed = failure.reached and (self.keyring.renew(now, self._context) or connection.outdated(self.keyring))
        if failure.permanent or renewed:
            self._close(connection)
            self._paused_until[connection.endpoint] = now if renewed else now + REFUSED_PAUSE_S

    def _close(self, connection: Connection) -> None:
        for socket in connection.sockets:
            del self._by_socket[socket]
            self.poller.unregister(socket)
        del self._connections[connection.endpoint]
        connection.close()


class Channel:
    """A set of sockets on which one thread runs one blocking request at a time.

    It has its own session, which lets the servers deduplicate retried writes.
    """

    def __init__(self, settings: Settings, abandoned: list[int], others: Sockets | None = None):
        self.sockets = Sockets(settings, others)
        self.used_at = 0.0
        self._requester = Requester(self.sockets.finder, abandoned)
        # For a channel that is dropped: with its client, or by an exception on its way from or to the pool. Not at
        # exit, when a thread may still be using it.
        self._finalizer = weakref.finalize(self, _close_unless_forked, self.sockets, os.getpid())
        self._finalizer.atexit = False

    def run(self, request: Request, timeout_s: float | None) -> Outcome:
        return self._run_until_done(self._requester.submit(request, time.monotonic(), timeout_s))

    def status(self, timeout_s: float, everybody: bool) -> Status:
        query = StatusQuery(self.sockets, timeout_s, everybody)
        while query.should_continue():
            self._receive()
        return query.status()

    def abandon(self) -> None:
        """Close this channel's sockets without contacting the servers.

        Its server-side session is queued, so that another channel of the client closes it before the next write.
        """
        self._requester.session.abandon()
        self._close_sockets()

    def close(self, timeout_s: float) -> None:
        """Close this channel's server-side session if the primary replies within `timeout_s`, then its sockets."""
        try:
            if self._requester.finish(time.monotonic(), timeout_s):
                self._run_until_done(None)
        finally:
            self._close_sockets()

    def _close_sockets(self) -> None:
        self.sockets.close()
        self._finalizer.detach()

    def _run_until_done(self, outcome: Outcome | None) -> Outcome:
        while outcome is None:
            now = time.monotonic()
            outcome = self._requester.expire(now)
            if outcome is None:
                self.sockets.send_due(self._requester, now)
                self.sockets.send_probes(now)
                outcome = self._receive()
        return outcome

    def _receive(self) -> Outcome | None:
        sockets = self.sockets
        for endpoint, frame in sockets.receive(sockets.wait()):
            outcome = self._requester.receive(endpoint, frame, time.monotonic())
            if outcome:
                return outcome
        return None


def _close_unless_forked(sockets: Sockets, pid: int) -> None:
    if pid == os.getpid():
        sockets.close()


class StatusQuery:
    """One round of status probes: to the known nodes and the primary that they name, or to all members."""

    def __init__(self, sockets: Sockets, timeout_s: float, everybody: bool):
        self._sockets = sockets
        self._everybody = everybody
        self._started = time.monotonic()
        self._deadline = self._started + min(timeout_s, STATUS_WAIT_S)

    def should_continue(self) -> bool:
        """Send any probes that are due, and return whether to keep waiting for replies."""
        finder, now = self._sockets.finder, time.monotonic()
        if self._everybody:
            finder.learn_others(now)
        if len(finder.replies_since(self._started)) >= len(finder.endpoints):
            return False
        finder.needs_primary = True
        self._sockets.send_probes(now)
        return now < self._deadline

    def status(self) -> Status:
        """Combine the replies received so far into a Status."""
        finder = self._sockets.finder
        answers = finder.replies_since(self._started)
        named = {answers[endpoint].get("node") for endpoint in finder.configured if endpoint in answers}
        # A node that is known by two addresses must count neither twice nor as unresponsive.
        duplicates = {one for one in finder.learned if one in answers and answers[one].get("node") in named}
        answers = {endpoint: answer for endpoint, answer in answers.items() if endpoint not in duplicates}
        nodes = {endpoint: parse(answer) for endpoint, answer in answers.items()}
        epochs = {e: -1 if node.epoch is None else node.epoch for e, node in nodes.items() if node.role == "primary"}
        leader = max(epochs, key=lambda endpoint: epochs[endpoint], default=None)
        by_endpoint = {endpoint: answers.get(endpoint) for endpoint in finder.endpoints if endpoint not in duplicates}
        return Status(leader, by_endpoint, dict(finder.failed))


class Channels:
    """A thread-safe pool of channels (sets of sockets), which grows to one channel per concurrent request."""

    def __init__(self, settings: Settings):
        self._settings = settings
        self._abandoned: list[int] = []  # sessions to close before the next write on any channel
        first = Channel(settings, self._abandoned)
        self._first_sockets = first.sockets  # their keys and known members stay usable after they are closed
        self.defaults = first.sockets.finder.defaults
        self._idle = [first]  # a stack: the most recently used channel is reused first
        self._pid = os.getpid()
        self._closed = False

    def __del__(self, warn: Callable[..., None] = warnings.warn) -> None:  # `warnings` may be gone at exit
        if not getattr(self, "_closed", True):
            warn("unclosed food.Client: use `with`, or call `client.close()`", ResourceWarning, source=self)

    def why_unusable(self) -> str:
        """Return why this process can send no more requests, or "" if it can."""
        return FORKED if self._pid != os.getpid() else CLOSED if self._closed else ""

    def run(self, request: Request, timeout_s: float | None) -> Any:
        """Run a request on an idle channel and return the reply's value. Raise FoodError if it fails."""
        value, error = self._on_idle_channel(Channel.run, request, timeout_s)
        if error:
            try:
                raise error
            finally:
                del error  # break the reference cycle through the error's traceback
        return value

    def status(self, timeout_s: float, everybody: bool) -> Status:
        return self._on_idle_channel(Channel.status, timeout_s, everybody)

    def close(self) -> None:
        """Close all idle channels. A request in progress on another thread finishes, and then closes its channel."""
        self._closed = True
        deadline = time.monotonic() + CLOSE_WAIT_S
        while self._pid == os.getpid():
            try:
                channel = self._idle.pop()
            except IndexError:  # none is left, possibly because another thread is closing them too
                return
            channel.close(deadline - time.monotonic())

    def _on_idle_channel(self, method: Callable[..., T], *args: Any) -> T:
        """Call a method of an idle channel, and return its result. If it raises, abandon the channel."""
        channel = self._acquire()
        try:
            result = method(channel, *args)
        except BaseException:
            channel.abandon()
            raise
        self._release(channel)
        return result

    def _acquire(self) -> Channel:
        if why := self.why_unusable():
            raise FoodError(why)
        try:
            return self._idle.pop()
        except IndexError:
            return Channel(self._settings, self._abandoned, self._first_sockets)

    def _release(self, channel: Channel) -> None:
        channel.used_at = time.monotonic()
        self._idle.append(channel)
        self._close_unused(channel.used_at - IDLE_S)
        if self._closed:
            self.close()

    def _close_unused(self, since: float) -> None:
        """Close the least recently used channel if it has been idle since before the time `since`.

        Otherwise, after a burst of threads, ZeroMQ would queue 60 MB of monitor events a day per channel and dead node.
        """
        try:
            oldest = self._idle.pop(0)
        except IndexError:  # another thread has taken the last idle channel
            return
        if oldest.used_at < since:
            oldest.abandon()
        else:
            self._idle.insert(0, oldest)
