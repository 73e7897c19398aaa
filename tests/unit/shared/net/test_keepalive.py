"""Tests that a process survives when a connection closes while its messages are still unread.

libzmq would abort the process if heartbeats were enabled, so the long tests run in a separate process.
"""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
import zmq
from support.marks import only_long

from food.client.connection import Connection
from food.client.key_requests import KeyRequests
from food.client.keyring import Keyring
from food.client.target import Target
from food.daemon.net.transport import Transport
from food.shared.security.encryption_keys import INSECURE

HERE, PORT = "127.0.2.3", 19_920
OVERDUE_S = 1.2  # longer than any heartbeat interval that food has used


def fill(socket: zmq.Socket[bytes], *route: bytes) -> None:
    """Send until the peer's queue, the kernel's buffers and the local queue are full."""
    socket.setsockopt(zmq.SNDTIMEO, 300)
    with pytest.raises(zmq.Again):
        while True:
            socket.send_multipart([*route, bytes(10_000)])


def a_daemon_that_does_not_read(directory: Path) -> None:
    node = Transport(HERE, PORT, directory, keys=None)
    with zmq.Context() as others:
        for endpoint in (f"tcp://{node.endpoint}", f"tcp://{HERE}:{PORT + 1}", f"ipc://{directory}/client.sock"):
            with others.socket(zmq.DEALER) as sending:
                sending.connect(endpoint)
                fill(sending)
                sending.close(0)
    time.sleep(OVERDUE_S)
    node.close()


PLAINTEXT = Keyring(Target([], key_file=INSECURE))


def a_client_that_does_not_read(directory: Path) -> None:
    for endpoint in (f"tcp://{HERE}:{PORT + 2}", f"ipc://{directory}/client.sock"):
        with zmq.Context() as others, others.socket(zmq.ROUTER) as node, zmq.Context() as context:
            node.setsockopt(zmq.ROUTER_MANDATORY, 1)
            node.bind(endpoint)
            place = endpoint.removeprefix("tcp://")
            keyring = PLAINTEXT if endpoint.startswith("tcp") else Keyring(Target([]))
            connection = Connection(context, place, keyring, KeyRequests(context), monitor=False)
            connection.socket.setsockopt(zmq.SNDTIMEO, 60_000)
            connection.socket.send(b"hello")
            route, _hello = node.recv_multipart()
            fill(node, route)
            node.close(0)
            time.sleep(OVERDUE_S)
            connection.close()


@only_long
@pytest.mark.parametrize("process", [a_daemon_that_does_not_read, a_client_that_does_not_read])
def test_process_survives_connection_closed_with_unread_messages(process: Callable[[Path], None]) -> None:
    with tempfile.TemporaryDirectory(prefix="food-", dir="/tmp") as directory:
        running = multiprocessing.get_context("spawn").Process(target=process, args=(Path(directory),))
        running.start()
        running.join(300)
        assert running.exitcode == 0


def test_no_socket_sends_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    sockets, create = [], zmq.Context.socket
    monkeypatch.setattr(zmq.Context, "socket", lambda *args: sockets.append(create(*args)) or sockets[-1])
    with (
        tempfile.TemporaryDirectory(prefix="food-", dir="/tmp") as directory,
        closing(Transport(HERE, PORT, Path(directory), keys=None)) as node,
        zmq.Context() as context,
        closing(Connection(context, node.endpoint, PLAINTEXT, KeyRequests(context), monitor=False)) as client,
    ):
        node.set_peers({"itself": HERE})
        assert {node.clients, node.peers, client.socket} < {*sockets}
        assert not any(socket.getsockopt(zmq.HEARTBEAT_IVL) for socket in sockets)
