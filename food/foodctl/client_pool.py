"""Runs many clients in one thread, each with connections of its own: for `foodctl bench` and for load generators.

All clients share one PrimaryFinder, so that a thousand waiting clients do not ask a thousand times who is primary.

The loop must cost little, because it usually shares the processors with the daemons that it measures. So it waits with
epoll on the sockets' file descriptors (zmq.Poller calls into libzmq for every socket in every round), and asks the
clients' retry rules only every TICK_S.
"""

from __future__ import annotations

import resource
import select
import time
from collections.abc import Callable, Sequence

import zmq

from food.client.connection import Connection
from food.client.discovery import PROBE_EVERY_S, PrimaryFinder
from food.client.endpoints import socket_for_keys
from food.client.keyring import Keyring
from food.client.retry import Outcome, Request, Requester

TICK_S = 0.01
DRAIN_MAX = 64  # frames taken from one socket before the others have their turn
# Open a new connection if there has been none for this long: ZeroMQ may have given up. This must be longer than a
# handshake may take (food/client/connection.py), because each new connection goes to the end of the servers' queue.
REOPEN_S = 10.0
FILES_PER_CLIENT = 4  # a socket has two descriptors, and during a failover a client has two sockets
FILES_SPARE = 128

# Plain integers, because pyzmq's enumerations would take a third of the time that receiving a message takes.
EVENTS, RCVMORE, READABLE, NOBLOCK = int(zmq.EVENTS), int(zmq.RCVMORE), int(zmq.POLLIN), int(zmq.NOBLOCK)


class PooledConnection(Connection):
    """A connection of one client. `client` is None if it only carries probes; only these report failures."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], endpoint: str, keyring: Keyring, client: PooledClient | None
    ):
        super().__init__(context, endpoint, keyring, monitor=client is None)
        self.client = client
        self.fd = int(self.socket.FD)
        self.usable_at = time.monotonic()  # when something was last sent
        self.probe_waits = False  # a probe is to be sent as soon as there is a connection
        self.queued = False  # `run_once` will look for messages here


class PooledClient:
    """One client. The pool calls `done` with each outcome, and `done` may submit the next request at once."""

    def __init__(self, pool: ClientPool, number: int, done: Callable[[PooledClient, Outcome, float], None]):
        self.pool = pool
        self.number = number
        self.requester = Requester(pool.finder)
        self.done = done
        self.connections: dict[str, PooledConnection] = {}

    def submit(self, request: Request, now: float, timeout_s: float) -> None:
        outcome = self.requester.submit(request, now, timeout_s)
        if outcome:
            self.done(self, outcome, now)
        else:
            self.pool.send_due(self, now)

    def finish(self, now: float, timeout_s: float) -> bool:
        """Starts closing the session. Returns False if there is none."""
        if not self.requester.finish(now, timeout_s):
            return False
        self.pool.send_due(self, now)
        return True


class ClientPool:
    """How to use it: add clients, submit their first requests, call `run_once` until all is done, and close the
    pool."""

    def __init__(
        self,
        endpoints: Sequence[str],
        clients_max: int,
        probe_every_s: float = PROBE_EVERY_S,
        key_file: str | None = None,
        node_id: str | None = None,
    ):
        _allow_open_files(clients_max * FILES_PER_CLIENT + FILES_SPARE)
        self.finder = PrimaryFinder(endpoints, probe_every_s)
        self.clients: list[PooledClient] = []
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, clients_max * 4 + FILES_SPARE)
        self._keyring = Keyring(key_file, socket_for_keys(endpoints, node_id))
        self._epoll = select.epoll()
        self._by_fd: dict[int, PooledConnection] = {}
        self._for_probes: dict[str, PooledConnection] = {}
        self._queue: list[PooledConnection] = []  # connections that may have messages
        self._next_tick = 0.0
        self._probe_requester = Requester(self.finder)  # only reads the answers to probes

    def add(self, done: Callable[[PooledClient, Outcome, float], None]) -> PooledClient:
        client = PooledClient(self, len(self.clients), done)
        self.clients.append(client)
        return client

    def close(self) -> None:
        self._epoll.close()
        self._context.destroy(linger=0)

    def run_once(self, wait_s: float) -> None:
        """Receives messages and sends what is due. Waits at most `wait_s` if there is nothing to do."""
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
        requester = client.requester
        target = requester.due(now)
        if target is None:
            return
        connection = client.connections.get(target)
        if connection is None:
            connection = client.connections[target] = self._open(target, client)
            self._close_old(client, target)
        try:
            connection.send(requester.frame())
        except zmq.Again:
            requester.on_unsendable(now)
            if self._must_reopen(connection, now):
                self._close(connection)
                client.connections[target] = self._open(target, client)
            return
        connection.usable_at = now
        requester.on_sent(target, now)
        # `send` may have consumed the signal that a reply has arrived. epoll would then not wake, so look there anyway.
        self._enqueue(connection)

    # --- Inside ---

    def _tick(self, now: float) -> None:
        self._next_tick = now + TICK_S
        for client in self.clients:
            if client.requester.busy:
                outcome = client.requester.expire(now)
                if outcome:
                    client.done(client, outcome, now)
                else:
                    self.send_due(client, now)
        for endpoint in self.finder.probes(now):
            if endpoint not in self._for_probes:
                self._for_probes[endpoint] = self._open(endpoint, None)
            self._for_probes[endpoint].probe_waits = True
        for connection in self._for_probes.values():
            if connection.probe_waits:
                self._probe(connection)

    def _probe(self, connection: PooledConnection) -> None:
        now = time.monotonic()
        try:
            connection.socket.send(self.finder.probe_frame(), zmq.NOBLOCK)
        except zmq.Again:  # there is no connection yet, and the next tick tries again
            if failure := connection.failure():
                self.finder.on_failed(connection.endpoint, failure.text, now)
                if failure.reached:
                    self._keyring.renew(now, self._context)
            if self._must_reopen(connection, now):
                self._close(connection)
                self._for_probes[connection.endpoint] = self._open(connection.endpoint, None)
                self._for_probes[connection.endpoint].probe_waits = True
            return
        connection.usable_at = now
        connection.probe_waits = False
        self._enqueue(connection)

    def _must_reopen(self, connection: PooledConnection, now: float) -> bool:
        return now - connection.usable_at > REOPEN_S or connection.outdated(self._keyring)

    def _drain(self, connection: PooledConnection) -> None:
        socket, client = connection.socket, connection.client
        get = socket.getsockopt
        requester = client.requester if client else self._probe_requester
        for _ in range(DRAIN_MAX):
            # Ask before receiving: if there is no message, `recv` raises, which costs several times as much.
            if not int(get(EVENTS)) & READABLE:
                return
            frame = socket.recv(NOBLOCK)
            if get(RCVMORE):  # replies have one part, so this is none, even if its last part looks like one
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
            if socket.closed:
                return
        self._enqueue(connection)

    def _enqueue(self, connection: PooledConnection) -> None:
        if not connection.queued:
            connection.queued = True
            self._queue.append(connection)

    def _open(self, endpoint: str, client: PooledClient | None) -> PooledConnection:
        connection = PooledConnection(self._context, endpoint, self._keyring, client)
        self._by_fd[connection.fd] = connection
        self._epoll.register(connection.fd, select.EPOLLIN)  # level-triggered, so that nothing is lost by looking late
        return connection

    def _close_old(self, client: PooledClient, target: str) -> None:
        """A client keeps its connections to the primary and to the previous one."""
        while len(client.connections) > 2:
            self._close(client.connections.pop(next(e for e in client.connections if e != target)))

    def _close(self, connection: PooledConnection) -> None:
        self._epoll.unregister(connection.fd)
        del self._by_fd[connection.fd]
        connection.close()  # if it is queued, `run_once` skips it


def _allow_open_files(count: int) -> None:
    """Raises this process's limit of open files if necessary. Raises OSError if the system does not allow so many."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= count:
        return
    if hard != resource.RLIM_INFINITY and hard < count:
        raise OSError(f"{count} open files are needed, the limit is {hard}: raise it (ulimit -Hn) or use fewer clients")
    resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))
