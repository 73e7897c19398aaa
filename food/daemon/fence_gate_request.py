"""Send one request of the fence gate to this node's daemon."""

from __future__ import annotations

import os
from typing import Any

import msgpack
import zmq

RUN_DIRECTORY = os.environ.get("FOOD_RUN_DIR", "/run/food")  # only tests set the variable
REPLY_BYTES_MAX = 65536


def request(context: zmq.Context[Any], resource: str, timeout_s: float, **fields: object) -> dict[str, Any]:
    """Return the daemon's reply, or {} if food is stopped or does not reply in time."""
    path, timeout_ms = f"{RUN_DIRECTORY}/{resource}/control.sock", max(int(timeout_s * 1000), 1)
    if not os.path.exists(path):
        return {}
    with context.socket(zmq.REQ) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.MAXMSGSIZE, REPLY_BYTES_MAX)
        socket.connect(f"ipc://{path}")
        socket.send(msgpack.packb({"v": 1, "timeout_ms": timeout_ms, **fields}))
        return dict(msgpack.unpackb(socket.recv())) if socket.poll(timeout_ms) else {}
