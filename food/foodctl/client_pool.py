"""Run many clients in one thread, each with its own connections, for `foodctl bench` and load tests.

All clients share one PrimaryFinder, so that a thousand waiting clients do not each probe for the primary.

The loop must be cheap, because it usually shares CPUs with the daemons that it measures. It therefore uses epoll on the
sockets' file descriptors (zmq.Poller calls into libzmq for every socket in every iteration), and checks the clients'
retry timers only every TICK_S.

The asyncio client cannot replace this. Its requests share connections and are batched, which is another load than that
of separate clients. One asyncio client per connection would need a ZeroMQ context each, with two threads.
"""

from __future__ import annotations

import resource
import select
import time
from collections.abc import Callable

import zmq

from food.client.connection import Connection
from food.client.discovery import PROBE_EVERY_S, PrimaryFinder
from food.client.key_requests import KeyRequests
from food.client.keyring import Keyring, NotAdmitted
from food.client.retry import Outcome, Request, Requester
from food.client.target import Target

TICK_S = 0.01
DRAIN_MAX = 64  # frames read from one socket before the others are served
# Reconnect after this long without a usable connection: ZeroMQ may have stopped retrying. This must exceed the
# handshake timeout (food/client/connection.py), because a new connection goes to the end of the server's queue.
REOPEN_S = 10.0
FILES_PER_CLIENT = 4  # a socket has two descriptors, and during a failover a client has two sockets
FILES_SPARE = 128

# Plain integers, because pyzmq's enumerations would take a third of the time that receiving a message takes.
EVENTS, RCVMORE, READABLE, NOBLOCK = int(zmq.EVENTS), int(zmq.RCVMORE), int(zmq.POLLIN), int(zmq.NOBLOCK)


class PooledConnection(Connection):
    """A connection from the client pool to one node.

    It carries the requests of `client` or, if that is None, the probes that find the primary. Only a probe connection
    monitors its socket to report why it cannot connect.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        endpoint: str,
        keyring: Keyring,
        key_requests: KeyRequests,
        client: PooledClient | None,
    ):
        super().__init__(context, endpoint, keyring, key_requests, monitor=client is None)
        self.client = client
        self.fd = int(self.socket.FD)
        self.usable_at = time.monotonic()  # time of the last successful send
        self.is_probe_pending = False  # send a probe as soon as the socket is connected
        self.queued = False  # `run_once` will check this socket for messages


class PooledClient:
    """One of the many clients that a `ClientPool` drives, with its own session and connections.

    The pool calls `done` with each request's reply or error, and `done` may submit the next request at once.
    """

    def __init__(self, pool: ClientPool, number: int, done: Callable[[PooledClient, Outcome, float], None]):
        self.pool = pool
        self.number = number
        self.requester = Requester(pool.finder)
        self.done = done
        self.connections: dict[str, PooledConnection] = {}

    def submit(self, request: Request, now: float, timeout_s: float | None) -> None:
        outcome = self.requester.submit(request, now, timeout_s)
        if outcome:
            self.done(self, outcome, now)
        else:
            self.pool.send_due(self, now)

    def finish(self, now: float, timeout_s: float) -> bool:
        """Start closing the client's session. Return False if it has none."""
        if not self.requester.finish(now, timeout_s):
            return False
        self.pool.send_due(self, now)
        return True


class ClientPool:
    """An event loop that drives many clients in one thread.

    Add clients, submit their first requests, call `run_once` until all are done, and close the pool.
    """

    def __init__(self, target: Target, clients_max: int, probe_every_s: float = PROBE_EVERY_S):
        _allow_open_files(clients_max * FILES_PER_CLIENT + FILES_SPARE)
        self.finder = PrimaryFinder(target.endpoints, probe_every_s)
        self.clients: list[PooledClient] = []
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, clients_max * 4 + FILES_SPARE)
        self._keyring = Keyring(target)
        self._key_requests = KeyRequests(self._context)
        self._epoll = select.epoll()
        self._by_fd: dict[int, PooledConnection] = {}
        self._for_probes: dict[str, PooledConnection] = {}
        self._queue: list[PooledConnection] = []  # connections that may have messages
        self._next_tick = 0.0
        self._probe_requester = Requester(self.finder)  # only parses probe replies

    def add(self, done: Callable[[PooledClient, Outcome, float], None]) -> PooledClient:
        client = PooledClient(self, len(self.clients), done)
        self.clients.append(client)
        return client

    def close(self) -> None:
        self._epoll.close()
        self._context.destroy(linger=0)

    def run_once(self, wait_s: float) -> None:
        """Receive replies and send due requests, waiting at most `wait_s` if there is nothing to do."""
        now = time.monotonic()
        if now >= self._next_tick:
            self._tick(now)
        if not self._queue:
            for fd, _ in self._epoll.poll(min(wait_s, TICK_S)):
                self._enqueue(self._by_fd[fd])
        queue, self._queue = self._queue, []
        for connection in queue:
            connection.queued = False
            if not connection.socket.closed:
                self._drain(connection)

    def send_due(self, client: PooledClient, now: float) -> None:
        """Send the client's pending request if an attempt is due, connecting to the target node if necessary."""
        requester = client.requester
        target = requester.due(now)
        if target is None:
            return
        connection = client.connections.get(target) or self._open(target, client)
        if connection is None:
            requester.on_unsendable(now)
            return
        try:
            connection.send(requester.frame())
        except zmq.Again:
            requester.on_unsendable(now)
            if self._must_reopen(connection, now):
                self._close(client.connections.pop(target))
                self._open(target, client)
            return
        connection.usable_at = now
        requester.on_sent(target, now)
        # `send` may have consumed the notification of a reply. epoll would then not wake up, so check the socket
        # anyway.
        self._enqueue(connection)

    # --- Internals ---

    def _tick(self, now: float) -> None:
        """Time out or retry the clients' pending requests, and send the probes that are due to find the primary."""
        self._next_tick = now + TICK_S
        if connection := self._for_probes.get(self.finder.target or ""):  # the clients' connections have no monitor
            self._check(connection, now)
        for client in self.clients:
            if client.requester.busy:
                outcome = client.requester.expire(now)
                if outcome:
                    client.done(client, outcome, now)
                else:
                    self.send_due(client, now)
        for endpoint in self.finder.probes(now):
            self._request_probe(endpoint)
        for connection in [*self._for_probes.values()]:
            if connection.is_probe_pending:
                self._probe(connection)

    def _request_probe(self, endpoint: str) -> None:
        if connection := self._for_probes.get(endpoint) or self._open(endpoint, None):
            connection.is_probe_pending = True

    def _probe(self, connection: PooledConnection) -> None:
        now = time.monotonic()
        try:
            connection.socket.send(self.finder.probe_frame(), zmq.NOBLOCK)
        except zmq.Again:  # not connected yet; the next tick retries
            self._check(connection, now)
            if self._must_reopen(connection, now):
                self._close(self._for_probes.pop(connection.endpoint))
                self._request_probe(connection.endpoint)
            return
        connection.usable_at = now
        connection.is_probe_pending = False
        self._enqueue(connection)

    def _check(self, connection: PooledConnection, now: float) -> None:
        """Record a probe connection's close or latest failure. After a failed handshake, reload the keys."""
        if failure := connection.failure():
            self.finder.on_failed(connection.endpoint, failure.text, now)
            if failure.reached:
                self._keyring.renew(now, self._key_requests)
        if connection.take_close():
            self.finder.on_closed(connection.endpoint, now)

    def _must_reopen(self, connection: PooledConnection, now: float) -> bool:
        return now - connection.usable_at > REOPEN_S or connection.outdated(self._keyring)

    def _drain(self, connection: PooledConnection) -> None:
        socket, client = connection.socket, connection.client
        get = socket.getsockopt
        requester = client.requester if client else self._probe_requester
        for _ in range(DRAIN_MAX):
            # Check before receiving: without a message, `recv` raises, which costs several times as much.
            if not int(get(EVENTS)) & READABLE:
                return
            frame = socket.recv(NOBLOCK)
            if get(RCVMORE):  # replies have one part, so discard a multipart message, whatever its last part is
                while get(RCVMORE):
                    socket.recv(NOBLOCK)
                continue
            now = time.monotonic()
            outcome = requester.receive(connection.endpoint, frame, now)
            if client is None:
                continue
            if outcome:
                client.done(client, outcome, now)
            elif requester.busy:
                self.send_due(client, now)
            if connection.queued or socket.closed:  # after the next request was sent, `run_once` checks it anyway
                return
        self._enqueue(connection)

    def _enqueue(self, connection: PooledConnection) -> None:
        if not connection.queued:
            connection.queued = True
            self._queue.append(connection)

    def _open(self, endpoint: str, client: PooledClient | None) -> PooledConnection | None:
        """Open and record a connection for a client, or for the probes. Return None if the keyring refuses it."""
        self.finder.key_errors.pop(endpoint, None)
        try:
            connection = PooledConnection(self._context, endpoint, self._keyring, self._key_requests, client)
        except NotAdmitted as refusal:
            if refusal.reason:
                self.finder.on_failed(endpoint, refusal.reason, time.monotonic())
            if refusal.is_final:
                self.finder.key_errors[endpoint] = refusal.reason
            return None
        if client:
            client.connections[endpoint] = connection
            self._close_old(client, endpoint)
        else:
            self._for_probes[endpoint] = connection
        self._by_fd[connection.fd] = connection
        self._epoll.register(connection.fd, select.EPOLLIN)  # level-triggered, so a late poll misses nothing
        return connection

    def _close_old(self, client: PooledClient, target: str) -> None:
        """Close all of the client's connections except the one to `target` and the most recently added other one."""
        while len(client.connections) > 2:
            self._close(client.connections.pop(next(e for e in client.connections if e != target)))

    def _close(self, connection: PooledConnection) -> None:
        self._epoll.unregister(connection.fd)
        del self._by_fd[connection.fd]
        connection.close()  # if it is queued, `run_once` skips it


def _allow_open_files(count: int) -> None:
    """Raise this process's open-file limit to `count` if necessary. Raise OSError if the hard limit is lower."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= count:
        return
    if hard != resource.RLIM_INFINITY and hard < count:
        raise OSError(
            f"foodctl needs {count} open files, but the limit is {hard}: raise it (ulimit -Hn) or use fewer clients"
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))
