"""`food fence-gate`: ask this node's daemon when the node may fence its peer. Only fence_food_gate runs it.

A fencing waits for this program, so it imports little. food/daemon/fence_gate.py is the other side.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from typing import Any

import msgpack
import zmq

from food.core.two_nodes.gate_wait import GateWait, RecordActivity

RUN_DIRECTORY = os.environ.get("FOOD_RUN_DIR", "/run/food")  # only tests set the variable
USAGE = """usage: food fence-gate WINDOW_S RESOURCE [NODE HOLD_S]
       food fence-gate wait RESOURCE ELAPSED_S BOUND_S LIMIT_S"""
ASK_EVERY_S = 0.05
OBSERVE_EVERY_S = 0.25
OBSERVE_TIMEOUT_S = 2
REPLY_BYTES_MAX = 65536


def main(arguments: list[str]) -> int:
    with zmq.Context() as context:
        match arguments:
            case [window_s, resource] if window_s.isdecimal():
                return _await_permission(context, resource, int(window_s))
            case [window_s, resource, node, hold_s] if window_s.isdecimal() and hold_s.isdecimal():
                return _await_permission(context, resource, int(window_s), node=node, hold_ms=int(hold_s) * 1000)
            case ["wait", resource, *seconds] if len(seconds) == 3 and all(map(str.isdecimal, seconds)):
                _wait_while_peer_serves(context, resource, *map(int, seconds))
                return 0
    print(USAGE, file=sys.stderr)
    return 2


def _await_permission(context: zmq.Context[Any], resource: str, window_s: int, **fields: object) -> int:
    """Return 0 as soon as the daemon gives its permission, and 1 if it does not within the window.

    Without a node, this is a quorum device's heuristic. Corosync runs that at every join and waits for it, so it holds
    no membership, and asks again only while the peer is silent.
    """
    deadline = time.monotonic() + window_s
    while (left_s := deadline - time.monotonic()) > 0:
        reply = _request(context, resource, left_s, action="fence-gate", **fields)
        if not reply:
            break
        if reply["rc"] == 0:
            return 0
        if not fields and not reply.get("peer_silent"):
            break
        time.sleep(ASK_EVERY_S)
    return 1


def _wait_while_peer_serves(
    context: zmq.Context[Any], resource: str, elapsed_s: int, bound_s: int, limit_s: int
) -> None:
    """Return when the wait is over for a gate that began `elapsed_s` ago, and got no permission.

    The gate sends SIGHUP at its bound, and this process ignores that only while it has a reason to wait longer. So a
    Python that is slow or hangs cannot shift the bound.
    """
    wait, began = GateWait(bound_s * 1000, limit_s * 1000), time.monotonic() - elapsed_s
    elapsed_ms = elapsed_s * 1000
    while not wait.is_over(elapsed_ms):
        report = {"pid": os.getpid(), "limit_s": limit_s} if wait.is_extended(elapsed_ms) else {}
        reply = _request(context, resource, OBSERVE_TIMEOUT_S, action="fence-gate-wait", **report)
        elapsed_ms = int((time.monotonic() - began) * 1000)
        if reply.get("rc") == 0:  # a daemon of 0.7.0 refuses the action
            wait.observe(RecordActivity._make(reply[name] for name in RecordActivity._fields), elapsed_ms)
        signal.signal(signal.SIGHUP, signal.SIG_IGN if wait.is_extended(elapsed_ms) else signal.SIG_DFL)
        time.sleep(OBSERVE_EVERY_S)


def _request(context: zmq.Context[Any], resource: str, timeout_s: float, **fields: object) -> dict[str, Any]:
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
