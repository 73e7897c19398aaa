"""One connection from a client to one node, and the reasons why it may fail.

ZeroMQ connects in the background, and tries again after a failure, without telling the application. So each connection
watches its socket's events; from these, `Connection.failure` finds out what is wrong.
"""

from __future__ import annotations

import time
from typing import NamedTuple

import zmq

from food.client.discovery import zmq_address
from food.client.keyring import Keyring
from food.client.retry import REPLY_BYTES_MAX
from food.shared import credentials
from food.shared.addresses import is_numeric_address
from food.shared.curve import (
    CRYPTOGRAPHIC,
    FAILED,
    FAILED_AUTH,
    FAILED_PROTOCOL,
    MISMATCH,
    SocketMonitor,
    encrypt_connection,
)
from food.shared.encryption_keys import ClientKeys
from food.shared.keepalive import enable_keepalive

HANDSHAKE_MS, DEAD_MS = 8_000, 5_000  # the same as the servers' (food/daemon/net/transport.py)
KEY_HINT = "foodctl client-key, run on a node, prints one for --key-file or FOOD_KEY_FILE"
PORT_HINT = "A clone has three: `port` (9999) for its log, + 1 for messages between nodes, + 2 (10001) for clients"

NOBLOCK, MORE = int(zmq.NOBLOCK), int(zmq.NOBLOCK | zmq.SNDMORE)
RETRIED = int(zmq.EVENT_CONNECT_RETRIED)
# ZeroMQ reports one of these before the first RETRIED, unless it found no address for the host's name.
ADDRESS_FOUND = int(zmq.EVENT_CONNECT_DELAYED) | int(zmq.EVENT_CONNECTED) | int(zmq.EVENT_CLOSED)

# ZeroMQ looks a name up for one family. With IPv6 it would prefer that address, where food may not listen. So IPv6 is
# only for the endpoints in this set, whose names had no IPv4 address. If IPv6 fails too, IPv4 is tried again.
_without_ipv4: set[str] = set()
IPV4_AGAIN_S = 5.0


class Failure(NamedTuple):
    """Why there is no connection."""

    text: str
    reached: bool  # the node answered and the handshake failed, so another key may help
    permanent: bool = False  # ZeroMQ will not try again; only a new socket does


def hostname_to_resolve(endpoint: str) -> str:
    """The host's name, if its address has to be looked up."""
    place = zmq_address(endpoint)
    host = place.removeprefix("tcp://").rpartition(":")[0]
    return "" if place.startswith("ipc://") or is_numeric_address(host.strip("[]")) else host


class Connection:
    """A DEALER socket to one endpoint. Without `monitor` it needs fewer sockets, but reports no failures."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        endpoint: str,
        keyring: Keyring,
        *,
        monitor: bool = True,
        queue_max: int = 64,
        thread: int = 0,  # the ZeroMQ context's, which looks the host's name up
    ):
        self.endpoint = endpoint
        place = zmq_address(endpoint)
        self.keys = keyring.keys(context) if place.startswith("tcp://") else None
        self._proof = self.keys.proof if self.keys else b""
        self._claim = credentials.ROOT if self._proof else None  # makes this client the same user at every node
        if keyring.from_file and not place.startswith("tcp://"):
            self._claim = credentials.for_key(keyring.from_file.secret)
        self.socket = context.socket(zmq.DEALER)
        self._unresolved = hostname_to_resolve(endpoint)  # as long as ZeroMQ may have found no address for it
        events = FAILED | RETRIED | ADDRESS_FOUND if self._unresolved else FAILED
        self.events = SocketMonitor(context, self.socket, events) if monitor else None
        _set_options(self.socket, self.keys)
        self.socket.setsockopt(zmq.SNDHWM, queue_max)
        self.socket.setsockopt(zmq.AFFINITY, 1 << thread)
        self._connect()

    def _connect(self) -> None:
        place = zmq_address(self.endpoint)
        self._by_ipv6, self._connected_at = self.endpoint in _without_ipv4, time.monotonic()
        self.socket.setsockopt(zmq.IPV6, int(self._by_ipv6 or place.startswith("tcp://[")))
        self.socket.connect(place)

    def send(self, frame: bytes, credential: bytes | None = None) -> None:
        """Raises zmq.Again. Only a message's first part can find no room."""
        if credential := credential or self._claim:
            self.socket.send(credentials.frame(credential, self._proof), MORE)
        self.socket.send(frame, NOBLOCK)

    def _try_other_family(self) -> None:
        (_without_ipv4.discard if self._by_ipv6 else _without_ipv4.add)(self.endpoint)
        self._unresolved = hostname_to_resolve(self.endpoint)
        self.socket.disconnect(zmq_address(self.endpoint))
        self._connect()

    @property
    def sockets(self) -> list[zmq.Socket[bytes]]:
        """Those to wait for."""
        return [self.socket, self.events.socket] if self.events else [self.socket]

    def failure(self) -> Failure | None:
        """The latest failure since the last call."""
        found, other_family = None, False
        for event, value, _ in self.events.take() if self.events else ():
            if event & ADDRESS_FOUND:
                self._unresolved, other_family = "", False
            elif event != RETRIED:
                given_up = event in (FAILED_PROTOCOL, FAILED_AUTH) or (found is not None and found.permanent)
                found = Failure(describe_handshake_failure(event, value, self.keys is not None), True, given_up)
            elif not self._by_ipv6:
                other_family = bool(self._unresolved)
            else:
                other_family = time.monotonic() > self._connected_at + IPV4_AGAIN_S
                if self._unresolved:
                    found = Failure(f"this machine finds no address for the name {self._unresolved}", False)
        if other_family:
            self._try_other_family()
        return found

    def outdated(self, keyring: Keyring) -> bool:
        """Whether this client has received other keys since the connection was opened, or needs the other family."""
        if self.events is None and self._by_ipv6 != (self.endpoint in _without_ipv4):
            return True
        return self.keys is not None and self.keys != keyring.keys(self.socket.context)

    def close(self) -> None:
        if self.events:
            self.events.close()
        self.socket.close(0)


def _set_options(socket: zmq.Socket[bytes], keys: ClientKeys | None) -> None:
    socket.setsockopt(zmq.LINGER, 0)
    # Sending fails at once while there is no connection. Otherwise ZeroMQ would keep requests for a dead node and
    # deliver them when it returns.
    socket.setsockopt(zmq.IMMEDIATE, 1)
    socket.setsockopt(zmq.MAXMSGSIZE, REPLY_BYTES_MAX)
    # After a network failure the kernel repeats its SYN ever more rarely (after 1, 3, 7 s…), so begin again after 1 s.
    socket.setsockopt(zmq.CONNECT_TIMEOUT, 1000)
    # The kernel of a stopped node still accepts connections, so handshakes need a limit as well. It must be long: after
    # a failover all clients connect at once, and if each gave up before its turn, none would ever get in.
    socket.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
    socket.setsockopt(zmq.RECONNECT_IVL, 50)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, 1000)
    enable_keepalive(socket, DEAD_MS)
    if keys:
        encrypt_connection(socket, keys)


def describe_handshake_failure(event: int, value: int, has_key: bool) -> str:
    """Why a handshake failed, as text for people. `has_key`: this client uses a key."""
    if event == FAILED_PROTOCOL and value == MISMATCH:
        if has_key:
            return "it answers in plaintext, and this client only speaks with a key: is plaintext set there?"
        return f"it wants a key: {KEY_HINT}"
    if event == FAILED_AUTH:
        return f"it does not admit this client's key: {KEY_HINT}. Or is it the wrong port? {PORT_HINT}"
    if event == FAILED_PROTOCOL and value == CRYPTOGRAPHIC:
        return f"its key is not the one that this client expects: {KEY_HINT}"
    # A node that sees the mismatch first closes before its own greeting is out, so MISMATCH's causes belong here, too.
    closes, port = "it closes the connection in the handshake:", f"Or is it the wrong port? {PORT_HINT}"
    if has_key:
        return f"{closes} made for another key? {KEY_HINT}. Is plaintext set there? {port}"
    return f"{closes} probably it wants a key: {KEY_HINT}. {port}"
