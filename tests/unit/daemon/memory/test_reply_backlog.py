"""Tests for the reply backlog: unread replies are counted in bytes, and clients share the limit."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq
from support.commands import command
from support.users import ALICE, MachineWithAuth
from support.waiting import HANG_TIMEOUT_S, eventually

from food.core.memory_budget import LARGE, MIB
from food.core.state.machine import State
from food.daemon.memory import reply_backlog, reply_size
from food.daemon.memory.reply_size import expected_reply_bytes
from food.daemon.net.transport import LARGE_FRAMES_MAX, Transport, receive

PORT = 19_850


class Served:
    def __init__(self, stack: contextlib.ExitStack):
        self._stack, self._context = stack, stack.enter_context(zmq.Context())
        self._run_dir = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="food-", dir="/tmp")))
        self.transport = Transport("127.0.2.1", PORT, self._run_dir, keys=None, budget=LARGE._replace(replies=8 * MIB))
        stack.callback(self.transport.close)

    def client(self) -> tuple[Any, list[bytes]]:
        dealer = self._stack.enter_context(self._context.socket(zmq.DEALER))
        dealer.setsockopt(zmq.LINGER, 0)
        dealer.setsockopt(zmq.RCVHWM, 1)
        dealer.connect(f"ipc://{self._run_dir}/client.sock")
        dealer.send(b"question")
        assert self.transport.local_clients.poll(HANG_TIMEOUT_S * 1000)
        [frames] = receive(self.transport.local_clients, self.transport.reply_backlog)
        return dealer, frames[:-1]

    def answer(self, route: list[bytes], size: int) -> bool:
        transport = self.transport
        reader = transport.reply_backlog.reader(transport.local_clients, route[0])
        fits = transport.reply_backlog.has_capacity(reader, size)
        return fits and transport.reply(transport.local_clients, route, bytes(size), reader)

    def held(self) -> int:
        self.transport.disconnect_stalled()
        return self.transport.reply_backlog.bytes


@pytest.fixture
def served() -> Iterator[Served]:
    with contextlib.ExitStack() as stack:
        yield Served(stack)


@pytest.mark.parametrize("size", [5_000, MIB])
def test_one_client_gets_half_and_all_is_free_again_once_it_has_read(served: Served, size: int) -> None:
    dealer, route = served.client()
    sent = sum(served.answer(route, size) for _ in range(20 * MIB // size))
    assert 3 * MIB < sent * size < 9 * MIB and served.transport.reply_backlog.bytes < 5.1 * MIB
    assert served.answer(served.client()[1], MIB // 10)
    for _ in range(sent):
        assert dealer.poll(HANG_TIMEOUT_S * 1000) and len(dealer.recv()) == size
    eventually("something is still counted", lambda: served.held() == 0)


def test_stalled_clients_are_disconnected_only_if_the_backlog_is_full(served: Served, monkeypatch: Any) -> None:
    monkeypatch.setattr(reply_backlog, "STALLED_S", 0.0)
    routes = [served.client()[1] for _ in range(12)]
    for _ in range(20):
        served.answer(routes[0], MIB)
    assert served.transport.disconnect_stalled() == 0

    def some_are_disconnected() -> int:
        for route in routes:
            served.answer(route, MIB)
        return served.transport.disconnect_stalled()

    eventually("all are still connected", some_are_disconnected)
    eventually("their answers are still held", lambda: served.held() < 6 * MIB)
    assert served.answer(served.client()[1], MIB)


def test_few_large_messages_wait_for_a_node_that_does_not_read(served: Served) -> None:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as peer:
        for option, value in ((zmq.LINGER, 0), (zmq.RCVHWM, 1), (zmq.RCVBUF, 65_536)):
            peer.setsockopt(option, value)
        peer.bind(f"tcp://127.0.2.2:{PORT + 1}")
        served.transport.set_peers({"b": "127.0.2.2"})
        eventually("no connection", lambda: served.transport.send("b", b"hello") or peer.poll(10))
        for _ in range(100):
            served.transport.send("b", bytes(MIB))
        served.transport.send("b", b"last")
        arrived = []
        while peer.poll(HANG_TIMEOUT_S * 1000) and (frame := peer.recv_multipart()[-1]) != b"last":
            arrived.append(len(frame))
    assert LARGE_FRAMES_MAX <= arrived.count(MIB) < 30


@pytest.mark.parametrize(
    ("ops", "kilobytes"),
    [
        ([["put", b"get", b"", 0]], 0),
        ([["get", b"00"], ["get", b"absent"]], 10),
        ([["txn", [], [], [["get", b"00", b"00\0", 9, False]]]], 10),
        ([["get", b"", None, 3, False]], 30),
        ([["get", b"", None, 1_000, False]], 400),
        ([["get", b"", None, 1_000, True]], 0),
        ([["get"], 7, ["get", b"", 1, 2, 3], ["txn", 1, 2, 3]], 0),
    ],
)
def test_what_a_transaction_will_read_is_known_beforehand(ops: list[Any], kilobytes: int) -> None:
    state = State()
    for number in range(40):
        state.put(b"%02d" % number, bytes(10_000))
    assert expected_reply_bytes(state, command("txn", [], [], ops)) // 10_000 == kilobytes // 10


def test_the_estimate_of_a_reply_reveals_no_key_that_the_caller_may_not_read() -> None:
    machine = MachineWithAuth()
    for key in (b"app/k", b"secret"):
        machine("put", key, bytes(10_000))
    reads = (command("txn", [], [["get", key]], []) for key in (b"app/k", b"secret"))
    assert [expected_reply_bytes(machine.state, read, ALICE) // 10_000 for read in reads] == [1, 0]


def test_the_estimate_of_a_reply_searches_only_a_few_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    searched = []
    monkeypatch.setattr(reply_size, "_range_bytes", lambda *args: searched.append(args) or 7)
    ops = [["get", b"a", b"b", 10, False]] * 100
    assert expected_reply_bytes(State(), command("txn", [], ops, [])) == 700
    assert len(searched) == reply_size.SAMPLED_RANGES_MAX


def test_only_clients_without_a_backlog_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reply_backlog, "CLIENTS_MAX", 3)
    backlog = reply_backlog.ReplyBacklog(MIB)
    busy, idle = backlog.reader("socket", b"busy"), backlog.reader("socket", b"idle")
    backlog.reserve(busy, 100)
    backlog.reader("socket", b"new")
    assert backlog.reader("socket", b"busy") is busy and backlog.reader("socket", b"idle") is not idle
