"""Lets the kernel notice dead connections.

ZeroMQ could do it with heartbeats (ZMQ_HEARTBEAT_IVL), but libzmq up to 4.3.5 then ends the whole process, with
`Assertion failed: !_io_error`: a heartbeat becomes due on a connection that has ended, while messages from it still
wait because the process has no time to read them.
"""

from __future__ import annotations

import zmq


def enable_keepalive(socket: zmq.Socket[bytes], within_ms: int) -> None:
    """Call it before `bind` or `connect`. The kernel counts in seconds: 1,500 ms are 2 s on an idle connection."""
    socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, 1)
    socket.setsockopt(zmq.TCP_MAXRT, within_ms)  # TCP_USER_TIMEOUT: also for data that nobody confirms
