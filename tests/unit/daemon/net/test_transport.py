"""Tests for the sockets: bind errors name the address, and a peer or client that does not read blocks nobody."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random
from socket import create_server
from types import SimpleNamespace

import pytest
import zmq
from support.marks import only_long
from support.slow_link import SlowLink
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually

from food.daemon.net import transport
from food.daemon.net.transport import BATCH_BYTES_MAX, BATCH_MAX, CannotListen, Transport, receive
from food.shared.security.curve import client_keys, encrypt_connection
from food.shared.security.encryption_keys import derive

PORT = 19_910
KEYS = derive(bytes(range(32)), "food", "/key")
HERE, THERE, ALSO_THERE = "127.0.2.1", "127.0.2.2", "127.0.2.3"


def authenticate(*nodes: Transport) -> None:
    """Process pending handshakes, as the daemon's loop does."""
    for node in nodes:
        node.wait(0)


def arrives(node: Transport, socket: zmq.Socket[bytes]) -> bool:
    """Wait for a message on `socket`, and process handshakes meanwhile."""
    return bool(eventually("a message arrives", lambda: authenticate(node) or socket.poll(0)))


@pytest.fixture
def opened(run_dir: Path) -> Iterator[Transport]:
    with contextlib.closing(Transport(HERE, PORT, run_dir, keys=KEYS)) as node:
        yield node


@pytest.fixture
def sockets(run_dir: Path) -> Iterator[tuple[Transport, Transport]]:
    """Yield the transports of two connected nodes."""
    (run_dir / "a").mkdir()
    (run_dir / "b").mkdir()
    one, two = Transport(HERE, PORT, run_dir / "a", keys=KEYS), Transport(THERE, PORT, run_dir / "b", keys=KEYS)
    one.set_peers({"b": THERE})
    two.set_peers({"a": HERE})
    waiting: set[zmq.Socket[bytes]] = set()

    def send(text: bytes) -> None:
        for source, name in ((one, "b"), (two, "a")):
            source.send(name, text)
            source.publish(text)

    def all_have(text: bytes) -> bool:
        authenticate(one, two)
        # Reads to the end: `wait` reports a socket that it did not report before only once that is empty.
        waiting.difference_update({s for s in waiting if text in [frames[-1] for frames in receive(s)]})
        return not waiting

    waiting.update((one.peers, one.published, two.peers, two.published))
    eventually("they are connected", lambda: send(b"hello") or all_have(b"hello"))
    waiting.update((one.peers, one.published, two.peers, two.published))
    send(b"last")
    eventually('no "hello" is under way', lambda: all_have(b"last"))
    yield one, two
    one.close()
    two.close()


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "BIND_TIMEOUT_S", 0.0)


@pytest.fixture
def never_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the dead-connection timeouts to an hour, so that blocking on an unread connection hangs the test."""
    for name in ("DEAD_PEER_MS", "DEAD_CLIENT_MS"):
        monkeypatch.setattr(transport, name, HOUR_S * 1000)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("offset", [0, 1, 2])
def test_a_taken_port_is_named_with_the_remedy(run_dir: Path, offset: int) -> None:
    with socket.create_server((HERE, PORT + offset)), pytest.raises(CannotListen) as caught:
        Transport(HERE, PORT, run_dir, keys=KEYS)
    assert f"{HERE}:{PORT + offset}" in str(caught.value)
    assert "`port`" in str(caught.value)


ELSEWHERE = "192.0.2.7"  # reserved for documentation; some virtual machines use the first addresses of that range


@pytest.mark.usefixtures("impatient")
def test_an_address_that_is_not_ours_is_named_with_the_remedy(run_dir: Path) -> None:
    with pytest.raises(CannotListen) as caught:
        Transport(ELSEWHERE, PORT, run_dir, keys=KEYS)
    assert f"{ELSEWHERE}:{PORT + 1}" in str(caught.value)
    assert "`address`" in str(caught.value)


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
        assert asking.poll(HANG_TIMEOUT_S * 1000) and asking.recv() == b"answer"
        asking.close(linger=0)
    finally:
        opened.close()
    assert not listening(PORT + 2)


def test_further_addresses_are_changed_while_it_runs(opened: Transport) -> None:
    opened.set_client_addresses([THERE])
    assert opened.set_client_addresses([ELSEWHERE]) == []
    eventually("ZeroMQ's own thread has closed it", lambda: listening(PORT + 2) == {HERE, ELSEWHERE})


def test_a_further_address_that_is_taken_is_named_and_delays_nothing(opened: Transport) -> None:
    with socket.create_server((THERE, PORT + 2)):
        (error,) = opened.set_client_addresses([THERE, ELSEWHERE])
    assert f"{THERE}:{PORT + 2}: " in error and "`port`" in error
    assert listening(PORT + 2) == {HERE, ELSEWHERE}
    assert opened.set_client_addresses([THERE, ELSEWHERE]) == [], "the next attempt"


@pytest.mark.usefixtures("impatient")
def test_a_run_directory_that_is_not_there_is_named(run_dir: Path) -> None:
    with pytest.raises(CannotListen, match=r"gone/client\.sock: .*run directory"):
        Transport(HERE, PORT, run_dir / "gone", keys=KEYS)


@pytest.mark.usefixtures("impatient")
def test_a_failed_start_leaves_nothing_bound(run_dir: Path) -> None:
    with socket.create_server((HERE, PORT + 2)), pytest.raises(CannotListen):
        Transport(HERE, PORT, run_dir, keys=KEYS)
    Transport(HERE, PORT, run_dir, keys=KEYS).close()


def test_a_port_may_become_free_after_a_moment(run_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    predecessor, slept = socket.create_server((HERE, PORT)), list[float]()

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if sum(slept) >= 0.3:
            predecessor.close()

    monkeypatch.setattr(transport, "time", SimpleNamespace(monotonic=lambda: sum(slept), sleep=sleep))
    Transport(HERE, PORT, run_dir, keys=KEYS).close()
    assert 0.3 <= sum(slept) < 0.5


def test_local_sockets_are_closed_to_others(run_dir: Path) -> None:
    opened = Transport(HERE, PORT, run_dir, keys=KEYS)
    modes = {
        name: stat.S_IMODE(os.stat(run_dir / name).st_mode) for name in ("client.sock", "control.sock", "monitor.sock")
    }
    opened.close()
    assert modes == {"client.sock": 0o660, "control.sock": 0o600, "monitor.sock": 0o600}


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
        eventually("it arrives", lambda: authenticate(opened) or opened.send("self", b"hello") or opened.peers.poll(0))
    finally:
        opened.close()


@pytest.mark.skipif(not _has_ipv6(), reason="this machine has no IPv6")
def test_a_further_ipv6_address_is_removed_however_it_is_spelled(opened: Transport) -> None:
    for addresses in (["0:0::1"], ["0:0::1", THERE], [THERE]):
        assert opened.set_client_addresses(addresses) == []
    eventually("ZeroMQ's own thread has closed it", lambda: not opened.set_client_addresses([THERE, "::1"]))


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


def test_node_that_reuses_an_address_is_heard_after_the_old_one_is_removed(
    sockets: tuple[Transport, Transport],
) -> None:
    one, two = sockets
    two.set_peers({"a": HERE, "new": HERE})
    two.set_peers({"new": HERE})
    one.publish(b"to all")
    assert arrives(two, two.published)
    assert list(receive(two.published)) == [[b"to all"]]


def test_a_node_is_reached_over_the_link_that_works(run_dir: Path) -> None:
    """This covers direct and published messages. A link stays in use until it fails."""
    one = Transport(HERE, PORT, run_dir, keys=KEYS)
    one.set_peers({"b": f"{THERE},{ALSO_THERE}"})

    def reached(two: Transport, links: str) -> object:
        authenticate(one, two)
        one.send("b", b"to you")
        two.publish(b"to all")
        first = f"{links.partition(',')[0]}:{PORT + 2}"
        return two.peers.poll(0) and one.published.poll(0) and one.client_endpoint("b") == first

    try:
        for links in (f"{THERE},{ALSO_THERE}", ALSO_THERE, f"{THERE},{ALSO_THERE}", THERE):
            (run_dir / "b").mkdir(exist_ok=True)
            two = Transport(links, PORT, run_dir / "b", keys=KEYS)
            eventually("both arrive, and clients are sent to the first link that works", partial(reached, two, links))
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


def test_a_link_that_is_added_is_listened_on_or_named(opened: Transport) -> None:
    assert opened.set_client_addresses([THERE]) == [] and opened.set_links(f"{THERE},{ELSEWHERE}") == []
    assert [listening(PORT + offset) for offset in range(3)] == [{HERE, THERE, ELSEWHERE}] * 3
    assert opened.endpoint == f"{THERE}:{PORT + 2}"
    with create_server((ALSO_THERE, PORT)):
        assert "Address already in use" in opened.set_links(f"{THERE},{ALSO_THERE}")[0]
    assert opened.change_keys(derive(bytes(32), "food", "/new")) == []


def test_sending_to_nobody_does_not_wait(opened: Transport) -> None:
    opened.set_peers({"b": THERE})
    began = time.monotonic()
    for _ in range(10_000):
        assert opened.send("b", b"x" * 100) is None
        assert opened.send("unknown node", b"x") is None
        opened.publish(b"x" * 100)
    assert time.monotonic() - began < HANG_TIMEOUT_S


@pytest.mark.usefixtures("never_dead")
def test_a_peer_that_does_not_read_delays_nobody(sockets: tuple[Transport, Transport]) -> None:
    one, two = sockets
    for _ in range(3000):
        one.send("b", bytes(30_000))
        one.publish(bytes(30_000))
    for incoming in (two.peers, two.published):
        assert arrives(two, incoming)
        received = 0
        while incoming.poll(100):
            received += len([*receive(incoming)])
        assert received < 3000, "the sender has queued every frame"


def client(context: zmq.Context[zmq.Socket[bytes]], endpoint: str) -> zmq.Socket[bytes]:
    opened = context.socket(zmq.DEALER)
    opened.setsockopt(zmq.LINGER, 0)
    opened.setsockopt(zmq.RCVHWM, 1)
    encrypt_connection(opened, client_keys(KEYS))
    opened.connect(endpoint)
    return opened


@pytest.mark.usefixtures("never_dead")
def test_a_client_that_does_not_read_loses_answers_and_delays_nobody(sockets: tuple[Transport, Transport]) -> None:
    one, _ = sockets
    with zmq.Context() as context, client(context, f"tcp://{one.endpoint}") as asking:
        asking.send(b"question")
        assert arrives(one, one.clients)
        [[route, _question]] = list(receive(one.clients))
        reader = one.reply_backlog.reader(one.clients, route)
        delivered = [one.reply(one.clients, [route], bytes(50_000), reader) for _ in range(4000)]
        assert delivered[0] and not delivered[-1]  # and the caller can count them
    eventually("its end is noticed", lambda: not one.reply(one.clients, [route], b"gone"))


def test_an_iteration_receives_a_bounded_batch(sockets: tuple[Transport, Transport]) -> None:
    one, _ = sockets
    with zmq.Context() as context, client(context, f"tcp://{one.endpoint}") as asking:
        asking.setsockopt(zmq.SNDHWM, 0)
        for _ in range(BATCH_MAX + 50):
            asking.send(b"small")

        def batches(count: int) -> list[int]:
            found: list[int] = []
            while sum(found) < count:
                assert arrives(one, one.clients)
                found.append(len(list(receive(one.clients))))
            return found

        _arrive(one)  # more than one batch
        assert max(batches(BATCH_MAX + 50)) <= BATCH_MAX
        for _ in range(8):
            asking.send(bytes(1024 * 1024))
        _arrive(one)
        assert max(batches(8)) <= BATCH_BYTES_MAX // (1024 * 1024)


def take(node: Transport, socket: zmq.Socket[bytes], count: int) -> list[list[bytes]]:
    """Receive `count` messages, reading only when `wait` reports the socket."""
    taken: list[list[bytes]] = []
    began = time.monotonic()
    while len(taken) < count:
        ready = node.wait(HANG_TIMEOUT_S)
        assert time.monotonic() - began < HANG_TIMEOUT_S, "`wait` has missed a message"
        if socket in ready:
            taken += node.receive(socket)
    return taken


def test_wait_misses_no_message(sockets: tuple[Transport, Transport]) -> None:
    """A socket's descriptor signals only once, and receiving or sending may swallow the signal."""
    one, two = sockets
    with zmq.Context() as context, client(context, f"tcp://{one.endpoint}") as asking:
        asking.setsockopt(zmq.SNDHWM, 0)
        asking.send(b"first")
        [[route, _]] = take(one, one.clients, 1)
        asking.send(b"second")
        time.sleep(0.2)  # so that the answer swallows its signal
        assert one.reply(one.clients, [route], b"answer")
        assert take(one, one.clients, 1) == [[route, b"second"]]
        for count in (1, 1, 2, 3, 4, 5, BATCH_MAX, BATCH_MAX + 1, 1, 3 * BATCH_MAX):
            for _ in range(count):
                asking.send(b"small")
            assert len(take(one, one.clients, count)) == count
    two.send("a", b"to you")
    two.publish(b"to all")
    assert take(one, one.peers, 1) and take(one, one.published, 1)


def test_wait_ends_after_its_time_or_with_a_watched_descriptor(sockets: tuple[Transport, Transport]) -> None:
    one, _ = sockets
    reader, writer = os.pipe()
    one.add_to_wait_set(reader)

    def waits_in_vain() -> bool:
        begun = time.monotonic()
        return one.wait(0.2) == set() and time.monotonic() - begun > 0.1

    try:
        eventually("nothing is reported any more", waits_in_vain)
        os.write(writer, b"x")
        assert reader in one.wait(HOUR_S)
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
            with socket.create_connection((THERE, PORT + offset), timeout=HANG_TIMEOUT_S) as raw:
                raw.sendall(Random(size + offset).randbytes(size))
        except OSError as error:
            assert error.errno in (errno.ECONNRESET, errno.EPIPE)
    received = set[bytes]()
    one.send("b", b"still there")
    while b"still there" not in received:  # noise that looks like ZMTP 1 arrives as a message
        assert arrives(two, two.peers)
        received |= {frames[-1] for frames in receive(two.peers)}


@only_long
def test_a_slow_handshake_succeeds(run_dir: Path) -> None:
    """On a busy machine every handshake is slow when all clients connect at once."""
    node = Transport(HERE, PORT, run_dir, keys=KEYS)
    with SlowLink(HERE, PORT + 2, 3.0) as link, zmq.Context() as context, context.socket(zmq.DEALER) as client:
        client.setsockopt(zmq.LINGER, 0)
        encrypt_connection(client, client_keys(KEYS))
        client.connect(f"tcp://{link.endpoint}")
        client.send(b"hello")
        assert arrives(node, node.clients)
        assert link.accepted == 1, "the first connection was closed"
    node.close()


def test_polling_spins_only_under_load_and_without_cpu_contention(run_dir, monkeypatch) -> None:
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


@pytest.mark.parametrize("parts", [2, 20, 3 * BATCH_MAX])
def test_parts_of_one_message_are_never_taken_for_messages(sockets: tuple[Transport, Transport], parts: int) -> None:
    one, two = sockets
    with zmq.Context() as context, client(context, f"tcp://{one.endpoint}") as asking:
        dealer = next(dealer for dealer, _ in two._dealers.values())
        for sender, receiver in ((asking, one.clients), (dealer, one.peers), (two._publisher, one.published)):
            backlog = one.reply_backlog if receiver is one.clients else None
            taken: list[list[bytes]] = []
            for count, message in enumerate(([b"part"] * parts, [b"next"]), 1):
                sender.send_multipart(message)
                while len(taken) < count:
                    assert arrives(one, receiver)
                    taken += one.receive(receiver, backlog)
            routing_ids = int(receiver is not one.published)
            assert taken[0][routing_ids:] == [b"part"] * 2 if parts == 2 else taken[0] == [b""]
            assert taken[1][routing_ids:] == [b"next"]
