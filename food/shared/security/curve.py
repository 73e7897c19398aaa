"""Set up CURVE, ZeroMQ's encryption, on sockets, and monitor their handshakes.

The daemon uses this for its listeners and its connections to other nodes, and every client for its connections.
"""

from __future__ import annotations

import errno
import itertools
import struct
from collections.abc import Iterator

import zmq
from zmq.utils import z85

from food.shared.security.encryption_keys import ClientKeys, DaemonKeys

EVENTS_PER_ITERATION = 200  # limits each read, so that the caller's event loop is not blocked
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


def is_handshake_timeout(event: int, value: int) -> bool:
    """Return whether a monitor's event says that the other side left the handshake unanswered, and did not close it.

    ZeroMQ has one event for both, and its value is the error number of the last read.
    """
    return event == FAILED_OTHERWISE and value == errno.EAGAIN


def public_key_of(secret: bytes) -> bytes:
    """Return the public CURVE key for a secret key."""
    return z85.decode(zmq.curve_public(z85.encode(secret)))


def client_keys(keys: DaemonKeys) -> ClientKeys:
    """Return the CURVE keys that a client needs for a daemon: its public key and the shared client secret key."""
    return ClientKeys(public_key_of(keys.node), keys.client)


def encrypt_connection(socket: zmq.Socket[bytes], keys: ClientKeys) -> None:
    """Configure a socket as a CURVE client. Call this before `connect`."""
    socket.setsockopt(zmq.CURVE_SERVERKEY, keys.server)
    socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, public_key_of(keys.secret))


class SocketMonitor:
    """A reader of one ZeroMQ socket's events. Its queue is unbounded: a full one would block the I/O thread."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], socket: zmq.Socket[bytes], events: int):
        name = f"inproc://events-{next(_monitor_numbers)}"
        self._socket = socket
        socket.monitor(name, events)
        self.socket = context.socket(zmq.PAIR)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.RCVHWM, 0)
        self.socket.connect(name)

    def take(self) -> Iterator[tuple[int, int, str]]:
        """Yield (event, value, endpoint) for up to EVENTS_PER_ITERATION pending events."""
        for _ in range(EVENTS_PER_ITERATION):
            try:
                header, endpoint = self.socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            event, value = struct.unpack("=hi", header)
            yield event & 0xFFFF, value, endpoint.decode(errors="replace")

    def close(self) -> None:
        """Stop monitoring. Call this before closing the monitored socket."""
        self._socket.disable_monitor()
        self.socket.close(0)
