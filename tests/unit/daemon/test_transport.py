"""The sockets: an address that cannot be bound is named, and a peer or client that does not read delays nobody."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import zmq
from support.slow_link import SlowLink

from food.daemon import transport
from food.daemon.transport import BATCH_BYTES_MAX, BATCH_MAX, CannotListen, Transport, receive
from food.shared.curve import client_keys, encrypt_connection
from food.shared.keys import derive

PORT = 19_910
KEYS = derive(bytes(range(32)), "food", "/key")
HERE, THERE, ALSO_THERE = "127.0.2.1", "127.0.2.2", "127.0.2.3"


@pytest.fixture
def run_dir() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="food-", dir="/tmp") as name:
        yield Path(name)


def authenticate(*nodes: Transport) -> None:
    """Answers handshakes, as the daemon's loop does."""
    for node in nodes:
        node.wait(0)


def arrives(node: Transport, socket: zmq.Socket[bytes], within_s: float = 20.0) -> bool:
    """Whether a message arrives. Handshakes are answered meanwhile."""
    deadline = time.monotonic() + within_s
    while not socket.poll(10):
        authenticate(node)
        if time.monotonic() > deadline:
            return False
    return True


@pytest.fixture
def sockets(run_dir: Path) -> Iterator[tuple[Transport, Transport]]:
    """Two nodes that are connected to each other."""
    (run_dir / "a").mkdir()
    (run_dir / "b").mkdir()
    one, two = Transport(HERE, PORT, run_dir / "a", keys=KEYS), Transport(THERE, PORT, run_dir / "b", keys=KEYS)
    one.set_peers({"b": THERE})
    two.set_peers({"a": HERE})
    ways, deadline = ((one, "b", two), (two, "a", one)), time.monotonic() + 30
    for text in (b"hello", b"last"):  # once "last" is there, no "hello" is under way
        waiting, again = {s for *_, node in ways for s in (node.peers, node.published)}, True
        while waiting:
            assert time.monotonic() < deadline
            authenticate(one, two)
            for source, name, _ in ways if again else ():
                source.send(name, text)
                source.publish(text)
            again = text == b"hello"
            # Reads to the end: `wait` reports a socket that it did not report before only once that is empty.
            waiting -= {s for s in waiting if text in [frames[-1] for frames in receive(s)]}
            time.sleep(0.01)
    yield one, two
    one.close()
    two.close()


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "BIND_PATIENCE_S", 0.1)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("offset", [0, 1, 2])
def test_a_taken_port_is_named_with_the_remedy(run_dir: Path, offset: int) -> None:
    with socket.create_server((HERE, PORT + offset)), pytest.raises(CannotListen) as caught:
        Transport(HERE, PORT, run_dir, keys=KEYS)
    assert f"{HERE}:{PORT + offset}" in str(caught.value)
    assert "another program, or another resource's food, has that port: choose another `port`" in str(caught.value)


@pytest.mark.usefixtures("impatient")
def test_an_address_that_is_not_ours_is_named_with_the_remedy(run_dir: Path) -> None:
    with pytest.raises(CannotListen) as caught:
        Transport("192.0.2.1", PORT, run_dir, keys=KEYS)
    assert f"192.0.2.1:{PORT}" in str(caught.value)
    assert "not one of this node's: check `address` or Corosync's node list" in str(caught.value)


ELSEWHERE = "192.0.2.7"  # reserved for documentation, so no machine has it


def listening(port: int) -> set[str]:
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    found = [row[1].split(":") for row in rows if row[3] == "0A"]
    return {socket.inet_ntoa(bytes.fromhex(address)[::-1]) for address, at in found if int(at, 16) == port}


def test_clients_may_use_further_addresses_even_future_ones(run_dir: Path) -> None:
    opened = Transport(HERE, PORT, run_dir, keys=KEYS)
    try:
        assert opened.set_client_addresses([THERE, ELSEWHERE, HERE]) == []
        assert listening(PORT) == listening(PORT + 1) == {HERE}, "peers' ports are not for clients"
        assert listening(PORT + 2) == {HERE, THERE, ELSEWHERE}
        asking: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
        encrypt_connection(asking, client_keys(KEYS))
        asking.connect(f"tcp://{THERE}:{PORT + 2}")
        asking.send(b"hello")
        assert arrives(opened, opened.clients)
        (frames,) = receive(opened.clients)
        assert opened.reply(opened.clients, frames[:-1], b"answer")
        assert asking.poll(2000) and asking.recv() == b"answer"
        asking.close(linger=0)
    finally:
        opened.close()
    assert not listening(PORT + 2)


def test_further_addresses_are_changed_while_it_runs(run_dir: Path) -> None:
    opened = Transport(HERE, PORT, run_dir, keys=KEYS)
    try:
        opened.set_client_addresses([THERE])
        assert opened.set_client_addresses([ELSEWHERE]) == []
        deadline = time.monotonic() + 5  # ZeroMQ's own thread closes it
        while listening(PORT + 2) != {HERE, ELSEWHERE}:
            assert time.monotonic() < deadline
            time.sleep(0.01)
    finally:
        opened.close()


def test_a_further_address_that_is_taken_is_named_and_delays_nothing(run_dir: Path) -> None:
    opened = Transport(HERE, PORT, run_dir, keys=KEYS)
    try:
        with socket.create_server((THERE, PORT + 2)):
            (error,) = opened.set_client_addresses([THERE, ELSEWHERE])
        assert f"{THERE}:{PORT + 2}: " in error and "choose another `port`" in error
        assert listening(PORT + 2) == {HERE, ELSEWHERE}
        assert opened.set_client_addresses([THERE, ELSEWHERE]) == [], "the next attempt"
    finally:
        opened.close()


@pytest.mark.usefixtures("impatient")
def test_a_run_directory_that_is_not_there_is_named(run_dir: Path) -> None:
    with pytest.raises(CannotListen, match=r"gone/client\.sock: .*the run directory must be writable"):
        Transport(HERE, PORT, run_dir / "gone", keys=KEYS)


@pytest.mark.usefixtures("impatient")
def test_a_failed_start_leaves_nothing_bound(run_dir: Path) -> None:
    with socket.create_server((HERE, PORT + 2)), pytest.raises(CannotListen):
        Transport(HERE, PORT, run_dir, keys=KEYS)
    Transport(HERE, PORT, run_dir, keys=KEYS).close()


def test_a_port_may_become_free_after_a_moment(run_dir: Path) -> None:
    predecessor = socket.create_server((HERE, PORT))
    begun = time.monotonic()
    threading.Timer(0.3, predecessor.close).start()
    Transport(HERE, PORT, run_dir, keys=KEYS).close()
    assert 0.2 < time.monotonic() - begun < 2.5


def test_local_sockets_are_closed_to_others(run_dir: Path) -> None:
    opened = Transport(HERE, PORT, run_dir, keys=KEYS)
    modes = {name: stat.S_IMODE(os.stat(run_dir / name).st_mode) for name in ("client.sock", "control.sock")}
    opened.close()
    assert modes == {"client.sock": 0o660, "control.sock": 0o600}


def _has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


@pytest.mark.skipif(not _has_ipv6(), reason="this machine has no IPv6")
def test_an_ipv6_address_works(run_dir: Path) -> None:
    opened = Transport("::1", PORT, run_dir, keys=KEYS)
    opened.set_peers({"self": "::1"})
    try:
        assert opened.endpoint == opened.client_endpoint("self") == f"[::1]:{PORT + 2}"
        deadline = time.monotonic() + 5
        while not opened.peers.poll(10):
            assert time.monotonic() < deadline
            authenticate(opened)
            opened.send("self", b"hello")
    finally:
        opened.close()


@pytest.mark.skipif(not _has_ipv6(), reason="this machine has no IPv6")
def test_a_further_ipv6_address_is_removed_however_it_is_spelled(run_dir: Path) -> None:
    opened = Transport(HERE, PORT, run_dir, keys=KEYS)
    try:
        for addresses in (["0:0::1"], ["0:0::1", THERE], [THERE]):
            assert opened.set_client_addresses(addresses) == []
        deadline = time.monotonic() + 5  # ZeroMQ's own thread closes it
        while opened.set_client_addresses([THERE, "::1"]):
            assert time.monotonic() < deadline, "it is still taken"
            time.sleep(0.01)
    finally:
        opened.close()


def test_messages_arrive_one_to_one_and_one_to_all(sockets: tuple[Transport, Transport]) -> None:
    one, two = sockets
    one.send("b", b"to you")
    one.publish(b"to all")
    assert arrives(two, two.peers) and arrives(two, two.published)
    assert [frames[-1] for frames in receive(two.peers)] == [b"to you"]
    assert list(receive(two.published)) == [[b"to all"]]


def test_a_disconnected_peer_receives_nothing_more(sockets: tuple[Transport, Transport]) -> None:
    one, two = sockets
    one.set_peers({})
    two.set_peers({})
    one.send("b", b"lost")
    for _ in range(20):
        one.publish(b"lost")
        time.sleep(0.01)
    assert not two.peers.poll(0) and not two.published.poll(0)
    assert one.client_endpoint("b") is None


def test_a_new_node_with_a_dead_ones_address_is_heard_once_that_is_forgotten(
    sockets: tuple[Transport, Transport],
) -> None:
    one, two = sockets
    two.set_peers({"a": HERE, "new": HERE})
    two.set_peers({"new": HERE})
    one.publish(b"to all")
    assert arrives(two, two.published)
    assert list(receive(two.published)) == [[b"to all"]]


def test_a_node_is_reached_over_the_link_that_works(run_dir: Path) -> None:
    """Both its messages and what it publishes. It stays with that link until it fails."""
    one = Transport(HERE, PORT, run_dir, keys=KEYS)
    one.set_peers({"b": f"{THERE},{ALSO_THERE}"})
    try:
        for links in (f"{THERE},{ALSO_THERE}", ALSO_THERE, f"{THERE},{ALSO_THERE}", THERE):
            (run_dir / "b").mkdir(exist_ok=True)
            two = Transport(links, PORT, run_dir / "b", keys=KEYS)
            deadline = time.monotonic() + 20
            while not (two.peers.poll(0) and one.published.poll(0)):
                assert time.monotonic() < deadline
                authenticate(one, two)
                one.send("b", b"to you")
                two.publish(b"to all")
                time.sleep(0.01)
            while one.client_endpoint("b") != f"{links.partition(',')[0]}:{PORT + 2}":
                assert time.monotonic() < deadline, "clients are not sent to the first link that works"
                authenticate(one, two)
            assert one.send("b", b"again") is None
            two.close()
            while one.published.poll(0):
                list(receive(one.published))
    finally:
        one.close()


def test_one_of_several_links_may_be_down(run_dir: Path) -> None:
    opened = Transport(f"{HERE},{ELSEWHERE}", PORT, run_dir, keys=KEYS)
    try:
        assert [listening(PORT + offset) for offset in range(3)] == [{HERE, ELSEWHERE}] * 3
        assert opened.change_keys(derive(bytes(32), "food", "/new")) == []
    finally:
        opened.close()


def test_sending_to_nobody_does_not_wait(run_dir: Path) -> None:
    opened = Transport(HERE, PORT, run_dir, keys=KEYS)
    opened.set_peers({"b": "192.0.2.1"})
    begun = time.monotonic()
    for _ in range(10_000):
        opened.send("b", b"x" * 100)
        opened.send("unknown node", b"x")
        opened.publish(b"x" * 100)
    assert time.monotonic() - begun < 2
    opened.close()


def test_a_peer_that_does_not_read_delays_nobody(sockets: tuple[Transport, Transport]) -> None:
    one, _ = sockets
    begun = time.monotonic()
    for _ in range(3000):
        one.send("b", bytes(30_000))
        one.publish(bytes(30_000))
    assert time.monotonic() - begun < 4


def client(context: zmq.Context[zmq.Socket[bytes]], endpoint: str) -> zmq.Socket[bytes]:
    opened = context.socket(zmq.DEALER)
    opened.setsockopt(zmq.LINGER, 0)
    opened.setsockopt(zmq.RCVHWM, 1)
    encrypt_connection(opened, client_keys(KEYS))
    opened.connect(endpoint)
    return opened


def test_a_client_that_does_not_read_loses_answers_and_delays_nobody(sockets: tuple[Transport, Transport]) -> None:
    one, _ = sockets
    with zmq.Context() as context, client(context, f"tcp://{one.endpoint}") as asking:
        asking.send(b"question")
        assert arrives(one, one.clients)
        [[route, _question]] = list(receive(one.clients))
        begun, reader = time.monotonic(), one.unread.reader(one.clients, route)
        delivered = [one.reply(one.clients, [route], bytes(50_000), reader) for _ in range(4000)]
        assert time.monotonic() - begun < 4
        assert delivered[0] and not delivered[-1]  # and the caller can count them
    deadline = time.monotonic() + 5
    while one.reply(one.clients, [route], b"gone"):
        assert time.monotonic() < deadline


def test_a_turn_receives_a_bounded_batch(sockets: tuple[Transport, Transport]) -> None:
    one, _ = sockets
    with zmq.Context() as context, client(context, f"tcp://{one.endpoint}") as asking:
        asking.setsockopt(zmq.SNDHWM, 0)
        for _ in range(BATCH_MAX + 50):
            asking.send(b"small")

        def batches(count: int) -> list[int]:
            found: list[int] = []
            deadline = time.monotonic() + 30
            while sum(found) < count:
                assert time.monotonic() < deadline
                found.append(len(list(receive(one.clients))))
            return found

        _arrive(one)  # more than one batch
        assert max(batches(BATCH_MAX + 50)) <= BATCH_MAX
        for _ in range(8):
            asking.send(bytes(1024 * 1024))
        _arrive(one)
        assert max(batches(8)) <= BATCH_BYTES_MAX // (1024 * 1024)


def test_wait_misses_no_message(sockets: tuple[Transport, Transport]) -> None:
    """A socket's descriptor signals only once, and receiving or sending may swallow the signal."""
    one, two = sockets
    with zmq.Context() as context, client(context, f"tcp://{one.endpoint}") as asking:
        asking.setsockopt(zmq.SNDHWM, 0)
        asking.send(b"first")
        deadline = time.monotonic() + 5
        first: list[list[bytes]] = []
        while not first:  # new connections end the wait, too
            assert time.monotonic() < deadline
            first = list(receive(one.clients)) if one.clients in one.wait(0.2) else []
        [[route, _]] = first
        asking.send(b"second")
        time.sleep(0.2)
        assert one.reply(one.clients, [route], b"answer")
        assert one.clients in one.wait(2)
        assert [frames[-1] for frames in receive(one.clients)] == [b"second"]
        for _ in range(3 * BATCH_MAX):
            asking.send(b"small")
        taken = 0
        while taken < 3 * BATCH_MAX:
            assert one.clients in one.wait(2)
            taken += len(list(receive(one.clients)))
    two.send("a", b"to you")
    two.publish(b"to all")
    ready: set[Any] = set()
    deadline = time.monotonic() + 30
    while not {one.peers, one.published} <= ready:
        assert time.monotonic() < deadline
        ready |= one.wait(0.2)
    list(receive(one.peers)), list(receive(one.published))


def test_wait_ends_after_its_time_or_with_a_watched_descriptor(sockets: tuple[Transport, Transport]) -> None:
    one, _ = sockets
    reader, writer = os.pipe()
    one.watch(reader)
    try:
        while one.wait(0.2):
            pass
        begun = time.monotonic()
        assert one.wait(0.2) == set() and time.monotonic() - begun > 0.1
        os.write(writer, b"x")
        assert one.wait(5) == {reader}
    finally:
        os.close(reader)
        os.close(writer)


def _arrive(node: Transport) -> None:
    assert arrives(node, node.clients)
    time.sleep(0.3)


def test_an_oversized_frame_costs_its_sender_the_connection(sockets: tuple[Transport, Transport]) -> None:
    one, _ = sockets
    with zmq.Context() as context, client(context, f"tcp://{one.endpoint}") as asking:
        asking.send(bytes(3 * 1024 * 1024))
        asking.send(b"small")
        assert arrives(one, one.clients)  # over a new connection
        assert [frames[-1] for frames in receive(one.clients)] == [b"small"]


@pytest.mark.parametrize("offset", [0, 1, 2])
def test_noise_on_a_port_does_no_harm(sockets: tuple[Transport, Transport], offset: int) -> None:
    one, two = sockets
    for size in (1, 10, 64, 5000):
        try:
            with socket.create_connection((THERE, PORT + offset), timeout=2) as raw:
                raw.sendall(os.urandom(size))
        except OSError as error:
            assert error.errno in (errno.ECONNRESET, errno.EPIPE)
    deadline, received = time.monotonic() + 2, set[bytes]()
    one.send("b", b"still there")
    while b"still there" not in received:  # noise that looks like ZMTP 1 arrives as a message
        assert arrives(two, two.peers) and time.monotonic() < deadline
        received |= {frames[-1] for frames in receive(two.peers)}


def test_a_slow_handshake_succeeds(run_dir: Path) -> None:
    """On a busy machine every handshake is slow when all clients connect at once."""
    node = Transport(HERE, PORT, run_dir, keys=KEYS)
    with SlowLink(HERE, PORT + 2, 3.0) as link, zmq.Context() as context, context.socket(zmq.DEALER) as client:
        client.setsockopt(zmq.LINGER, 0)
        encrypt_connection(client, client_keys(KEYS))
        client.connect(f"tcp://{link.endpoint}")
        client.send(b"hello")
        assert arrives(node, node.clients, 8.0)
        assert link.accepted == 1, "the first connection was closed"
    node.close()


def test_a_socket_that_was_emptied_signals_its_next_message(sockets: tuple[Transport, Transport]) -> None:
    one, _ = sockets
    with zmq.Context() as context, client(context, f"tcp://{one.endpoint}") as asking:
        asking.setsockopt(zmq.SNDHWM, 0)
        for count in (1, 1, 2, 3, 4, 5, BATCH_MAX, BATCH_MAX + 1, 1):
            for _ in range(count):
                asking.send(b"small")
            while count:
                began, ready = time.monotonic(), one.wait(30)
                assert time.monotonic() - began < 30, f"{count} messages lie unnoticed"
                count -= len([*one.receive(one.clients)]) if one.clients in ready else 0


def test_it_spins_only_under_load_and_while_no_other_program_wants_the_processor(run_dir, monkeypatch) -> None:
    now_s, yields, gap_s, yield_s = 1.0, 0, 0.0, 0.000_05

    def poll(wait_s, _):
        nonlocal now_s
        now_s += gap_s if wait_s else 0
        return [(0, 1)] if wait_s else []

    def sched_yield():
        nonlocal now_s, yields
        now_s, yields = now_s + yield_s, yields + 1

    def spins(gaps_s):
        nonlocal gap_s, yields
        yields = 0
        for gap_s in gaps_s:  # noqa: B007  # `poll` reads it
            one._poll(0.1)
        return yields

    with contextlib.closing(Transport(HERE, PORT, run_dir, keys=None)) as one, monkeypatch.context() as patch:
        patch.setattr(one, "_epoll", SimpleNamespace(poll=poll))
        patch.setattr(transport, "time", SimpleNamespace(monotonic=lambda: now_s))
        patch.setattr(transport, "os", SimpleNamespace(sched_yield=sched_yield))
        assert not spins([0.1, 0.000_2, 0.000_1] * 20), "heartbeats and their answers"
        assert spins([0.000_3] * 20)
        yield_s = 0.003
        assert spins([0.000_3] * 500) == 1
        yield_s = 0.000_05
        assert spins([0.000_3] * 1_000)
