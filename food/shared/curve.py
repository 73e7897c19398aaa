"""Sets up CURVE, ZeroMQ's encryption, on sockets, and reports whether handshakes succeed.

The daemon uses this for its listeners and its connections to other nodes, and every client for its connections.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterator

import zmq
from zmq.utils import z85

from food.shared.encryption_keys import ClientKeys, DaemonKeys

EVENTS_PER_ITERATION = 200  # read at most so many at once, so that the caller's loop goes on
MISMATCH = int(zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH)
CRYPTOGRAPHIC = int(zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC)
FAILED_PROTOCOL, FAILED_OTHERWISE, FAILED_AUTH, SUCCEEDED, ACCEPTED, DISCONNECTED = (
    int(event)
    for event in (
        zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL,
        zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL,
        zmq.EVENT_HANDSHAKE_FAILED_AUTH,
        zmq.EVENT_HANDSHAKE_SUCCEEDED,
        zmq.EVENT_ACCEPTED,
        zmq.EVENT_DISCONNECTED,
    )
)
FAILED = FAILED_PROTOCOL | FAILED_OTHERWISE | FAILED_AUTH

_monitor_numbers = itertools.count()


def public_key_of(secret: bytes) -> bytes:
    """The public CURVE key that belongs to a secret one."""
    return z85.decode(zmq.curve_public(z85.encode(secret)))


def client_keys(keys: DaemonKeys) -> ClientKeys:
    """What clients get of the daemon's keys."""
    return ClientKeys(public_key_of(keys.node), keys.client)


def encrypt_connection(socket: zmq.Socket[bytes], keys: ClientKeys) -> None:
    """Call it before `connect`."""
    socket.setsockopt(zmq.CURVE_SERVERKEY, keys.server)
    socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, public_key_of(keys.secret))


class SocketMonitor:
    """One socket's events, in order. Their queue has no limit: a full one would block ZeroMQ's I/O thread."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], socket: zmq.Socket[bytes], events: int):
        name = f"inproc://events-{next(_monitor_numbers)}"
        self._socket = socket
        socket.monitor(name, events)
        self.socket = context.socket(zmq.PAIR)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.RCVHWM, 0)
        self.socket.connect(name)

    def take(self) -> Iterator[tuple[int, int, str]]:
        """Yields (event, value, endpoint) for what has happened, up to EVENTS_PER_ITERATION."""
        for _ in range(EVENTS_PER_ITERATION):
            try:
                head, endpoint = self.socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            event, value = struct.unpack("=hi", head)
            yield event & 0xFFFF, value, endpoint.decode(errors="replace")

    def close(self) -> None:
        """Call it before the observed socket is closed."""
        self._socket.disable_monitor()
        self.socket.close(0)
