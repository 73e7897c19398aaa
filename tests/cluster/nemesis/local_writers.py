"""Writers that show when a node could acknowledge a write, apart from the time that clients need to find it.

The load cannot show that. After an outage, its hundreds of clients back off, connect and shake hands in one process,
which takes seconds on a busy machine. These writers use each node's client.sock, and look for no primary.

They also probe whether food refuses writes that need space, which their own small write may not.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgpack
import zmq
from cluster.nemesis.applications import LOCAL_WRITES
from cluster.nemesis.timeline import Probe, Span
from lab import Lab, LabError, layout
from lab.clone import RESOURCE

PAUSE_S = 0.05
REPLY_MS_MAX = 200  # then the next write is sent, because this one may be lost
RECONNECT_MS = 20
ASK_MS_MAX = 30_000
PUT = msgpack.packb([0, 0, 0, "put", LOCAL_WRITES.encode(), b""])  # without a session
# It changes nothing, but needs space for the new key in the branch that does not run.
PROBE = msgpack.packb([0, 0, 0, "txn", [], [], [["put", b"applications/probe", b"", 0]]])


@contextlib.contextmanager
def local_writers(lab: Lab, nodes: list[str], acknowledged: list[Span], probes: list[Probe]) -> Iterator[None]:
    """Write at every node during the body, and add each acknowledged write and each probe, in monotonic time."""
    stop = threading.Event()
    with zmq.Context() as context, ThreadPoolExecutor(len(nodes)) as threads:
        writers = [threads.submit(_write_at, context, lab, node, stop, acknowledged, probes) for node in nodes]
        try:
            yield
        finally:
            stop.set()
        for writer in writers:
            writer.result()


def _write_at(
    context: zmq.Context, lab: Lab, node: str, stop: threading.Event, acknowledged: list[Span], probes: list[Probe]
) -> None:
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
            socket.connect(_endpoint(init))
            while not stop.wait(PAUSE_S) and layout.read_pid(pid_file) == init:
                _write_once(socket, acknowledged, probes)


def _endpoint(init: int | None) -> str:
    return f"ipc:///proc/{init}/root/run/food/{RESOURCE}/client.sock"


def _write_once(socket: zmq.Socket, acknowledged: list[Span], probes: list[Probe]) -> None:
    """Send a write and a probe, and record the replies so far. A request's ID is its beginning, odd for a probe."""
    began_us = time.monotonic_ns() // 2000 * 2
    with contextlib.suppress(zmq.Again):
        socket.send(msgpack.packb([began_us, "w", PUT]), zmq.NOBLOCK)
        socket.send(msgpack.packb([began_us + 1, "w", PROBE]), zmq.NOBLOCK)
        socket.poll(REPLY_MS_MAX)
    while socket.poll(0):
        began_us, code, _ = msgpack.unpackb(socket.recv())
        if began_us % 2 and code in (0, "no_space", "refused"):
            probes.append(Probe(began_us / 1e6, time.monotonic(), is_refused=code != 0))
        elif code == 0:
            acknowledged.append((began_us / 1e6, time.monotonic()))


def ask(lab: Lab, node: str, kind: str, body: object) -> list[Any]:
    """Send one request to a node's daemon, and return the status and the value of its reply."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        socket.connect(_endpoint(layout.read_pid(lab.directory / "hosts" / node / "pid")))
        socket.send(msgpack.packb([1, kind, body]))
        if not socket.poll(ASK_MS_MAX):
            raise LabError(f"the daemon on {node} does not reply")
        return msgpack.unpackb(socket.recv())[1:]
