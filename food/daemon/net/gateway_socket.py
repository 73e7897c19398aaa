"""gateway.sock: the fast channel for the local gateway's requests, and for its subscription to changes.

It bypasses ZeroMQ, whose threads add four wake-ups to a single request. food/gateway/backend/fast_channel.py is the
other end. Only root and the daemon's user can connect. Nothing is queued: a reply that the kernel does not accept is
lost, and the gateway retries on client.sock.
"""

from __future__ import annotations

import select
import socket
from pathlib import Path

from food.shared.wire.codec import PACKET_BYTES_MAX, REPLY_PACKET_BYTES_MAX

CONNECTIONS_MAX = 8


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

    def receive(self, connection: socket.socket) -> list[bytes]:
        """Read one packet from a gateway connection, and return [empty routing ID, credential, request].

        If `connection` is the listening socket, accept a new connection instead. Return an empty list in that case,
        after an error, and after closing a connection at EOF. epoll reports any further packets.
        """
        try:
            if connection is self._listener:
                self._admit(connection.accept()[0])
                return []
            packet = connection.recv(PACKET_BYTES_MAX)
        except OSError:  # after a reset, the next call reads EOF
            return []
        if not packet:
            self.by_descriptor.pop(connection.fileno()).close()
            return []
        credential_end = 1 + packet[0]
        return [b"", packet[1:credential_end], packet[credential_end:]]

    def _admit(self, connection: socket.socket) -> None:
        if len(self.by_descriptor) > CONNECTIONS_MAX:
            connection.close()
            return
        connection.setblocking(False)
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
