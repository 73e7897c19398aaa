"""Tests for which keys each port admits, for counting refusals, and for reconnecting."""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import zmq
from support.long import size
from support.waiting import eventually

from food.conditions.refusals import ConnectionRefusal
from food.core.memory_budget import MIB, MemoryBudget
from food.daemon.net import authenticator
from food.daemon.net.authenticator import encrypt_listener
from food.daemon.net.transport import Transport, receive
from food.shared.security.curve import client_keys, encrypt_connection, public_key_of
from food.shared.security.encryption_keys import ClientKeys, DaemonKeys, derive

PORT = 19_930
HANDSHAKE_RETRY_MS = 100
HERE, THERE = "127.0.2.5", "127.0.2.6"
KEYS, OTHER = derive(bytes(range(64)), "food", "/key"), derive(bytes(range(64)), "other", "/key")
LOG, PEERS, CLIENTS = 0, 1, 2
PORTS = {LOG: "log", PEERS: "peers", CLIENTS: "clients"}


@contextlib.contextmanager
def opened(run_dir: Path, address: str = HERE, keys: DaemonKeys | None = KEYS) -> Iterator[Transport]:
    (run_dir / address).mkdir()
    with contextlib.closing(Transport(address, PORT, run_dir / address, keys=keys)) as node:
        yield node


def until(condition: Callable[[], object], *nodes: Transport) -> None:
    """Run the nodes' loops until the condition holds."""

    def holds() -> object:
        for node in nodes:
            node.wait(0)
        return condition()

    eventually("the condition holds", holds)


@contextlib.contextmanager
def connecting(port: int, keys: ClientKeys | None) -> Iterator[zmq.Socket[bytes]]:
    """Connect to a port of the node at HERE, and subscribe or send a message."""
    with zmq.Context() as context, context.socket(zmq.SUB if port == LOG else zmq.DEALER) as asking:
        asking.setsockopt(zmq.LINGER, 0)
        asking.setsockopt(zmq.RECONNECT_IVL, 20)
        if keys:
            encrypt_connection(asking, keys)
        if port == LOG:
            asking.subscribe(b"")
        asking.connect(f"tcp://{HERE}:{PORT + port}")
        if port != LOG:
            asking.send(b"let me in", zmq.NOBLOCK)
        yield asking


def got_through(node: Transport, port: int, asking: zmq.Socket[bytes]) -> bool:
    if port == LOG:
        node.publish(b"what is written")
        return bool(asking.poll(0))
    return any(frames[-1] == b"let me in" for frames in receive(node.peers if port == PEERS else node.clients))


NODE = ClientKeys(public_key_of(KEYS.node), KEYS.node)
CLIENT = client_keys(KEYS)
FRIENDS = [(LOG, NODE), (PEERS, NODE), (CLIENTS, NODE), (CLIENTS, CLIENT)]
WRONG = {
    "no key": (None, ConnectionRefusal.NO_KEY),
    "a key of another cluster": (client_keys(OTHER), ConnectionRefusal.OTHER_KEY),
    "our server's key and one of its own": (
        ClientKeys(CLIENT.server, bytes(range(100, 132))),
        ConnectionRefusal.NOT_ADMITTED,
    ),
}
STRANGERS = [(port, *wrong) for port in PORTS for wrong in WRONG.values()]
STRANGERS += [(port, CLIENT, ConnectionRefusal.NOT_ADMITTED) for port in (LOG, PEERS)]


@pytest.mark.parametrize(("port", "keys"), FRIENDS)
def test_the_keys_of_a_port_are_admitted(run_dir: Path, port: int, keys: ClientKeys) -> None:
    with opened(run_dir) as node, connecting(port, keys) as asking:
        until(lambda: got_through(node, port, asking), node)
        assert not node.authenticator.recent_refusals


@contextlib.contextmanager
def log_port_watched(node: Transport) -> Iterator[None]:
    """Count the failed handshakes on the log port too. The daemon does not, because probes look the same."""
    listener = authenticator.Listener(PORTS[LOG], True, None, PORT + LOG)
    node._add_to_epoll(node.authenticator.watch(node._publisher, listener))
    yield


@pytest.mark.parametrize(("port", "keys", "kind"), STRANGERS)
def test_wrong_keys_are_refused_and_counted(run_dir: Path, port: int, keys: ClientKeys | None, kind: str) -> None:
    got_in = []
    with opened(run_dir) as node, log_port_watched(node), connecting(port, keys) as asking:

        def refused() -> bool:
            got_in.append(got_through(node, port, asking))
            return bool(node.authenticator.recent_refusals)

        until(refused, node)
        end = time.monotonic() + size(0.05, 0.3, 0.3)  # later attempts fail as well
        until(lambda: refused() and time.monotonic() > end, node)
        assert not any(got_in)
        assert set(node.authenticator.recent_refusals) == {kind}
        (text,) = {
            text.replace(authenticator.UNKNOWN, HERE).replace("127.0.0.1", HERE) for text in node.authenticator.refused
        }
        # The authenticator cannot tell the log port from the peers' port.
        named = PEERS if (port, kind) == (LOG, ConnectionRefusal.NOT_ADMITTED) else port
        assert HERE in text and PORTS[named] in text and kind in text and ("client key" in text) == (keys == CLIENT)


@pytest.mark.parametrize(
    ("said", "kind"),
    [
        (b"GET / HTTP/1.1\r\nHost: food\r\n\r\n" + bytes(64), ConnectionRefusal.NO_ZMTP),
        (b"\x01\x00\x05hello", ConnectionRefusal.NO_ZMTP),  # ZMTP 1 has no encryption
        (b"\xff" + bytes(7) + b"\x01\x7f\x01\x05", ConnectionRefusal.NO_ZMTP),  # nor has ZMTP 2
        (b"", ConnectionRefusal.NO_KEY),
    ],
)
@pytest.mark.parametrize("port", [PEERS, CLIENTS])
def test_other_protocols_are_refused_and_counted(run_dir: Path, port: int, said: bytes, kind: str) -> None:
    with opened(run_dir) as node:
        with socket.create_connection((HERE, PORT + port)) as raw:
            raw.sendall(said)
            if said:
                until(lambda: node.authenticator.recent_refusals, node)
        until(lambda: node.authenticator.recent_refusals[kind], node)
        assert not list(receive(node.peers)) and not list(receive(node.clients))


def test_many_refused_addresses_take_bounded_memory(run_dir: Path) -> None:
    with opened(run_dir) as node:
        for number in range(3 * authenticator.KINDS_MAX):
            node.authenticator._count_refusal(ConnectionRefusal.NO_KEY, f"from 10.0.0.{number} on the log port")
        assert len(node.authenticator.refused) == authenticator.KINDS_MAX + 1
        assert max(node.authenticator.refused.values()) == 2 * authenticator.KINDS_MAX
        assert node.authenticator.recent_refusals == {ConnectionRefusal.NO_KEY: 3 * authenticator.KINDS_MAX}


def test_local_clients_need_no_key_and_tcp_on_loopback_does(run_dir: Path) -> None:
    with opened(run_dir) as node, zmq.Context() as context, context.socket(zmq.DEALER) as asking:
        asking.connect(f"ipc://{run_dir}/{HERE}/client.sock")
        asking.send(b"hello")
        until(lambda: [frames[-1] for frames in receive(node.local_clients)] == [b"hello"], node)
        assert not list(receive(node.clients)), "the socket tells who may ask for keys"


def connected(one: Transport, two: Transport) -> Callable[[], bool]:
    """Return a predicate that tells whether direct and published messages arrive in both directions."""
    got: set[tuple[str, str]] = set()

    def look() -> bool:
        for name, node, other in (("one", one, "b"), ("two", two, "a")):
            node.send(other, b"hello")
            node.publish(b"to all")
            for kind, sock in (("log", node.published), ("peers", node.peers)):
                if list(receive(sock)):
                    got.add((name, kind))
            node.retry_failed_handshakes(int(time.monotonic() * 1000))
        return len(got) == 4

    return look


@contextlib.contextmanager
def pair(
    run_dir: Path, one_keys: DaemonKeys | None, two_keys: DaemonKeys | None
) -> Iterator[tuple[Transport, Transport]]:
    with opened(run_dir, keys=one_keys) as one, opened(run_dir, THERE, two_keys) as two:
        one.set_peers({"b": THERE})
        two.set_peers({"a": HERE})
        yield one, two


@pytest.mark.parametrize(("before", "after"), [(KEYS, OTHER), (None, KEYS), (KEYS, None)])
def test_keys_are_changed_one_node_after_the_other(
    run_dir: Path, before: DaemonKeys | None, after: DaemonKeys | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between the two changes the nodes refuse each other. Then they connect again, although ZeroMQ does not retry."""
    monkeypatch.setattr("food.daemon.net.transport.HANDSHAKE_RETRY_MS", HANDSHAKE_RETRY_MS)
    with pair(run_dir, before, before) as (one, two):
        until(connected(one, two), one, two)
        assert one.change_keys(after) == []
        apart = time.monotonic() + 2.5 * HANDSHAKE_RETRY_MS / 1000
        met = connected(one, two)

        def each_has_refused_the_other() -> object:
            assert not met()
            return time.monotonic() > apart and one.authenticator.recent_refusals and two.authenticator.recent_refusals

        until(each_has_refused_the_other, one, two)
        assert two.change_keys(after) == []
        until(connected(one, two), one, two)


def test_a_reply_to_a_client_with_the_old_keys_is_dropped(run_dir: Path) -> None:
    with opened(run_dir) as node, connecting(CLIENTS, CLIENT):
        questions: list[list[bytes]] = []

        def asked() -> bool:
            questions.extend(receive(node.clients))
            return bool(questions)

        until(asked, node)
        socket = node.clients
        node.change_keys(OTHER)
        assert node.reply(socket, questions[0][:-1], b"too late") is False
        node.wait(0.01)
        node.wait(0.01)


def test_without_an_authenticator_nobody_is_admitted(run_dir: Path) -> None:
    """ZeroMQ's own default would admit any key."""
    with zmq.Context() as context, context.socket(zmq.ROUTER) as bare:
        encrypt_listener(bare, KEYS, authenticator.CLIENTS)
        bare.bind(f"tcp://{HERE}:{PORT + CLIENTS}")
        with connecting(CLIENTS, CLIENT):
            assert not bare.poll(size(100, 500, 500))


def test_only_recent_refusals_are_shown(run_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(run_dir) as node:
        node.authenticator._count_refusal(ConnectionRefusal.SILENT, "from somewhere")
        assert node.authenticator.recent_refusals == {ConnectionRefusal.SILENT: 1}
        monkeypatch.setattr(authenticator, "RECENT_S", -1.0)
        assert not node.authenticator.recent_refusals


def test_new_budget_changes_the_limits_of_connections_and_replies(run_dir):
    with opened(run_dir) as node:
        assert node._admits(THERE, 1_501)
        node.set_budget(MemoryBudget.of(256 * MIB))
        assert not node._admits(THERE, 1_501) and node.reply_backlog.bytes_max == 8 * MIB


def test_connection_limit_exempts_clients_on_cluster_nodes(run_dir):
    with opened(run_dir) as node:
        node.connections_max = 0
        with connecting(CLIENTS, CLIENT) as own:
            until(lambda: got_through(node, CLIENTS, own), node)
        with socket.create_connection((HERE, PORT + CLIENTS), source_address=(THERE, 0)) as other:
            until(lambda: ConnectionRefusal.TOO_MANY in node.authenticator.recent_refusals, node)
            with contextlib.suppress(ConnectionResetError):
                while other.recv(100):
                    pass
