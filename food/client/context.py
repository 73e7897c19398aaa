"""A ZeroMQ context that can be destroyed whatever was interrupted before.

Destroying a context waits until all its sockets are closed. pyzmq records a socket only after opening it, and forgets
it before closing it. After Ctrl-C in between, `zmq.Context.destroy` would therefore wait forever.
"""

from __future__ import annotations

from typing import Any

import zmq


class _RecordedSocket(zmq.Socket[bytes]):
    def __init__(self, context: Context, *args: Any, **options: Any):
        context.opened = [*(socket for socket in context.opened if not socket.closed), self]
        super().__init__(context, *args, **options)


class Context(zmq.Context[zmq.Socket[bytes]]):
    """A context that records each socket from before it is opened until after it is closed."""

    _socket_class = _RecordedSocket
    opened: tuple[()] | list[zmq.Socket[bytes]] = ()

    def close_sockets(self) -> None:
        """Close all sockets, and discard their unsent messages. The context stays usable."""
        for socket in self.opened:  # oldest first, so a socket is closed before the one that monitors it
            if not socket.closed:
                socket.disable_monitor()  # an event that has no reader would block the I/O thread
                socket.close(0)
        self.opened = ()

    def destroy(self, linger: int | None = None) -> None:
        """Close all sockets without lingering, and end the I/O threads. Repeat the call if it was interrupted."""
        self.close_sockets()
        self.term()
