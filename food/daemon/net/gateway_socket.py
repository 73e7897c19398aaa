"""gateway.sock: this node's gateway asks without ZeroMQ, whose threads add four wake-ups to a lone request.

food/gateway/backend/fast_channel.py is the other end. Only root and the daemon's own user can connect. Nothing is
queued here: an answer that the kernel does not take is lost, and the gateway asks again at client.sock.
"""

from __future__ import annotations

import select
import socket
from pathlib import Path

from food.shared.codec import PACKET_BYTES_MAX

CONNECTIONS_MAX = 8


class GatewaySocket:
    def __init__(self, epoll: select.epoll):
        self._epoll = epoll
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self.by_descriptor = {self._listener.fileno(): self._listener}

    def listen(self, path: Path) -> None:
        """Raises OSError."""
        path.unlink(missing_ok=True)
        self._listener.bind(str(path))
        path.chmod(0o600)  # before anybody can connect
        self._listener.listen()
        self._epoll.register(self._listener, select.EPOLLIN)

    def receive(self, connection: socket.socket) -> list[bytes]:
        """One packet, as the frames of client.sock: route, claim, request. epoll reports the next one."""
        try:
            if connection is self._listener:
                self._admit(connection.accept()[0])
                return []
            packet = connection.recv(PACKET_BYTES_MAX)
        except OSError:  # after a reset, the next call finds the end
            return []
        if not packet:
            self.by_descriptor.pop(connection.fileno()).close()
            return []
        at = 1 + packet[0]
        return [b"", packet[1:at], packet[at:]]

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
        return len(frame) <= PACKET_BYTES_MAX and bool(connection.send(frame))
    except OSError:
        return False
