"""The daemon's ZeroMQ sockets. Moves frames and decodes none.

    published      SUB     connected to the PUB socket of every node, tcp base port: what the primary publishes
    peers          ROUTER  tcp base port + 1: messages from one node; a DEALER for each node sends them
    clients        ROUTER  tcp base port + 2, also on further addresses
    local_clients  ROUTER  ipc client.sock: clients on this machine
    agent          ROUTER  ipc control.sock: the resource agent
    monitor                monitor.sock, without ZeroMQ: monitor_socket.py
    gateway                gateway.sock, without ZeroMQ: gateway_socket.py

All tcp sockets use CURVE unless there are no keys, and authenticator.py decides who may connect. The ipc sockets are
protected by their files' permissions. Between nodes a DEALER only sends and a ROUTER only receives, so no message
depends on the identity of a connection that may be gone. Any message between nodes may be lost silently: the protocol
repairs that with heartbeats, fetches and repeated messages.

Nodes may have several addresses, one on each of Corosync's links. Then there is a DEALER for each, so that the kernel
finds out which links work. One link to a node is in use, until its connection is lost and another one works.
"""

from __future__ import annotations

import atexit
import errno
import os
import select
import socket as sockets
import threading
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

import zmq
from zmq.utils import garbage

from food.core.memory_budget import LARGE, MemoryBudget
from food.daemon.net import gateway_socket
from food.daemon.net.authenticator import CLIENTS, PEERS, Authenticator, encrypt_listener
from food.daemon.net.monitor_socket import MonitorSocket
from food.daemon.net.reply_backlog import MARK_BYTES, MESSAGE_BYTES, ClientBacklog, ReplyBacklog
from food.daemon.net.wire import PEER_FRAME_BYTES_MAX
from food.shared.codec import FRAME_BYTES_MAX
from food.shared.curve import FAILED_AUTH, FAILED_PROTOCOL, SocketMonitor, encrypt_connection, public_key_of
from food.shared.encryption_keys import ClientKeys, DaemonKeys
from food.shared.keepalive import enable_keepalive

# What is received from one socket in a turn. A turn must end long before the guardian's watchdog loses patience.
BATCH_MAX = 1_000
BATCH_BYTES_MAX = 4 * 1024 * 1024
PEER_QUEUE_MAX = 1_000
CLIENT_QUEUE_MAX = 50_000  # of answers. They are bounded in bytes: reply_backlog.py
# ZeroMQ cannot bound requests and published entries in bytes. So a connection queues as many of them as would fit into
# this part of the memory if each had the largest size, but within these numbers. The rest waits in the kernel.
QUEUE_PART, QUEUE_MIN, QUEUE_MAX = 16, 8, 128
CONNECTIONS_MIN, CONNECTION_BYTES = 1_500, 256 * 1024  # at the clients' port: one for so much of the memory
PUBLISHED_BETWEEN_LOOKS = 4
FETCHED_QUEUE_MAX = 4  # large messages to one node. It asks for one at a time, so more are only repetitions
ROUTE_PARTS_MAX, ROUTE_PART_BYTES_MAX = 16, 255  # in front of a message. Each proxy adds one, a routing id
TRACKER_STACK_BYTES = 256 * 1024
AGENT_QUEUE_MAX = 100
POLLED_MAX = 3  # this many messages are polled for; after them more are likely, and receiving until it fails is cheaper
BIND_PATIENCE_S = 3.0
BACKLOG = 1024
# Under load the loop polls this long before it sleeps. Waking a processor that went idle between two steps of a write
# costs more than the step, above all in a virtual machine. Other processes go first (sched_yield).
SPIN_S = 0.000_2
LOADED_WAITS, SHORT_WAIT_S = 8, 0.001  # load is so many short waits in a row: a heartbeat and its answers are none
# A message wakes a process that sleeps, but one that has yielded waits for the end of the other's time slice.
SPIN_PAUSE_S = 0.25
EVENTS_MAX = 32  # from epoll at a time: more than there are descriptors
RECONNECT_MS = 1_000  # how often failed handshakes are looked for; ZeroMQ does not repeat them

# The handshakes of all clients at once take this long on a busy machine. With a shorter limit all would be given up and
# begin again, and none would ever succeed.
HANDSHAKE_MS = 8_000
# A connection is closed when it has been dead for so long, or the other end has not read for so long.
DEAD_PEER_MS, DEAD_CLIENT_MS = 1_500, 5_000
DEAD_LINK_MS = 700  # sooner if there is another link: a primary is isolated after 1,500 ms, and should keep its role
SPARE_RECONNECT_MS = 2_000  # for all links but the first, which should be the first one back when a node has restarted

# Linux's options for binding to an address that this machine does not have yet. Python has no names for them.
IP_FREEBIND, IPV6_FREEBIND = 15, 78
LAST_MESSAGES_MS = 100  # how long a daemon that ends waits until they have left

# As plain numbers: a third of the time to receive a message was spent in pyzmq's enumerations.
_NOBLOCK = int(zmq.NOBLOCK)
_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
_SRCFD, _NO_ORIGIN = int(zmq.SRCFD), zmq.Frame()
_EVENTS, _READABLE, _WRITABLE, _RCVMORE = int(zmq.EVENTS), int(zmq.POLLIN), int(zmq.POLLOUT), int(zmq.RCVMORE)

# For a LAN: an attempt to connect is given up early, so that a repaired network is used at once and not after TCP's
# growing delays.
_SOCKET_OPTIONS = {
    zmq.LINGER: 0,
    zmq.CONNECT_TIMEOUT: 1000,
    zmq.HANDSHAKE_IVL: HANDSHAKE_MS,  # the kernel accepts connections for a stopped process, which never answers
    zmq.RECONNECT_IVL: 50,
    zmq.RECONNECT_IVL_MAX: 500,
}

ClientSocket: TypeAlias = "zmq.Socket[bytes] | sockets.socket"


class CannotListen(Exception):
    """An address cannot be bound. The text names it and the remedy."""


class Transport:
    def __init__(
        self, address: str, port: int, run_dir: Path, *, keys: DaemonKeys | None, budget: MemoryBudget = LARGE
    ):
        """`address` is this node's, or several with commas, one for each link. Without `keys` everything is plaintext.

        Raises CannotListen.
        """
        _start_tracker()
        self._context = zmq.Context()
        # Before pyzmq's own handler, which frees tracked messages even if ZeroMQ is still sending them.
        atexit.register(self._context.destroy, 0)
        self.reply_backlog = ReplyBacklog(budget.replies)
        self._queue_max = min(QUEUE_MAX, max(QUEUE_MIN, budget.memory // QUEUE_PART // FRAME_BYTES_MAX))
        self._connections_max = max(CONNECTIONS_MIN, budget.memory // CONNECTION_BYTES)
        self._published = 0
        self._fetched: dict[str, list[zmq.MessageTracker]] = {}  # by node: the large messages that have not left
        self._local_path = str(run_dir / "client.sock")
        self._epoll = select.epoll()
        self._short_waits = 0  # in a row
        self._spins_from_s = 0.0
        self._watched: dict[int, zmq.Socket[bytes] | int] = {}
        self._unchecked: set[zmq.Socket[bytes]] = set()  # sockets that may hold messages without a signal (`wait`)
        self._links = address.split(",")  # this node's address on each link
        self._port = port
        self.endpoint = f"{_bracketed(self._links[0])}:{port + 2}"  # where clients reach this node
        self._own_addresses = [*self._links] if address.startswith("127.") else [*self._links, "127.0.0.1"]
        self._client_addresses: set[str] = set()  # further ones, for clients only
        self._peer_links: dict[str, list[str]] = {}  # by node: its address on each link
        self._address_in_use: dict[str, str] = {}  # by node
        self._reconnected_ms = 0
        # Before any bind: while no authenticator is there, ZeroMQ would admit everybody.
        self.authenticator = Authenticator(self._context)
        self._watch(int(self.authenticator.zap.FD), self.authenticator.zap)
        self.local_clients = self._router(CLIENT_QUEUE_MAX, self._queue_max)
        self.agent = self._router(AGENT_QUEUE_MAX, AGENT_QUEUE_MAX)
        self.gateway = gateway_socket.GatewaySocket(self._epoll)
        with suppress(OSError):  # the gateway is only slower without it
            self.gateway.listen(run_dir / "gateway.sock")
        self.monitor = MonitorSocket()
        with suppress(OSError):  # without it, an agent that lacks its libraries fails its monitor
            self.monitor.bind(run_dir / "monitor.sock")
        self.watch(self.monitor.descriptor)
        try:
            self._open_tcp(keys)
            self._bind_ipc(self.local_clients, run_dir / "client.sock", 0o660)
            self._bind_ipc(self.agent, run_dir / "control.sock", 0o600)
        except CannotListen:
            self.close()
            raise
        for socket in (self.local_clients, self.agent):
            self._watch(int(socket.FD), socket)

    def _open_tcp(self, keys: DaemonKeys | None) -> None:
        """Raises CannotListen."""
        self.keys = keys
        self.authenticator.set_keys(keys)
        self._dealers: dict[tuple[str, str], tuple[zmq.Socket[bytes], SocketMonitor]] = {}  # by node and address
        self._publisher = self._socket(zmq.PUB, 2 * self._queue_max, PEER_FRAME_BYTES_MAX)
        self.peers = self._socket(zmq.ROUTER, PEER_QUEUE_MAX, PEER_FRAME_BYTES_MAX)
        self.clients = self._router(CLIENT_QUEUE_MAX, self._queue_max)
        self.published = self._socket(zmq.SUB, self._queue_max, PEER_FRAME_BYTES_MAX)
        self.published.subscribe(b"")
        self._node_keys = ClientKeys(public_key_of(keys.node), keys.node) if keys else None
        if self._node_keys:
            encrypt_connection(self.published, self._node_keys)
        self._subscription_events = SocketMonitor(self._context, self.published, FAILED_PROTOCOL | FAILED_AUTH)
        for socket, domain, port in (
            (self._publisher, PEERS, "log port"),
            (self.peers, PEERS, "peers' port"),
            (self.clients, CLIENTS, "clients' port"),
        ):
            if keys:
                encrypt_listener(socket, keys, domain)
            admits = self._admits if socket is self.clients else None
            events = self.authenticator.watch(socket, port, keys is not None, admits, self._port + 2)
            self._watch(int(events.FD), events)
        for address in self._links:
            self._bind_tcp(self._publisher, address, self._port)
            self._bind_tcp(self.peers, address, self._port + 1)
        for address in self._own_addresses:
            self._bind_tcp(self.clients, address, self._port + 2)
        for socket in (self.published, self.peers, self.clients):
            self._watch(int(socket.FD), socket)

    def _admits(self, address: str, connections: int) -> bool:
        """The nodes always get in: their gateways, and root's foodctl. Another client tries again by itself."""
        if connections <= self._connections_max or address in ("127.0.0.1", *self._own_addresses):
            return True
        return any(address in links for links in self._peer_links.values())

    def change_keys(self, keys: DaemonKeys | None) -> list[str]:
        """Closes and reopens every tcp socket. Answers on their way to clients are lost.

        Raises CannotListen. Returns errors as `set_client_addresses` does.
        """
        peers = {node: ",".join(links) for node, links in self._peer_links.items()}
        client_addresses = sorted(self._client_addresses)
        self.set_peers({})
        for socket in (self.published, self.peers, self.clients, *self.authenticator.listeners):
            self._unwatch(socket)
        self.authenticator.unwatch_all()
        self._subscription_events.close()
        for socket in (self.published, self.peers, self.clients, self._publisher):
            socket.close(0)
        self._client_addresses.clear()
        self._open_tcp(keys)
        self.set_peers(peers)
        deadline = time.monotonic() + BIND_PATIENCE_S
        while (errors := self.set_client_addresses(client_addresses)) and time.monotonic() < deadline:
            time.sleep(0.05)  # ZeroMQ's own thread may still be closing the old listeners
        return errors

    # --- Opening sockets ---

    def _router(self, answers_max: int, requests_max: int) -> zmq.Socket[bytes]:
        socket = self._socket(zmq.ROUTER, answers_max, FRAME_BYTES_MAX)
        socket.setsockopt(zmq.RCVHWM, requests_max)
        enable_keepalive(socket, DEAD_CLIENT_MS)
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)  # an answer that cannot be delivered is an error, which is counted
        return socket

    def _socket(self, kind: int, queue_max: int, frame_bytes_max: int) -> zmq.Socket[bytes]:
        socket = self._context.socket(kind)
        for option, value in _SOCKET_OPTIONS.items():
            socket.setsockopt(option, value)
        enable_keepalive(socket, DEAD_PEER_MS)
        socket.setsockopt(zmq.SNDHWM, queue_max)
        socket.setsockopt(zmq.RCVHWM, queue_max)
        socket.setsockopt(zmq.MAXMSGSIZE, frame_bytes_max)
        socket.setsockopt(zmq.BACKLOG, BACKLOG)
        return socket

    def _bind_tcp(self, socket: zmq.Socket[bytes], address: str, port: int) -> None:
        """Tries for a while: the kernel may not have freed the port of a daemon that was just killed."""
        deadline = time.monotonic() + BIND_PATIENCE_S
        while True:
            try:
                if len(self._links) > 1:
                    _bind_ahead(socket, address, port)  # the interface of one of them may be down
                else:
                    socket.setsockopt(zmq.IPV6, int(":" in address))
                    socket.bind(f"tcp://{_bracketed(address)}:{port}")
                return
            except (zmq.ZMQError, OSError) as error:
                if time.monotonic() >= deadline or error.errno not in (zmq.EADDRINUSE, zmq.EADDRNOTAVAIL):
                    raise CannotListen(_bind_error(address, port, error)) from None
                time.sleep(0.05)

    def _bind_ipc(self, socket: zmq.Socket[bytes], path: Path, mode: int) -> None:
        try:
            path.unlink(missing_ok=True)
            socket.bind(f"ipc://{path}")
            os.chmod(path, mode)
        except (OSError, zmq.ZMQError) as error:
            raise CannotListen(f"cannot listen on {path}: {error}; the run directory must be writable") from None

    def set_links(self, address: str) -> list[str]:
        """This node's addresses have changed. Returns what went wrong, and never waits.

        It goes on listening on the former ones, because the other nodes learn of the change at other moments.
        """
        links, errors = address.split(","), []
        self.endpoint = f"{_bracketed(links[0])}:{self._port + 2}"
        self._unchecked |= {self.peers, self.clients}
        for link in (link for link in links if link not in self._links):
            serves_clients = link in (*self._own_addresses, *self._client_addresses)
            try:
                for offset, socket in enumerate((self._publisher, self.peers, self.clients)[: 3 - serves_clients]):
                    _bind_ahead(socket, link, self._port + offset)
            except (zmq.ZMQError, OSError) as error:
                errors.append(_bind_error(link, self._port + offset, error))
                continue
            self._links.append(link)
            self._own_addresses = [*dict.fromkeys([*self._own_addresses, link])]
            self._client_addresses.discard(link)
        return errors

    def set_client_addresses(self, addresses: Sequence[str]) -> list[str]:
        """Listens for clients on these addresses as well, and no longer on earlier ones. Returns what went wrong.

        The machine need not have the addresses yet. Never waits, because the daemon may be running.
        """
        port, errors = self._port + 2, []
        wanted = set(addresses) - set(self._own_addresses)
        self._unchecked.add(self.clients)
        for address in sorted(self._client_addresses - wanted):
            self.clients.setsockopt(zmq.IPV6, int(":" in address))  # else ZeroMQ knows an address by one spelling only
            self.clients.unbind(f"tcp://{_bracketed(address)}:{port}")
            self._client_addresses.discard(address)
        for address in sorted(wanted - self._client_addresses):
            try:
                _bind_ahead(self.clients, address, port)
                self._client_addresses.add(address)
            except (zmq.ZMQError, OSError) as error:
                errors.append(_bind_error(address, port, error))
        return errors

    # --- Connections to other nodes ---

    def set_peers(self, addresses: Mapping[str, str]) -> None:
        """Connects to every node in `addresses`, and disconnects from all others.

        By node: its IP address, or several, separated by commas.
        """
        wanted = {node: links.split(",") for node, links in addresses.items()}
        for node in [node for node, links in self._peer_links.items() if wanted.get(node) != links]:
            for address in self._peer_links.pop(node):
                self._disconnect(node, address)
            self._use(node, None)
            self._fetched.pop(node, None)
        for node, links in wanted.items():
            if node not in self._peer_links:
                self._peer_links[node] = links
                for address in links:
                    self._connect(node, address)
                self._use(node, links[0])

    def _use(self, node: str, address: str | None) -> None:
        """From now on this node is reached at this address. None: not at all."""
        former = self._address_in_use.pop(node, None)
        # A new node may have the address of a member that it replaces, and both share one subscription.
        if former and former not in self._address_in_use.values():
            self._unsubscribe(former)
        if address:
            self._address_in_use[node] = address
            self._subscribe(address)
        self._unchecked.add(self.published)

    def _connect(self, node: str, address: str) -> None:
        dealer = self._socket(zmq.DEALER, PEER_QUEUE_MAX, PEER_FRAME_BYTES_MAX)
        dealer.setsockopt(zmq.IMMEDIATE, 1)  # queue nothing while the node is not connected
        first, *others = self._peer_links[node]
        if others:
            enable_keepalive(dealer, DEAD_LINK_MS)
        if address != first:
            dealer.setsockopt(zmq.RECONNECT_IVL, SPARE_RECONNECT_MS)
            dealer.setsockopt(zmq.RECONNECT_IVL_MAX, SPARE_RECONNECT_MS)
        if self._node_keys:
            encrypt_connection(dealer, self._node_keys)
        self._dealers[node, address] = dealer, SocketMonitor(self._context, dealer, FAILED_PROTOCOL | FAILED_AUTH)
        _connect_tcp(dealer, address, self._port + 1)

    def _subscribe(self, address: str) -> None:
        _connect_tcp(self.published, address, self._port)

    def _disconnect(self, node: str, address: str) -> None:
        dealer, events = self._dealers.pop((node, address))
        events.close()
        dealer.close(0)

    def _unsubscribe(self, address: str) -> None:
        try:
            self.published.disconnect(f"tcp://{_bracketed(address)}:{self._port}")
        except zmq.ZMQError as error:
            if error.errno != errno.ENOENT:  # ZeroMQ has already given this connection up
                raise

    def reconnect_failed(self, now_ms: int) -> None:
        """Connects again where a handshake failed. ZeroMQ does not try again, but the other node may only be a moment
        behind with a change of keys."""
        if now_ms - self._reconnected_ms < RECONNECT_MS:
            return
        self._reconnected_ms = now_ms
        for (node, address), (dealer, events) in list(self._dealers.items()):
            dealer.getsockopt(_EVENTS)  # frees what ZeroMQ keeps of lost connections, also on a link that is not in use
            if list(events.take()):
                self._disconnect(node, address)
                self._connect(node, address)
        failed = {endpoint for _, _, endpoint in self._subscription_events.take()}
        for address in self._address_in_use.values():
            if f"tcp://{_bracketed(address)}:{self._port}" in failed:
                self._unsubscribe(address)
                self._subscribe(address)
                self._unchecked.add(self.published)

    def client_endpoint(self, node: str) -> str | None:
        """Where clients reach `node`, if its address is known.

        That is the first link that works, whichever one is in use: a later one is often a cable between the nodes.
        """
        if node not in self._peer_links:
            return None
        return f"{_bracketed(self._working_link(node) or self._peer_links[node][0])}:{self._port + 2}"

    def _working_link(self, node: str) -> str | None:
        """The first of the node's addresses whose connection would take a message."""
        for address in self._peer_links[node]:
            if int(self._dealers[node, address][0].getsockopt(_EVENTS)) & _WRITABLE:
                return address
        return None

    # --- Receiving ---

    def watch(self, descriptor: int) -> None:
        """From now on `wait` also reports this file descriptor."""
        self._watch(descriptor, descriptor)

    def _watch(self, descriptor: int, reported: zmq.Socket[bytes] | int) -> None:
        self._epoll.register(descriptor, select.EPOLLIN)
        self._watched[descriptor] = reported
        if isinstance(reported, zmq.Socket):
            self._unchecked.add(reported)

    def _unwatch(self, socket: zmq.Socket[bytes]) -> None:
        self._epoll.unregister(int(socket.FD))
        del self._watched[int(socket.FD)]
        self._unchecked.discard(socket)

    def wait(self, wait_s: float) -> set[zmq.Socket[bytes] | int]:
        """Sleeps until something arrives, or for `wait_s`. Returns the sockets and descriptors that may be readable.

        Also lets the authenticator do its work. This costs a tenth of zmq.Poller, which asks every socket twice. The
        price: a socket's descriptor signals new messages only once, and any call on the socket may swallow the signal.
        So every socket that was used since the last call is asked before the sleep.
        """
        unchecked = self._unchecked = {*filter(_readable, self._unchecked)}
        found: set[zmq.Socket[bytes] | int] = {*unchecked}
        for descriptor, _ in self._poll(0 if found else wait_s):
            found.add(one := self._watched.get(descriptor, descriptor))
            if not isinstance(one, int):
                unchecked.add(one)
        return found - self.authenticator.handle(found)

    def receive(self, socket: zmq.Socket[bytes], unread: ReplyBacklog | None = None) -> Iterator[list[bytes]]:
        """As the function. A socket that was found empty will signal its next message, so `wait` need not ask it."""
        if (yield from receive(socket, unread)):
            self._unchecked.discard(socket)

    def _poll(self, wait_s: float) -> list[tuple[int, int]]:
        """epoll's events. Under load it polls for a moment before it sleeps."""
        poll, began_s, events = self._epoll.poll, time.monotonic(), []
        if self._short_waits >= LOADED_WAITS and began_s >= self._spins_from_s:
            spin_until_s = began_s + min(SPIN_S, wait_s)
            while not (events := poll(0, EVENTS_MAX)) and time.monotonic() < spin_until_s:
                os.sched_yield()
            if time.monotonic() - began_s > SHORT_WAIT_S:  # another program has taken the processor, and kept it
                self._spins_from_s = began_s + SPIN_PAUSE_S
        events = events or poll(wait_s, EVENTS_MAX)
        self._short_waits = self._short_waits + 1 if time.monotonic() - began_s < SHORT_WAIT_S else 0
        return events

    # --- Sending: never waits ---

    def reply(
        self, socket: ClientSocket, route: list[bytes], frame: bytes, reader: ClientBacklog | None = None
    ) -> bool:
        """Answers a request that came with `route`. Returns False if the client is gone or does not read."""
        if isinstance(socket, sockets.socket):
            return gateway_socket.reply(socket, frame)
        if socket.closed:
            return False  # the request came before the keys were changed
        self._unchecked.add(socket)
        if reader is None:
            return _send(socket, [*route, frame])
        if self.reply_backlog.is_over_hard_limit(reader):
            return False
        if len(route) > 1:
            reader.unmarked += sum(MESSAGE_BYTES + len(part) for part in route)
        return _send(socket, [*route, self.reply_backlog.outgoing(reader, frame)])

    def disconnect_stalled(self) -> int:
        """To be called every tick. Returns how many clients it has disconnected."""
        return self.reply_backlog.tick(self._local_path)

    def publish(self, frame: bytes) -> None:
        self._published += 1
        if self._published % PUBLISHED_BETWEEN_LOOKS == 0:
            # Else the socket learns only once a millisecond what has left, and takes its short queue for full.
            self._publisher.getsockopt(_EVENTS)
        _send(self._publisher, [frame])

    def send(self, node: str, frame: bytes) -> str | None:
        """Drops the frame if the connection does not take it. If another link works then, returns its address.

        That one is used from now on, until it fails, too: going back would only lose messages again.
        """
        address = self._address_in_use.get(node)
        if address is None:
            return None
        outgoing: bytes | zmq.Frame = frame
        if len(frame) >= MARK_BYTES:
            waiting = self._fetched[node] = [tracker for tracker in self._fetched.get(node, ()) if not tracker.done]
            if len(waiting) >= FETCHED_QUEUE_MAX:
                return None
            outgoing = zmq.Frame(frame, track=True, copy=False)
            waiting.append(zmq.MessageTracker(outgoing))
        if _send(self._dealers[node, address][0], [outgoing]):
            return None
        other = self._working_link(node)
        if other in (None, address):
            return None
        self._use(node, other)
        return other

    def close(self) -> None:
        """Gives the last messages to other nodes a moment to leave."""
        self._epoll.close()
        self.gateway.close()
        self.monitor.close()
        for connection in self._dealers.values():
            connection[0].close(LAST_MESSAGES_MS)
        self._context.destroy(linger=0)
        atexit.unregister(self._context.destroy)


def _start_tracker() -> None:
    """Starts pyzmq's thread for tracked messages: later, memory may be short. A limit on data counts threads' stacks,
    so it gets a small one, and a context without a thread for the network."""
    if not garbage.gc.is_alive():
        garbage.gc.context = zmq.Context(io_threads=0)
        usual = threading.stack_size(TRACKER_STACK_BYTES)
        zmq.Frame(b"first", track=True, copy=False)
        threading.stack_size(usual)


def _bind_ahead(socket: zmq.Socket[bytes], address: str, port: int) -> None:
    """Binds to an address that this machine may get later, such as a virtual one.

    ZeroMQ has no option for that, but takes a listener that was made with it.
    """
    six = ":" in address
    with sockets.socket(sockets.AF_INET6 if six else sockets.AF_INET, sockets.SOCK_STREAM) as listener:
        listener.setsockopt(sockets.SOL_SOCKET, sockets.SO_REUSEADDR, 1)
        if six:
            listener.setsockopt(sockets.IPPROTO_IPV6, IPV6_FREEBIND, 1)
        else:
            listener.setsockopt(sockets.IPPROTO_IP, IP_FREEBIND, 1)
        listener.bind((address, port))
        listener.listen(BACKLOG)
        listener.setblocking(False)
        socket.setsockopt(zmq.IPV6, int(six))
        socket.setsockopt(zmq.USE_FD, listener.fileno())
        try:
            socket.bind(f"tcp://{_bracketed(address)}:{port}")
            listener.detach()  # ZeroMQ closes it
        finally:
            socket.setsockopt(zmq.USE_FD, -1)


def _connect_tcp(socket: zmq.Socket[bytes], address: str, port: int) -> None:
    socket.setsockopt(zmq.IPV6, int(":" in address))
    socket.connect(f"tcp://{_bracketed(address)}:{port}")


def _send(socket: zmq.Socket[bytes], frames: list[bytes | zmq.Frame]) -> bool:
    """Returns False if there is no room for the message, or nobody to take it.

    Sends part by part, which costs half as much as send_multipart. Only the first part can find no room. If a later one
    ever did, the next message would go to the wrong client: that error is not caught, and ends the process.
    """
    last = len(frames) - 1
    try:
        socket.send(frames[0], _MORE if last else _NOBLOCK)
    except zmq.ZMQError as error:
        if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
            raise
        return False
    for number in range(1, last + 1):
        socket.send(frames[number], _MORE if number < last else _NOBLOCK)
    return True


def receive(socket: zmq.Socket[bytes], unread: ReplyBacklog | None = None) -> Generator[list[bytes], None, bool]:
    """The messages that have arrived, up to a batch. One with too long a route is dropped, and yielded as [b""].

    ZeroMQ has all parts of such a message in memory before it shows the first. `unread` learns clients' connections.
    Returns whether the socket is empty.
    """
    recv, get = socket.recv, socket.getsockopt
    size = 0
    if get(_RCVMORE) and not _skip(socket):  # the last turn did not get to its end
        return False
    for number in range(BATCH_MAX):
        # Receiving from an empty socket raises an exception, which costs as much as asking a few times. So a socket
        # that holds one or two messages is asked after each.
        if 0 < number < POLLED_MAX and not _readable(socket):
            return True
        try:
            frames = [recv(_NOBLOCK)]
        except zmq.Again:
            return True
        reader = None
        if unread is not None:
            # The first part is the routing id, which libzmq 4.3.4 may give without its connection's properties.
            second, reader = recv(_NOBLOCK, copy=False), unread.reader(socket, frames[0])
            frames.append(second.bytes)
            reader.descriptor, reader.origin = second.get(_SRCFD), second
        while get(_RCVMORE):
            if len(frames) > ROUTE_PARTS_MAX or len(frames[-1]) > ROUTE_PART_BYTES_MAX:
                while not _skip(socket) and unread is None:
                    pass  # ZeroMQ aborts if we close a connection in the middle of a message, as we do with peers'
                yield [b""]
                return False
            frames.append(recv(_NOBLOCK))
        try:
            yield frames
        finally:
            if reader:
                reader.origin = _NO_ORIGIN  # or each client that has ever asked would keep its last request in memory
        size += len(frames[-1])
        if size >= BATCH_BYTES_MAX:
            break
    return False


def _skip(socket: zmq.Socket[bytes]) -> bool:
    """Drops a batch of the present message's parts. Returns whether that was all."""
    for _ in range(BATCH_MAX):
        socket.recv(_NOBLOCK, copy=False)
        if not socket.getsockopt(_RCVMORE):
            return True
    return False


def _readable(socket: zmq.Socket[bytes]) -> bool:
    return bool(int(socket.getsockopt(_EVENTS)) & _READABLE)


def _bracketed(address: str) -> str:
    return f"[{address}]" if ":" in address else address


def _bind_error(address: str, port: int, error: zmq.ZMQError | OSError) -> str:
    if error.errno == zmq.EADDRINUSE:
        remedy = "another program, or another resource's food, has that port: choose another `port`"
    elif error.errno == zmq.EADDRNOTAVAIL:
        remedy = "that address is not one of this node's: check `address` or Corosync's node list"
    else:
        remedy = "check `address` and `port`"
    # The error's own text would repeat the address.
    return f"cannot listen on {address}:{port}: {zmq.strerror(error.errno or 0)}; {remedy}"
