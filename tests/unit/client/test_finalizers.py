"""Tests for the application's code that interrupts the blocking client: finalizers and signal handlers.

The garbage collector can run a finalizer at any point of any thread, including the client's own. Whatever that does,
every wait ends with its timeout, no write is executed twice, and the leases are still renewed.
"""

from __future__ import annotations

import gc
import os
import socket
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from support.manual_timeouts import direct_channel_in_use
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually

from food import Client, OutcomeUnknown, Unavailable
from food.client import waiting
from food.client.sockets import Sockets

SWEPT = tuple(str(ROOT / "food" / "client" / name) for name in ("channels", "shared_channel", "leases", "waiting"))
SAMPLE_LINES = 6


@pytest.fixture(autouse=True)
def notices_stalls_soon(monkeypatch):
    monkeypatch.setattr("food.client.shared_channel.STALL_S_MIN", 0.05)
    monkeypatch.setattr("food.client.shared_channel.STALL_S_MAX", 0.05)


def wait_for_renewals(lease, count, or_until=bool):
    for _ in range(count):
        before = lease._expires_at
        eventually("a renewal", lambda: lease._expires_at > before or or_until())  # noqa: B023  # called at once


class Collector:
    """A stand-in for the garbage collector, which runs `finalizer` once, when a client's thread reaches `target`."""

    def __init__(self, target):
        self.lines, self.finalizer, self.result = set(), None, Future()
        self._target, self.has_begun = target, threading.Lock()

    def start(self, work):
        waiting.start(lambda: sys.settrace(self._trace) or work())

    def _trace(self, frame, event, _):
        if not frame.f_code.co_filename.startswith(SWEPT):
            return None
        if event == "line" and self.finalizer:
            line = os.path.basename(frame.f_code.co_filename), frame.f_lineno
            self.lines.add(line)
            if line == self._target and self.has_begun.acquire(blocking=False):
                try:
                    self.result.set_result(self.finalizer())
                except BaseException as error:
                    self.result.set_exception(error)
        return self._trace


def play(cluster, monkeypatch, target):
    """Hold a lock while a finalizer at the line `target` uses the client, and then outlasts several renewals."""

    def finalizer():
        with client.lease(HOUR_S) as own:
            client.put("finalized", "yes", only_if=0, lease=own)
        assert client.status().nodes
        wait_for_renewals(lease, 2)

    collector = Collector(target)
    for module in ("shared_channel", "leases"):
        monkeypatch.setattr(f"food.client.{module}.start", collector.start)
    monkeypatch.setattr("food.client.leases.RENEWALS", HOUR_S * 25)
    monkeypatch.setattr("food.client.channels.IDLE_S", 0.0)  # so that the thread's start and end are swept too
    with (
        Client(cluster.endpoints) as client,
        direct_channel_in_use(client),
        client.lease(HOUR_S) as lease,
        client.lock("unrelated", lease) as term,
    ):
        collector.finalizer = finalizer
        wait_for_renewals(lease, 3, or_until=collector.has_begun.locked)
        if not collector.has_begun.acquire(blocking=False):
            assert not collector.result.exception(2 * HANG_TIMEOUT_S), target
        wait_for_renewals(lease, 1)
        assert term.held and client.get("unrelated") and not client.get("finalized"), target
    return collector


@only_long
@pytest.mark.parametrize("is_complete", [False, pytest.param(True, marks=only_long)])
def test_finalizer_in_a_background_thread_costs_no_lock(cluster, monkeypatch, is_complete):
    def is_reached(target):
        return play(cluster, monkeypatch, target).result.done()

    lines = sorted(play(cluster, monkeypatch, None).lines)
    targets = lines if is_complete else lines[:: len(lines) // SAMPLE_LINES]
    reached = {target[0] for target in targets if is_reached(target)}
    # Which lines a run passes depends on its timing, so the sample may have missed a file.
    for name in {"shared_channel.py", "leases.py"} - reached:
        assert any(is_reached(target) for target in lines if target[0] == name)


@contextmanager
def collecting_in_background(monkeypatch, make_garbage, when=lambda: True):
    """Make the next thread that polls its sockets while `when()` is true collect the result of `make_garbage()`."""
    wait, once = Sockets.wait, threading.Lock()

    def collect_and_wait(*args):
        if when() and once.acquire(blocking=False):
            cycle = [make_garbage()]
            cycle.append(cycle)
            del cycle
            gc.collect(0)
        return wait(*args)

    gc.disable()
    try:
        with monkeypatch.context() as patch:
            patch.setattr(Sockets, "wait", collect_and_wait)
            yield
    finally:
        gc.enable()


def test_generator_that_is_collected_in_the_background_thread_ends_its_lease(client, monkeypatch):
    def rows():
        with client.lease(HOUR_S):
            yield

    generators = [rows()]
    next(generators[0])
    with direct_channel_in_use(client), collecting_in_background(monkeypatch, generators.pop):
        eventually("the lease has ended", lambda: not client.leases())


def test_write_in_a_blocked_background_thread_times_out_and_is_not_repeated(cluster, client, monkeypatch):
    class Blocking:
        def __del__(self):
            may_return.wait(2 * HANG_TIMEOUT_S)

    def is_sent():
        return len(cluster.requests) > requests

    may_return = threading.Event()
    with direct_channel_in_use(client), ThreadPoolExecutor() as threads:
        first = client.put("k", "first")
        requests, client.timeout_s = len(cluster.requests), 1
        cluster.faults.append("mute")
        with collecting_in_background(monkeypatch, Blocking, when=is_sent):
            try:
                assert type(threads.submit(client.put, "k", "second").exception(HANG_TIMEOUT_S)) is OutcomeUnknown
                client.timeout_s = None
                assert client.put("k", "third") == first + 2
            finally:
                may_return.set()


def test_signal_handler_that_interrupts_begin_to_call_it_again_times_out(client, monkeypatch):
    def interrupted_grant(ttl_s):
        with monkeypatch.context() as patch, pytest.raises(Unavailable):
            patch.setattr(client, "timeout_s", 0.05)
            lease.begin()
        return grant(ttl_s)

    lease, grant = client.lease(HOUR_S), client.grant
    monkeypatch.setattr(client, "grant", interrupted_grant)
    with lease:
        assert client.leases() == [lease.number]


def test_wait_for_the_encryption_keys_ends_with_the_request(cluster, monkeypatch, tmp_path):
    path = str(tmp_path / "s")
    monkeypatch.setattr("food.client.keyring.socket_for_keys", lambda *_: path)
    monkeypatch.delenv("FOOD_KEY_FILE")
    monkeypatch.setattr("food.client.key_requests.LOCAL_WAIT_MS_MAX", 2_000 * HANG_TIMEOUT_S)
    cluster.primary, started = None, time.monotonic()
    with socket.socket(socket.AF_UNIX) as hung_daemon, Client(cluster.endpoints, timeout_s=0.1) as client:
        hung_daemon.bind(path)
        hung_daemon.listen()
        with pytest.raises(Unavailable):
            client.get("k")
    assert time.monotonic() - started < HANG_TIMEOUT_S
