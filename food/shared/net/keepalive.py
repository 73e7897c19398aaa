"""Detect dead connections with TCP keepalive.

ZeroMQ's heartbeats (ZMQ_HEARTBEAT_IVL) are unsafe: libzmq up to 4.3.5 aborts the process with `Assertion failed:
!_io_error` if a heartbeat is due on a closed connection whose messages have not been read yet.
"""

from __future__ import annotations

import zmq


def enable_keepalive(socket: zmq.Socket[bytes], within_ms: int) -> None:
    """Make the kernel drop a socket's connections after `within_ms` without a response.

    Call this before `bind` or `connect`. Keepalive counts whole seconds, so 1,500 ms means 2 s on an idle
    connection.
    """
    socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, 1)
    socket.setsockopt(zmq.TCP_MAXRT, within_ms)  # TCP_USER_TIMEOUT, which also covers unacknowledged data
