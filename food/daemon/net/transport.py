"""The daemon's ZeroMQ sockets. They send and receive frames without decoding them.

    published      SUB     connected to the PUB socket of every node, tcp base port: what the primary publishes
    peers          ROUTER  tcp base port + 1: messages from one node; a DEALER for each node sends them
    clients        ROUTER  tcp base port + 2, also on further addresses
    local_clients  ROUTER  ipc client.sock: clients on this machine
    agent          ROUTER  ipc control.sock: the resource agent
    monitor                monitor.sock, without ZeroMQ: monitor_socket.py
    gateway                gateway.sock, without ZeroMQ: gateway_socket.py

All tcp sockets use CURVE unless there are no keys, and authenticator.py decides who may connect. The ipc sockets are
protected by their files' permissions. Between nodes a DEALER only sends and a ROUTER only receives, so no message
depends on the identity of a connection that may be closed. Any message between nodes may be lost silently: the protocol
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
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeAlias

import zmq
import zmq.backend
from zmq.utils import garbage

from food.core.memory_budget import LARGE, MemoryBudget
from food.daemon.memory.reply_backlog import HARD_LIMIT, MESSAGE_BYTES, TRACKING_BYTES, ClientBacklog, ReplyBacklog
from food.daemon.net import gateway_socket
from food.daemon.net.authenticator import CLIENTS, PEERS, Authenticator, Listener, encrypt_listener
from food.daemon.net.monitor_socket import MonitorSocket
from food.daemon.net.wire import PEER_FRAME_BYTES_MAX
from food.shared.host import memory
from food.shared.net.keepalive import enable_keepalive
from food.shared.security.curve import FAILED_AUTH, FAILED_PROTOCOL, SocketMonitor, encrypt_connection, public_key_of
from food.shared.security.encryption_keys import ClientKeys, DaemonKeys
from food.shared.wire.codec import FRAME_BYTES_MAX

# Limits on what one loop iteration receives from a socket. An iteration must end well before the watchdog timeout.
BATCH_MAX = 1_000
BATCH_BYTES_MAX = 4 * 1024 * 1024
PEER_QUEUE_MAX = 1_000
CLIENT_QUEUE_MAX = 50_000  # replies; reply_backlog.py also limits them in bytes
# ZeroMQ cannot limit queued requests and published entries in bytes. So a connection queues as many maximum-size
# messages as fit into memory / QUEUE_MEMORY_DIVISOR, clamped to these bounds. The rest waits in the kernel.
QUEUE_MEMORY_DIVISOR, QUEUE_MIN, QUEUE_MAX = 16, 8, 128
PUBLISHED_BETWEEN_POLLS = 4
LARGE_FRAMES_MAX = 4  # large messages queued per peer; it fetches one at a time, so more would be duplicates
ROUTE_PARTS_MAX, ROUTE_PART_BYTES_MAX = 16, 255  # routing frames before a message; each proxy adds one
TRACKER_STACK_BYTES = 256 * 1024
AGENT_QUEUE_MAX = 100
POLLED_MAX = 3  # poll before each of the first messages; after that, receiving until EAGAIN is cheaper
BIND_TIMEOUT_S = 3.0
BACKLOG = 1024
# Under load, the loop busy-polls this long before it sleeps. Waking a CPU that went idle between two steps of a write
# costs more than the step, especially in a VM. Other processes take precedence (sched_yield).
SPIN_S = 0.000_2
LOADED_WAITS, SHORT_WAIT_S = 8, 0.001  # this many short waits in a row mean load; a heartbeat round has fewer
# How long to stop busy-polling after losing the CPU. A message wakes a sleeping process, but one that has yielded must
# wait for the other process's time slice to end.
SPIN_PAUSE_S = 0.25
EVENTS_MAX = 32  # per epoll call; more than the number of descriptors
HANDSHAKE_RETRY_MS = 1_000  # how often failed handshakes are retried; ZeroMQ does not retry them
# After a change of keys, the peers follow within moments. A whole second without them would begin a takeover.
QUICK_RETRY_MS, QUICK_RETRIES = 100, 20

# On a busy machine, simultaneous handshakes of all clients take this long. With a shorter timeout, they would all be
# aborted and restarted, and none would ever succeed.
HANDSHAKE_MS = 8_000
# A connection is closed after it has been dead, or the other end has not read, for this long.
DEAD_PEER_MS, DEAD_CLIENT_MS = 1_500, 5_000
DEAD_LINK_MS = 700  # shorter if there is another link, so that a primary switches before it is isolated (1,500 ms)
SPARE_RECONNECT_MS = 2_000  # for all links but the first, so that the first reconnects first after a restart

# Linux's options for binding to an address that this machine does not have yet. Python has no names for them.
IP_FREEBIND, IPV6_FREEBIND = 15, 78
LAST_MESSAGES_MS = 100  # how long an exiting daemon waits for its last messages to be sent

# Plain integers: pyzmq's enums took a third of the time to receive a message.
_NOBLOCK = int(zmq.NOBLOCK)
_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
_SRCFD, _NO_ORIGIN = int(zmq.SRCFD), zmq.Frame()
_EVENTS, _READABLE, _WRITABLE, _RCVMORE = int(zmq.EVENTS), int(zmq.POLLIN), int(zmq.POLLOUT), int(zmq.RCVMORE)
# `zmq.Socket.send` only adds options for draft socket types to this method, and doubles its cost.
_send_part = zmq.backend.Socket.send
# `zmq.Socket` has a `__getattr__`, which makes every lookup of a method slow.
_receive_part: Callable[..., Any] = zmq.backend.Socket.recv
_getsockopt: Callable[..., Any] = zmq.backend.Socket.get

# Tuned for a LAN: connection attempts time out early, so that a repaired network is used at once instead of after TCP's
# exponential backoff.
_SOCKET_OPTIONS = {
    zmq.LINGER: 0,
    zmq.CONNECT_TIMEOUT: 1000,
    zmq.HANDSHAKE_IVL: HANDSHAKE_MS,  # the kernel accepts connections for a stopped process, which never responds
    zmq.RECONNECT_IVL: 20,
    zmq.RECONNECT_IVL_MAX: 40,  # a restarted node hears no reply until its peers have connected to it again
}

ClientSocket: TypeAlias = "zmq.Socket[bytes] | sockets.socket"


class CannotListen(Exception):
    """An address cannot be bound. The message names the address and the remedy."""


class Transport:
    """Owns the daemon's sockets to peers, clients, the gateway and the agent, and waits for input on them."""

    def __init__(
        self,
        address: str,
        port: int,
        run_dir: Path,
        *,
        keys: DaemonKeys | None,
        budget: MemoryBudget = LARGE,
        has_peers: bool = True,
    ):
        """Open and bind all sockets.

        `address` is this node's address, or a comma-separated list with one per link. Without `keys`, all traffic is
        plaintext. Without `has_peers`, only the clients' port is opened, and `address` may be a wildcard.

        Raises CannotListen.
        """
        _start_tracker_thread()  # pyzmq's, which reports when a zero-copy message has been sent
        self._context = zmq.Context()
        # Run before pyzmq's own exit handler, which frees tracked messages even if ZeroMQ is still sending them.
        atexit.register(self._context.destroy, 0)
        self.reply_backlog = ReplyBacklog(budget.replies)
        self._queue_max = min(QUEUE_MAX, max(QUEUE_MIN, budget.memory // QUEUE_MEMORY_DIVISOR // FRAME_BYTES_MAX))
        self.connections_max = memory.connections_max(budget.memory)
        self._broadcast_count = 0  # messages sent on the PUB socket
        self._large_frames: dict[str, list[zmq.MessageTracker]] = {}  # by node: large messages not yet sent
        self._local_path = str(run_dir / "client.sock")
        self._epoll = select.epoll()
        self._short_waits = 0  # consecutive; many of them mean load, under which `_poll` spins before it sleeps
        self._spin_paused_until_s = 0.0
        self._epoll_sources: dict[int, zmq.Socket[bytes]] = {}  # by descriptor; `wait` returns any other as it is
        self._maybe_readable: set[zmq.Socket[bytes]] = set()  # `wait` checks these, as epoll may miss their input
        self._links = address.split(",")  # this node's address on each Corosync link
        self._base_port = port  # for broadcasts of the log; + 1 is for messages from peers, + 2 for clients
        self.endpoint = f"{_bracketed(self._links[0])}:{port + 2}"  # where clients reach this node
        self._has_peers = has_peers
        adds_loopback = has_peers and not address.startswith("127.")
        self._own_addresses = [*self._links, "127.0.0.1"] if adds_loopback else [*self._links]
        self._client_addresses: set[str] = set()  # additional addresses, for clients only
        self._peer_links: dict[str, list[str]] = {}  # by node: its address on each link
        self._address_in_use: dict[str, str] = {}  # by node: the link on which messages are sent to it
        self._handshakes_retried_ms = 0
        self._quick_retries_left = 0
        # By address. They outlast a change of keys, because a peer would take a refused probe for this daemon's exit.
        self._log_listeners: dict[str, sockets.socket] = {}
        # Create this before any bind: without an authenticator, ZeroMQ would accept every client.
        self.authenticator = Authenticator(self._context)
        self._add_to_epoll(self.authenticator.zap)
        self.local_clients = self._create_router(CLIENT_QUEUE_MAX, self._queue_max)
        self.agent = self._create_router(AGENT_QUEUE_MAX, AGENT_QUEUE_MAX)
        self.gateway = gateway_socket.GatewaySocket(self._epoll)
        with suppress(OSError):  # the gateway is only slower without it
            self.gateway.listen(run_dir / "gateway.sock")
        self.monitor = MonitorSocket()  # the agent's fallback for monitor actions, without ZeroMQ
        with suppress(OSError):  # without it, an agent that lacks its libraries fails its monitor
            self.monitor.bind(run_dir / "monitor.sock")
        self.add_to_wait_set(self.monitor.descriptor)
        try:
            self._open_tcp(keys)
            self._bind_ipc(self.local_clients, run_dir / "client.sock", 0o660)
            self._bind_ipc(self.agent, run_dir / "control.sock", 0o600)
        except CannotListen:
            self.close()
            raise
        for socket in (self.local_clients, self.agent):
            self._add_to_epoll(socket)

    def _open_tcp(self, keys: DaemonKeys | None) -> None:
        """Create and bind the TCP sockets, encrypted with `keys` if there are any. Raises CannotListen.

        The base port broadcasts the log, base + 1 receives messages from peers, and base + 2 serves clients.
        """
        self.keys = keys
        self.authenticator.set_keys(keys)
        self._dealers: dict[tuple[str, str], tuple[zmq.Socket[bytes], SocketMonitor]] = {}  # by node and address
        self._publisher = self._create_socket(zmq.PUB, 2 * self._queue_max, PEER_FRAME_BYTES_MAX)
        self.peers = self._create_socket(zmq.ROUTER, PEER_QUEUE_MAX, PEER_FRAME_BYTES_MAX)
        self.clients = self._create_router(CLIENT_QUEUE_MAX, self._queue_max)
        self.published = self._create_socket(zmq.SUB, self._queue_max, PEER_FRAME_BYTES_MAX)  # from peers' PUB
        self.published.subscribe(b"")
        self._node_keys = ClientKeys(public_key_of(keys.node), keys.node) if keys else None
        if self._node_keys:
            encrypt_connection(self.published, self._node_keys)
        self._subscription_events = SocketMonitor(self._context, self.published, FAILED_PROTOCOL | FAILED_AUTH)
        if keys:
            for socket, domain in ((self._publisher, PEERS), (self.peers, PEERS), (self.clients, CLIENTS)):
                encrypt_listener(socket, keys, domain)
        # The log port is not watched, because probes look like failed handshakes. A wrong key shows on the peers' port.
        self._peer_listener = Listener("peers' port", keys is not None, None, self._base_port + 1)
        self._client_listener = Listener("clients' port", keys is not None, self._admits, self._base_port + 2)
        self._add_to_epoll(self.authenticator.watch(self.peers, self._peer_listener))
        self._add_to_epoll(self.authenticator.watch(self.clients, self._client_listener))
        for address in self._links if self._has_peers else ():
            self._bind_tcp(self.peers, address, self._base_port + 1)  # first, because it needs the address to exist
            self._bind_tcp(self._publisher, address, self._base_port)
        for address in self._own_addresses:
            self._bind_tcp(self.clients, address, self._base_port + 2)
        for socket in (self.published, self.peers, self.clients):
            self._add_to_epoll(socket)

    @property
    def context(self) -> zmq.Context[zmq.Socket[bytes]]:
        return self._context

    def set_budget(self, budget: MemoryBudget) -> None:
        """Apply a new budget to replies and connections. The sockets' queue lengths stay until the next start."""
        self.reply_backlog.bytes_max = budget.replies
        self.connections_max = memory.connections_max(budget.memory)

    @property
    def client_count(self) -> int:
        """The number of connections to the client port."""
        return self._client_listener.open_count

    @property
    def peer_connection_count(self) -> int:
        """The number of connections to the peers' port."""
        return self._peer_listener.open_count

    def log_addresses(self, node: str) -> list[tuple[str, int]]:
        """Return the address and number of the node's log port on each link."""
        return [(address, self._base_port) for address in self._peer_links.get(node, ())]

    def _admits(self, address: str, connections: int) -> bool:
        """Return whether to accept a new client connection from `address`, given the number that are open.

        Cluster nodes (their gateways and root's foodctl) are exempt from the limit. Other clients retry automatically.
        """
        if connections <= self.connections_max or address in ("127.0.0.1", *self._own_addresses):
            return True
        return any(address in links for links in self._peer_links.values())

    def change_keys(self, keys: DaemonKeys | None) -> list[str]:
        """Close and reopen every TCP socket with new keys. Replies still in flight to clients are lost.

        Return an error message for each additional client address that could not be bound again. Raises CannotListen if
        one of the node's own addresses cannot be bound.
        """
        peers = {node: ",".join(links) for node, links in self._peer_links.items()}
        client_addresses = sorted(self._client_addresses)
        self.set_peers({})
        for socket in (self.published, self.peers, self.clients, *self.authenticator.listeners):
            self._remove_from_epoll(socket)
        self.authenticator.unwatch_all()
        self._subscription_events.close()
        for socket in (self.published, self.peers, self.clients, self._publisher):
            socket.close(0)
        self._client_addresses.clear()
        self._open_tcp(keys)
        self.set_peers(peers)
        self._quick_retries_left = QUICK_RETRIES
        deadline = time.monotonic() + BIND_TIMEOUT_S
        while (errors := self.set_client_addresses(client_addresses)) and time.monotonic() < deadline:
            time.sleep(0.05)  # ZeroMQ's own thread may still be closing the old listeners
        return errors

    # --- Opening sockets ---

    def _create_router(self, replies_max: int, requests_max: int) -> zmq.Socket[bytes]:
        socket = self._create_socket(zmq.ROUTER, replies_max, FRAME_BYTES_MAX)
        socket.setsockopt(zmq.RCVHWM, requests_max)
        enable_keepalive(socket, DEAD_CLIENT_MS)
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)  # raise on an undeliverable reply, so that it is counted
        return socket

    def _create_socket(self, kind: int, queue_max: int, frame_bytes_max: int) -> zmq.Socket[bytes]:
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
        """Bind a socket to a TCP address, or raise CannotListen.

        Retry for up to BIND_TIMEOUT_S, because the kernel may not have freed the port of a daemon that was just
        killed.
        """
        deadline = time.monotonic() + BIND_TIMEOUT_S
        while True:
            try:
                if len(self._links) > 1 or socket is self._publisher:
                    self._bind_nonlocal(socket, address, port)  # the interface of one link may be down
                else:
                    socket.setsockopt(zmq.IPV6, int(":" in address))
                    socket.bind(f"tcp://{_bracketed(address)}:{port}")
                return
            except (zmq.ZMQError, OSError) as error:
                if time.monotonic() >= deadline or error.errno not in (zmq.EADDRINUSE, zmq.EADDRNOTAVAIL):
                    raise CannotListen(_bind_error(address, port, error)) from None
                time.sleep(0.05)

    def _bind_nonlocal(self, socket: zmq.Socket[bytes], address: str, port: int) -> None:
        """Bind to an address that this machine may not have yet, such as a virtual IP.

        ZeroMQ has no such option, but accepts a listening socket that was created with it.
        """
        is_log_port = socket is self._publisher
        if is_log_port and address not in self._log_listeners:
            self._log_listeners[address] = _listen_nonlocal(address, port)
        with self._log_listeners[address].dup() if is_log_port else _listen_nonlocal(address, port) as listener:
            socket.setsockopt(zmq.IPV6, int(":" in address))
            socket.setsockopt(zmq.USE_FD, listener.fileno())
            try:
                socket.bind(f"tcp://{_bracketed(address)}:{port}")
                listener.detach()  # ZeroMQ closes it
            finally:
                socket.setsockopt(zmq.USE_FD, -1)

    def _bind_ipc(self, socket: zmq.Socket[bytes], path: Path, mode: int) -> None:
        try:
            path.unlink(missing_ok=True)
            socket.bind(f"ipc://{path}")
            os.chmod(path, mode)
        except (OSError, zmq.ZMQError) as error:
            raise CannotListen(f"cannot listen on {path}: {error}; the run directory must be writable") from None

    def set_links(self, address: str) -> list[str]:
        """Listen on any new addresses of this node, without blocking. Return an error message for each failure.

        `address` is a comma-separated list with one address per Corosync link. The former addresses stay bound, because
        the peers learn of the change at different times.
        """
        links, errors = address.split(","), []
        self.endpoint = f"{_bracketed(links[0])}:{self._base_port + 2}"  # where clients reach this node
        self._maybe_readable |= {self.peers, self.clients}
        for link in (link for link in links if link not in self._links):
            serves_clients = link in (*self._own_addresses, *self._client_addresses)
            unbound = (self._publisher, self.peers) if serves_clients else (self._publisher, self.peers, self.clients)
            try:
                for port, socket in enumerate(unbound, self._base_port):  # the sockets have consecutive ports
                    self._bind_nonlocal(socket, link, port)
            except (zmq.ZMQError, OSError) as error:
                errors.append(_bind_error(link, port, error))
                continue
            self._links.append(link)
            if link not in self._own_addresses:
                self._own_addresses.append(link)
            self._client_addresses.discard(link)
        return errors

    @property
    def addresses(self) -> list[str]:
        """All addresses on which this node listens for peers or clients."""
        return [*self._links, *sorted(self._client_addresses)]

    def set_client_addresses(self, addresses: Sequence[str]) -> list[str]:
        """Replace the additional addresses on which clients are served. Return an error message for each failure.

        The machine need not have the addresses yet. This never blocks, because the daemon may be serving.
        """
        port, errors = self._base_port + 2, []  # the clients' port
        additional = set(addresses) - set(self._own_addresses)
        self._maybe_readable.add(self.clients)
        for address in sorted(self._client_addresses - additional):
            # Otherwise ZeroMQ matches only one spelling of an address.
            self.clients.setsockopt(zmq.IPV6, int(":" in address))
            self.clients.unbind(f"tcp://{_bracketed(address)}:{port}")
            self._client_addresses.discard(address)
        for address in sorted(additional - self._client_addresses):
            try:
                self._bind_nonlocal(self.clients, address, port)
                self._client_addresses.add(address)
            except (zmq.ZMQError, OSError) as error:
                errors.append(_bind_error(address, port, error))
        return errors

    # --- Connections to other nodes ---

    def set_peers(self, addresses: Mapping[str, str]) -> None:
        """Connect to every node in `addresses`, and disconnect from all others.

        `addresses` maps a node name to its IP address, or to several separated by commas.
        """
        new_links = {node: links.split(",") for node, links in addresses.items()}
        for node in [node for node, links in self._peer_links.items() if new_links.get(node) != links]:
            for address in self._peer_links.pop(node):
                self._disconnect(node, address)
            self._use_link(node, None)
            self._large_frames.pop(node, None)
        for node, links in new_links.items():
            if node not in self._peer_links:
                self._peer_links[node] = links
                for address in links:
                    self._connect(node, address)
                self._use_link(node, links[0])

    def _use_link(self, node: str, address: str | None) -> None:
        """Send to and subscribe to `node` at `address` from now on. None stops using the node."""
        former = self._address_in_use.pop(node, None)
        # A new node may have the address of a member that it replaces, and both share one subscription.
        if former and former not in self._address_in_use.values():
            self._unsubscribe(former)
        if address:
            self._address_in_use[node] = address
            _connect_tcp(self.published, address, self._base_port)
        self._maybe_readable.add(self.published)

    def _connect(self, node: str, address: str) -> None:
        dealer = self._create_socket(zmq.DEALER, PEER_QUEUE_MAX, PEER_FRAME_BYTES_MAX)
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
        _connect_tcp(dealer, address, self._base_port + 1)

    def _disconnect(self, node: str, address: str) -> None:
        dealer, events = self._dealers.pop((node, address))
        events.close()
        dealer.close(0)

    def _unsubscribe(self, address: str) -> None:
        try:
            self.published.disconnect(f"tcp://{_bracketed(address)}:{self._base_port}")
        except zmq.ZMQError as error:
            if error.errno != errno.ENOENT:  # ZeroMQ has already dropped this connection
                raise

    def retry_failed_handshakes(self, now_ms: int) -> None:
        """Reconnect to the peers whose handshake failed, if that is due.

        ZeroMQ does not retry, but the peer may only be slightly behind in a key change.
        """
        if now_ms - self._handshakes_retried_ms < (QUICK_RETRY_MS if self._quick_retries_left else HANDSHAKE_RETRY_MS):
            return
        self._quick_retries_left = max(0, self._quick_retries_left - 1)
        self._handshakes_retried_ms = now_ms
        for (node, address), (dealer, events) in list(self._dealers.items()):
            dealer.getsockopt(_EVENTS)  # makes ZeroMQ free lost connections, even on an unused link
            if list(events.take()):  # only failed handshakes are monitored
                self._disconnect(node, address)
                self._connect(node, address)
        failed = {endpoint for _, _, endpoint in self._subscription_events.take()}
        for address in self._address_in_use.values():
            if f"tcp://{_bracketed(address)}:{self._base_port}" in failed:
                self._unsubscribe(address)
                _connect_tcp(self.published, address, self._base_port)
                self._maybe_readable.add(self.published)

    def client_endpoint(self, node: str) -> str | None:
        """Return the host:port at which clients reach `node`, or None if its address is unknown.

        This is the first working link, not necessarily the one in use: later links are often direct cables between
        nodes.
        """
        if node not in self._peer_links:
            return None
        return f"{_bracketed(self._working_link(node) or self._peer_links[node][0])}:{self._base_port + 2}"

    def node_at(self, address: str) -> str | None:
        """Return the other node that has a link with this address, if there is one."""
        return next((node for node, links in self._peer_links.items() if address in links), None)

    def connect_to_client_port(self, node: str) -> zmq.Socket[bytes] | None:
        """Return a new socket that is writable once it has connected to `node`, or None if the node is unknown.

        The caller closes it. Raises ZMQError if no descriptor is left.
        """
        if node not in self._peer_links:
            return None
        dealer = self._create_socket(zmq.DEALER, 1, FRAME_BYTES_MAX)
        dealer.setsockopt(zmq.IMMEDIATE, 1)
        dealer.setsockopt(zmq.RECONNECT_IVL, SPARE_RECONNECT_MS)
        dealer.setsockopt(zmq.RECONNECT_IVL_MAX, SPARE_RECONNECT_MS)
        if self._node_keys:
            encrypt_connection(dealer, self._node_keys)
        _connect_tcp(dealer, self._working_link(node) or self._peer_links[node][0], self._base_port + 2)
        return dealer

    def _working_link(self, node: str) -> str | None:
        """Return the node's first address whose connection is writable, or None."""
        for address in self._peer_links[node]:
            if int(self._dealers[node, address][0].getsockopt(_EVENTS)) & _WRITABLE:
                return address
        return None

    # --- Receiving ---

    def add_to_wait_set(self, descriptor: int) -> None:
        """Add a file descriptor to those that `wait` reports."""
        self._epoll.register(descriptor, select.EPOLLIN)

    def _add_to_epoll(self, socket: zmq.Socket[bytes]) -> None:
        self._epoll.register(int(socket.FD), select.EPOLLIN)
        self._epoll_sources[int(socket.FD)] = socket
        self._maybe_readable.add(socket)

    def _remove_from_epoll(self, socket: zmq.Socket[bytes]) -> None:
        self._epoll.unregister(int(socket.FD))
        del self._epoll_sources[int(socket.FD)]
        self._maybe_readable.discard(socket)

    def wait(self, wait_s: float) -> set[zmq.Socket[bytes] | int]:
        """Wait up to `wait_s` for input, and return the sockets and descriptors that may be readable.

        This also authenticates new connections. It costs a tenth as much as zmq.Poller, which queries every socket
        twice. However, a ZeroMQ descriptor is edge-triggered, and any call on the socket may consume the signal. So
        every socket used since the last call is checked before sleeping.
        """
        if unchecked := self._maybe_readable:
            unchecked = self._maybe_readable = {*filter(_readable, unchecked)}
        ready: set[zmq.Socket[bytes] | int] = {*unchecked}
        for descriptor, _ in self._poll(0 if ready else wait_s):
            if (socket := self._epoll_sources.get(descriptor)) is None:
                ready.add(descriptor)
            else:
                ready.add(socket)
                unchecked.add(socket)
        if self.authenticator.zap in ready or not ready.isdisjoint(self.authenticator.listeners):
            return ready - self.authenticator.handle(ready)
        return ready

    def wait_for_requests(self, descriptor: int, wait_ms: int) -> set[zmq.Socket[bytes] | int]:
        """Wait like `wait`, but only for the peers, the clients and `descriptor`. All other input stays unread."""
        polled = self.published, self.peers, self.clients, self.local_clients
        self._maybe_readable.update(polled)  # polling a socket may consume its signal
        sources: Any = (*polled, *self.gateway.by_descriptor, descriptor)  # pyzmq's types omit plain descriptors
        events: Any = zmq.zmq_poll([(source, _READABLE) for source in sources], wait_ms)
        return {source for source, _ in events}

    def receive(self, socket: zmq.Socket[bytes], backlog: ReplyBacklog | None = None) -> Iterator[list[bytes]]:
        """Yield a bounded batch of the multipart messages waiting on a socket, without blocking.

        If `backlog` is given, each client's connection is recorded in it. A socket that was found empty will signal its
        next message, so `wait` need not check it.
        """
        return receive(socket, backlog, socket is self.peers, self._maybe_readable)

    def _poll(self, wait_s: float) -> list[tuple[int, int]]:
        """Wait up to `wait_s` and return epoll's events. Under load, busy-poll briefly before sleeping."""
        poll, started_s, events = self._epoll.poll, time.monotonic(), []
        if self._short_waits >= LOADED_WAITS and started_s >= self._spin_paused_until_s:
            spin_until_s = started_s + min(SPIN_S, wait_s)
            while not (events := poll(0, EVENTS_MAX)) and time.monotonic() < spin_until_s:
                os.sched_yield()
            if time.monotonic() - started_s > SHORT_WAIT_S:  # another process kept the CPU after we yielded
                self._spin_paused_until_s = started_s + SPIN_PAUSE_S
        events = events or poll(wait_s, EVENTS_MAX)
        self._short_waits = self._short_waits + 1 if time.monotonic() - started_s < SHORT_WAIT_S else 0
        return events

    # --- Sending (non-blocking) ---

    def reply(
        self, socket: ClientSocket, route: list[bytes], frame: bytes, reader: ClientBacklog | None = None
    ) -> bool:
        """Send a reply along the request's `route`. Return False if the client is disconnected or not reading."""
        if isinstance(socket, sockets.socket):
            return gateway_socket.reply(socket, frame)
        if socket.closed:
            return False  # the request came before the keys were changed
        self._maybe_readable.add(socket)
        if reader is None:
            return _send(socket, [*route, frame])
        if reader.marks and self.reply_backlog.is_over_limit(reader, HARD_LIMIT):  # a multiple of all clients' budget
            return False
        if len(route) > 1:  # the routing frames of proxies take memory too
            reader.untracked_bytes += sum(MESSAGE_BYTES + len(part) for part in route)
        return _send(socket, [*route, self.reply_backlog.track_outgoing(reader, frame)])

    def disconnect_stalled(self) -> int:
        """Disconnect local clients whose unread replies starve others, and return their number. Call every tick."""
        return self.reply_backlog.tick(self._local_path)

    def publish(self, frame: bytes) -> None:
        self._broadcast_count += 1
        if self._broadcast_count % PUBLISHED_BETWEEN_POLLS == 0:
            # Otherwise the socket learns only once per millisecond what was sent, and considers its short queue full.
            self._publisher.getsockopt(_EVENTS)
        _send(self._publisher, [frame])

    def send(self, node: str, frame: bytes) -> str | None:
        """Send a frame to a peer, or drop it if the peer is unknown, unreachable or has too many large frames queued.

        If the link in use fails, drop the frame, switch to a working link and return its address. Otherwise return
        None, whether or not it was sent. The new link stays in use until it fails: switching back loses messages.
        """
        address = self._address_in_use.get(node)
        if address is None:
            return None
        outgoing: bytes | zmq.Frame = frame
        if len(frame) >= TRACKING_BYTES:
            unsent = [tracker for tracker in self._large_frames.get(node, ()) if not tracker.done]
            self._large_frames[node] = unsent
            if len(unsent) >= LARGE_FRAMES_MAX:
                return None
            outgoing = zmq.Frame(frame, track=True, copy=False)
            unsent.append(zmq.MessageTracker(outgoing))
        dealer, _ = self._dealers[node, address]
        if _send(dealer, [outgoing]):
            return None
        working_address = self._working_link(node)
        if working_address in (None, address):
            return None
        self._use_link(node, working_address)
        return working_address

    def close(self) -> None:
        """Close all sockets, waiting briefly for the last messages to peers to be sent."""
        self._epoll.close()
        for listener in self._log_listeners.values():
            listener.close()
        self.gateway.close()
        self.monitor.close()
        for dealer, _ in self._dealers.values():
            dealer.close(LAST_MESSAGES_MS)
        self._context.destroy(linger=0)
        atexit.unregister(self._context.destroy)


def _start_tracker_thread() -> None:
    """Start pyzmq's thread for tracked messages now, because memory may be short later.

    A data size limit counts thread stacks, so the thread gets a small stack and a context without an I/O thread.
    """
    if not garbage.gc.is_alive():
        garbage.gc.context = zmq.Context(io_threads=0)
        default_size = threading.stack_size(TRACKER_STACK_BYTES)
        zmq.Frame(b"first", track=True, copy=False)
        threading.stack_size(default_size)


def _listen_nonlocal(address: str, port: int) -> sockets.socket:
    """Return a non-blocking socket that listens on an address even if this machine does not have it (IP_FREEBIND)."""
    is_ipv6 = ":" in address
    with sockets.socket(sockets.AF_INET6 if is_ipv6 else sockets.AF_INET, sockets.SOCK_STREAM) as listener:
        listener.setsockopt(sockets.SOL_SOCKET, sockets.SO_REUSEADDR, 1)
        if is_ipv6:
            listener.setsockopt(sockets.IPPROTO_IPV6, IPV6_FREEBIND, 1)
        else:
            listener.setsockopt(sockets.IPPROTO_IP, IP_FREEBIND, 1)
        listener.bind((address, port))
        listener.listen(BACKLOG)
        listener.setblocking(False)
        return listener.dup()


def _connect_tcp(socket: zmq.Socket[bytes], address: str, port: int) -> None:
    socket.setsockopt(zmq.IPV6, int(":" in address))
    socket.connect(f"tcp://{_bracketed(address)}:{port}")


def _send(socket: zmq.Socket[bytes], frames: list[bytes | zmq.Frame]) -> bool:
    """Send a multipart message without blocking. Return False if the queue is full or the recipient is unreachable.

    Sending part by part costs half as much as send_multipart. Only the first part can hit a full queue. If a later one
    ever did, the next message would go to the wrong client, so that error is not caught and terminates the process.
    """
    last = len(frames) - 1
    try:
        _send_part(socket, frames[0], _MORE if last else _NOBLOCK)
    except zmq.ZMQError as error:
        if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
            raise
        return False
    if last:
        for part in frames[1:last]:
            _send_part(socket, part, _MORE)
        _send_part(socket, frames[last], _NOBLOCK)
    return True


def receive(
    socket: zmq.Socket[bytes],
    backlog: ReplyBacklog | None = None,
    is_router: bool = False,
    maybe_readable: set[zmq.Socket[bytes]] | None = None,
) -> Iterator[list[bytes]]:
    """Yield up to one batch of the messages waiting on a socket. If that empties it, remove it from `maybe_readable`.

    A message whose route is too long is dropped and yielded as [b""]; ZeroMQ has all its parts in memory before it
    delivers the first. If `backlog` is given, each client's descriptor and current request frame are recorded in it.

    `getsockopt` costs more than receiving a part. `is_router` saves a call: a routing ID is never the last part. And a
    socket that is found empty has no further part either.
    """
    size = 0
    # The last iteration may not have finished discarding a client's message. Those of others are discarded at once.
    if backlog is not None and socket in backlog.discarding:
        if not _discard_parts(socket):
            return
        backlog.discarding.remove(socket)
    for received in range(BATCH_MAX):
        try:
            frames = [_receive_part(socket, _NOBLOCK)]
        except zmq.Again:
            break
        if backlog is None:
            if is_router:
                frames.append(_receive_part(socket, _NOBLOCK))
            if not received and not _getsockopt(socket, _EVENTS) & _READABLE:
                if maybe_readable:
                    maybe_readable.discard(socket)  # before the yield, because a reply on this socket adds it again
                yield frames
                return
            reader, has_more = None, _getsockopt(socket, _RCVMORE)
        else:
            # The first part is the routing id, which libzmq 4.3.4 may give without its connection's properties.
            second, reader = _receive_part(socket, _NOBLOCK, False), backlog.reader(socket, frames[0])
            frames.append(second.bytes)
            reader.descriptor, reader.origin = second.get(_SRCFD), second
            has_more = second.more
        while has_more:
            if len(frames) > ROUTE_PARTS_MAX or len(frames[-1]) > ROUTE_PART_BYTES_MAX:
                # ZeroMQ aborts if we close a connection in the middle of a message, as we do with peers'.
                while not _discard_parts(socket):
                    if backlog is not None:
                        backlog.discarding.add(socket)
                        break
                yield [b""]
                return
            frames.append(_receive_part(socket, _NOBLOCK))
            has_more = _getsockopt(socket, _RCVMORE)
        try:
            yield frames
        finally:
            if reader:
                reader.origin = _NO_ORIGIN  # otherwise every client's last request would stay in memory
        size += len(frames[-1])
        if size >= BATCH_BYTES_MAX:
            return
        # Receiving from an empty socket raises an exception, which costs as much as several polls. So poll after each
        # of the first messages.
        if received + 1 < POLLED_MAX and not _getsockopt(socket, _EVENTS) & _READABLE:
            break
    else:
        return
    if maybe_readable:
        maybe_readable.discard(socket)


def _discard_parts(socket: zmq.Socket[bytes]) -> bool:
    """Discard up to BATCH_MAX parts of the current message, and return whether its end was reached."""
    for _ in range(BATCH_MAX):
        socket.recv(_NOBLOCK, copy=False)
        if not socket.getsockopt(_RCVMORE):
            return True
    return False


def _readable(socket: zmq.Socket[bytes]) -> bool:
    return bool(_getsockopt(socket, _EVENTS) & _READABLE)


def _bracketed(address: str) -> str:
    return f"[{address}]" if ":" in address else address


def _bind_error(address: str, port: int, error: zmq.ZMQError | OSError) -> str:
    if error.errno == zmq.EADDRINUSE:
        remedy = "free that port, or choose another `port`"
    elif error.errno == zmq.EADDRNOTAVAIL:
        remedy = "that address is not one of this node's: check `address` or Corosync's node list"
    else:
        remedy = "check `address` and `port`"
    # The error's own text would repeat the address.
    return f"cannot listen on {address}:{port}: {zmq.strerror(error.errno or 0)}; {remedy}"
