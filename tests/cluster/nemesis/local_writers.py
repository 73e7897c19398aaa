"""Writers that show when a node could acknowledge a write, apart from the time that clients need to find it.

The load cannot show that. After an outage, its hundreds of clients back off, connect and shake hands in one process,
which takes seconds on a busy machine. These writers use each node's client.sock, and look for no primary.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import msgpack
import zmq
from cluster.nemesis.applications import LOCAL_WRITES
from cluster.nemesis.timeline import Span
from lab import Lab, layout
from lab.clone import RESOURCE

PAUSE_S = 0.05
REPLY_MS_MAX = 200  # then the next write is sent, because this one may be lost
RECONNECT_MS = 20
PUT = msgpack.packb([0, 0, 0, "put", LOCAL_WRITES.encode(), b""])  # without a session


@contextlib.contextmanager
def local_writers(lab: Lab, nodes: list[str], acknowledged: list[Span]) -> Iterator[None]:
    """Write at every node during the body, and add the monotonic times of each acknowledged write to `acknowledged`."""
    stop = threading.Event()
    with zmq.Context() as context, ThreadPoolExecutor(len(nodes)) as threads:
        writers = [threads.submit(_write_at, context, lab, node, stop, acknowledged) for node in nodes]
        try:
            yield
        finally:
            stop.set()
        for writer in writers:
            writer.result()


def _write_at(context: zmq.Context, lab: Lab, node: str, stop: threading.Event, acknowledged: list[Span]) -> None:
    """Write at one node until `stop` is set. Each boot has another init process, and so another path of the socket."""
    pid_file = lab.directory / "hosts" / node / "pid"
    while not stop.wait(PAUSE_S):
        init = layout.read_pid(pid_file)
        if init is None:
            continue
        with context.socket(zmq.DEALER) as socket:
            socket.linger = 0
            socket.immediate = True
            socket.reconnect_ivl = RECONNECT_MS
            socket.connect(f"ipc:///proc/{init}/root/run/food/{RESOURCE}/client.sock")
            while not stop.wait(PAUSE_S) and layout.read_pid(pid_file) == init:
                acknowledged += _write_once(socket)


def _write_once(socket: zmq.Socket) -> list[Span]:
    """Send a write, and return the times of all writes whose acknowledgments arrive. A write's ID is its beginning."""
    with contextlib.suppress(zmq.Again):
        socket.send(msgpack.packb([time.monotonic_ns() // 1000, "w", PUT]), zmq.NOBLOCK)
        socket.poll(REPLY_MS_MAX)
    spans = []
    while socket.poll(0):
        began_us, code, _ = msgpack.unpackb(socket.recv())
        if code == 0:
            spans.append((began_us / 1e6, time.monotonic()))
    return spans
