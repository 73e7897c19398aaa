"""Tests for the daemon's end of the guardian pipe: it keeps order, never blocks, and detects the guardian's exit."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from food.daemon.control.guardian_pipe import (
    EXIT_REASON_MS,
    HEARTBEAT_MS,
    TEXT_CHARS_MAX,
    UNSENT_MAX,
    GuardianExited,
    GuardianPipe,
)


class Guardian:
    """The other end of the pipe."""

    def __init__(self, end: socket.socket):
        self.end = end

    def send(self, **packet: Any) -> None:
        self.end.send(json.dumps(packet).encode())

    def received(self) -> list[dict[str, Any]]:
        packets = []
        self.end.setblocking(False)
        while True:
            try:
                packets.append(json.loads(self.end.recv(65536)))
            except BlockingIOError:
                return packets


@pytest.fixture
def ends() -> Iterator[tuple[GuardianPipe, Guardian]]:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    pipe, guardian = GuardianPipe(theirs.detach()), Guardian(ours)
    guardian.send(hello={"node": "n1"})
    assert pipe.receive_hello() == {"node": "n1"}
    yield pipe, guardian
    ours.close()
    pipe._socket.close()


def fill(pipe: GuardianPipe) -> None:
    """Send packets until the pipe is full; the guardian does not read."""
    while not pipe._unsent:
        pipe.send(beat=0)


def test_request_is_pending_until_it_is_done(ends: tuple[GuardianPipe, Guardian]) -> None:
    pipe, guardian = ends
    first, second = pipe.request(score=100, why="in sync"), pipe.request(fail="gone")
    assert guardian.received() == [
        {"order": first, "score": 100, "why": "in sync"},
        {"order": second, "fail": "gone"},
    ]
    assert pipe.is_pending(first) and pipe.is_pending(second)
    guardian.send(done=first, error=None)
    guardian.send(nodes={"n1": "10.0.0.1"})
    assert pipe.receive() == [{"done": first, "error": None}, {"nodes": {"n1": "10.0.0.1"}}]
    assert not pipe.is_pending(first) and pipe.is_pending(second)
    assert pipe.receive() == []


def test_heartbeats_are_sent_only_when_due(ends: tuple[GuardianPipe, Guardian]) -> None:
    pipe, guardian = ends
    for now_ms in range(10_000, 11_000, 5):
        pipe.feed_watchdog(now_ms)
    beats = [packet["beat"] for packet in guardian.received()]
    assert beats == list(range(1, 1000 // HEARTBEAT_MS + 1))


def test_a_guardian_that_does_not_read_blocks_nothing(ends: tuple[GuardianPipe, Guardian]) -> None:
    pipe, guardian = ends
    fill(pipe)
    order = pipe.request(score=None, why="late")
    for now_ms in range(100_000, 200_000, HEARTBEAT_MS):
        pipe.feed_watchdog(now_ms)  # none of these is queued: a late heartbeat says nothing
    assert len(pipe._unsent) == 2
    guardian.received()
    pipe.feed_watchdog(300_000)
    received = guardian.received()
    assert received[1] == {"order": order, "score": None, "why": "late"} and "beat" in received[2]


def test_a_guardian_that_never_reads_counts_as_gone(ends: tuple[GuardianPipe, Guardian]) -> None:
    pipe, _ = ends
    fill(pipe)
    with pytest.raises(GuardianExited, match=str(UNSENT_MAX)):
        for _ in range(UNSENT_MAX):
            pipe.request(fail="again")


@pytest.mark.parametrize("use", ["receive", "send", "feed_watchdog"])
def test_closed_pipe_raises_guardian_exited(ends: tuple[GuardianPipe, Guardian], use: str) -> None:
    pipe, guardian = ends
    guardian.end.close()
    with pytest.raises(GuardianExited):
        if use == "receive":
            pipe.receive()
        elif use == "send":
            pipe.send(role="backup")
        else:
            pipe.feed_watchdog(1 << 40)


def test_a_guardian_may_be_gone_before_its_hello(ends: tuple[GuardianPipe, Guardian]) -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.close()
    pipe = GuardianPipe(theirs.detach())
    with pytest.raises(GuardianExited):
        pipe.receive_hello()
    pipe._socket.close()


def test_long_texts_are_shortened_to_fit_a_packet(ends: tuple[GuardianPipe, Guardian]) -> None:
    pipe, guardian = ends
    pipe.send(exiting="x" * 1_000_000)
    assert guardian.received() == [{"exiting": "x" * TEXT_CHARS_MAX}]


def test_the_exit_reason_waits_for_a_slow_guardian(
    ends: tuple[GuardianPipe, Guardian], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("food.daemon.control.guardian_pipe.EXIT_REASON_MS", 3_600_000)
    pipe, guardian = ends
    fill(pipe)
    received: list[dict[str, Any]] = []
    reader = threading.Timer(0.1, lambda: received.extend(guardian.received()))
    reader.start()
    pipe.send_exit_reason("the disk is full")
    reader.join()
    assert {"exiting": "the disk is full"} in received + guardian.received()


def test_the_exit_reason_does_not_wait_forever(ends, monkeypatch) -> None:
    assert EXIT_REASON_MS < 2_000
    monkeypatch.setattr("food.daemon.control.guardian_pipe.EXIT_REASON_MS", 10)
    pipe, _ = ends
    fill(pipe)
    pipe.send_exit_reason("nobody listens")
    assert pipe._socket.gettimeout() <= 0.01
