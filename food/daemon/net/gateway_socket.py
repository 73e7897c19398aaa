"""gateway.sock: the fast channel for the local gateway's requests, and for its subscription to changes.

It bypasses ZeroMQ, whose threads add four wake-ups to a request. food/gateway/backend/fast_channel.py is the
other end. Only root and the daemon's user can connect. Nothing is queued: a reply that the kernel does not accept is
lost, and the gateway retries on client.sock.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from pathlib import Path

from food.shared.wire.codec import PACKET_BYTES_MAX, PACKETS_MAX, REPLY_PACKET_BYTES_MAX

CONNECTIONS_MAX = 8
# The kernel doubles this, which is then enough for the replies to PACKETS_MAX requests and to a subscription.
SEND_BUFFER_BYTES = 208 * 1024


class GatewaySocket:
    """The listening socket gateway.sock and its accepted connections."""

    def __init__(self, epoll: select.epoll):
        self._epoll = epoll
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self.by_descriptor = {self._listener.fileno(): self._listener}

    def listen(self, path: Path) -> None:
        """Listen on `path`, accessible only to the owner, and register with epoll. Raises OSError."""
        path.unlink(missing_ok=True)
        self._listener.bind(str(path))
        path.chmod(0o600)  # before anybody can connect
        self._listener.listen()
        self._epoll.register(self._listener, select.EPOLLIN)

    def receive(self, connection: socket.socket) -> Iterator[list[bytes]]:
        """Yield [empty routing ID, credential, request] for the waiting packets, so that writes share a disk sync.

        If `connection` is the listening socket, accept a new connection instead. A connection is closed at EOF. epoll
        reports any packets beyond PACKETS_MAX.
        """
        for _ in range(PACKETS_MAX):
            try:
                if connection is self._listener:
                    self._admit(connection.accept()[0])
                    return
                packet = connection.recv(PACKET_BYTES_MAX)
            except OSError:  # no packet waits; after a reset, the next call reads EOF
                return
            if not packet:
                self.by_descriptor.pop(connection.fileno()).close()
                return
            credential_end = 1 + packet[0]
            yield [b"", packet[1:credential_end], packet[credential_end:]]

    def _admit(self, connection: socket.socket) -> None:
        if len(self.by_descriptor) > CONNECTIONS_MAX:
            connection.close()
            return
        connection.setblocking(False)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        self.by_descriptor[connection.fileno()] = connection
        self._epoll.register(connection, select.EPOLLIN)

    def close(self) -> None:
        for connection in self.by_descriptor.values():
            connection.close()


def reply(connection: socket.socket, frame: bytes) -> bool:
    try:
        return len(frame) <= REPLY_PACKET_BYTES_MAX and bool(connection.send(frame))
    except OSError:
        return False
