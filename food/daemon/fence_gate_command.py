"""`food fence-gate`: ask this node's daemon whether the node may fence its peer at once. Only fence_food_gate runs it.

A fencing waits for this program, so it imports little. food/daemon/fence_gate.py is the other side.
"""

import os
import sys
import time

import msgpack
import zmq

RUN_DIRECTORY = os.environ.get("FOOD_RUN_DIR", "/run/food")  # only tests set the variable
USAGE = "usage: food fence-gate WINDOW_S RESOURCE [NODE HOLD_S]"
ASK_EVERY_S = 0.05
REPLY_BYTES_MAX = 65536


def main(arguments: list[str]) -> int:
    """Return 0 as soon as the daemon gives its permission, and 1 if it does not within the window.

    Without a node, this is a quorum device's heuristic. Corosync runs that at every join and waits for it, so it holds
    no membership, and asks again only while the peer is silent.
    """
    match arguments:
        case [window_s, resource] if window_s.isdecimal():
            fields: dict[str, object] = {}
        case [window_s, resource, node, hold_s] if window_s.isdecimal() and hold_s.isdecimal():
            fields = {"node": node, "hold_ms": int(hold_s) * 1000}
        case _:
            print(USAGE, file=sys.stderr)
            return 2
    path, deadline = f"{RUN_DIRECTORY}/{resource}/control.sock", time.monotonic() + int(window_s)
    if not os.path.exists(path):  # food is stopped
        return 1
    request = msgpack.packb({"v": 1, "action": "fence-gate", "timeout_ms": int(window_s) * 1000, **fields})
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.MAXMSGSIZE, REPLY_BYTES_MAX)
        socket.connect(f"ipc://{path}")
        while (left_s := deadline - time.monotonic()) > 0:
            socket.send(request)
            if not socket.poll(int(left_s * 1000)):
                break
            reply = msgpack.unpackb(socket.recv())
            if reply["rc"] == 0:
                return 0
            if not fields and not reply.get("peer_silent"):
                break
            time.sleep(ASK_EVERY_S)
    return 1
