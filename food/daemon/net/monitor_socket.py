"""monitor.sock: monitor requests from an agent that cannot use pyzmq or msgpack (agent/daemon_client.py).

A datagram holds the same request or reply as a frame on control.sock, but in JSON. Only root and the daemon's own user
can send one.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from food.shared.wire.codec import InvalidFrame, pack, unpack

DATAGRAM_BYTES_MAX = 16 * 1024


class MonitorSocket:
    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.descriptor = self._socket.fileno()

    def bind(self, path: Path) -> None:
        """Create the socket file. Raises OSError."""
        path.unlink(missing_ok=True)
        os.fchmod(self.descriptor, 0o600)  # the file gets this mode, so it is never open to other users
        self._socket.bind(str(path))

    def receive(self) -> tuple[bytes, Callable[[bytes], None]]:
        """Return one request as a msgpack frame, and the function that sends its reply. Raises InvalidFrame."""
        try:
            datagram, sender = self._socket.recvfrom(DATAGRAM_BYTES_MAX)
            request = json.loads(datagram)
        except (OSError, ValueError, RecursionError) as error:
            raise InvalidFrame(f"cannot read the agent's request as JSON: {error}") from None
        if not sender or not isinstance(request, dict) or request.get("action") != "monitor":
            raise InvalidFrame(
                "invalid request on the agent's monitor socket: expected a monitor action with a reply address"
            )

        def reply(frame: bytes) -> None:
            with suppress(OSError):  # the agent stopped waiting
                self._socket.sendto(json.dumps(unpack(frame, len(frame))).encode(), sender)

        return pack(request), reply

    def close(self) -> None:
        self._socket.close()
