"""Tests for the channel that a blocking client's threads share while another one has the direct channel."""

from __future__ import annotations

import gc
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.manual_timeouts import direct_channel_in_use, timing_out
from support.waiting import HANG_TIMEOUT_S, eventually

from food import Client, FoodError, OutcomeUnknown, Row, Unavailable
from food.client.sockets import Sockets


def has_thread(client):
    return any(shared._worker for shared in client._channels._shared.values())


def waiting(client):
    """Return the number of requests on the shared channel."""
    shared = client._channels._shared.values()
    return sum(one.busy for channel in shared for one in list(channel._requesters._by_number.values()))


def test_threads_that_pile_up_open_no_files_and_each_gets_its_own_reply(cluster, client):
    client.put("k", "v")
    files, cluster.primary = len(os.listdir("/proc/self/fd")), None
    with ThreadPoolExecutor(100) as threads:
        writes = [threads.submit(client.put, f"key/{number}", "v") for number in range(100)]
        eventually("all wait", lambda: waiting(client) == 99)
        assert client.get("k", stale=True) and client.status().nodes, "those that wait hold up nobody"
        assert len(os.listdir("/proc/self/fd")) - files < 40
        cluster.promote(1)
    assert [write.result() for write in writes] == [client.get(f"key/{number}").revision for number in range(100)]


def test_ctrl_c_ends_only_its_own_write_which_cannot_follow_the_next_one(cluster, client):
    def interrupt():
        eventually("the write has arrived", lambda: not cluster.faults)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with ThreadPoolExecutor() as threads:
            with direct_channel_in_use(client):
                cluster.faults.extend(["ok", "ignore"])  # opening the session, and the write
                other = threads.submit(client.put, "other", "v")
                eventually("the other write has arrived", lambda: not cluster.faults)
                sessions = set(cluster.state.sessions)
                client.put("k", "first")
                unknown = set(cluster.state.sessions) - sessions
                cluster.faults.append("ignore")
                with pytest.raises(KeyboardInterrupt):
                    threads.submit(interrupt)
                    client.put("k", "interrupted")
            revision = client.put("k", "next")
            assert unknown and unknown.isdisjoint(cluster.state.sessions) and not other.done()
            cluster.promote(1)  # only this triggers the resend
            assert other.result() and client.get("k") == Row(b"next", revision)
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_write_of_unknown_outcome_cannot_follow_next_write_on_the_other_channel(cluster, client):
    client.put("k", "v")
    unknown = set(cluster.state.sessions)
    cluster.faults.append("ignore")
    with timing_out(lambda _: not cluster.faults), pytest.raises(OutcomeUnknown):
        client.put("k", "w")
    with direct_channel_in_use(client):
        client.put("k", "x")
    assert unknown.isdisjoint(cluster.state.sessions)


def test_idle_channel_ends_its_thread_and_starts_again_with_the_same_session(cluster, client, monkeypatch):
    monkeypatch.setattr("food.client.channels.IDLE_S", 0.0)
    with direct_channel_in_use(client):
        for revision in range(1, 4):
            assert client.put("k", "v") == revision
            eventually("the thread has ended", lambda: not has_thread(client))
    assert len(cluster.state.sessions) == 1


def test_close_ends_the_sessions_but_lets_a_running_request_finish(cluster, client, monkeypatch):
    monkeypatch.setattr("food.client.channels.CLOSE_WAIT_S", HANG_TIMEOUT_S)
    with direct_channel_in_use(client), ThreadPoolExecutor() as threads:
        cluster.faults.extend(["ok", "ignore"])  # opening the session, and the write
        running = threads.submit(client.put, "k", "w")
        eventually("the write has arrived", lambda: not cluster.faults)
        client.put("other", "v")
        client.close()
        assert len(cluster.state.sessions) == 1 and not running.done()
        with pytest.raises(FoodError):
            client.get("k")
        cluster.promote(1)
        assert running.result() == 2
    client.close()
    assert not cluster.state.sessions
    eventually("the thread has ended", lambda: not has_thread(client))


def test_dropped_client_ends_its_thread(cluster):
    client = Client(cluster.endpoints)
    with direct_channel_in_use(client):
        client.put("k", "v")
    (shared,) = client._channels._shared.values()
    with pytest.warns(ResourceWarning):
        del client
        gc.collect()
    eventually("the thread has ended", lambda: not shared._worker)


def test_request_is_served_if_no_thread_can_start(client, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr("food.client.shared_channel.start", refuse)
    with direct_channel_in_use(client):
        assert client.put("k", "v") == 1 and client.put("k", "v") == 2


@pytest.mark.parametrize(("method", "error"), [("__init__", Unavailable), ("wait", OutcomeUnknown)])
def test_failure_of_the_background_thread_reaches_the_caller_and_passes(client, monkeypatch, method, error):
    def fail(*_):
        raise OSError("too many open files")

    with direct_channel_in_use(client):
        with monkeypatch.context() as patch, pytest.raises(error):
            patch.setattr(Sockets, method, fail)
            client.put("k", "v")
        eventually("the thread has ended", lambda: not has_thread(client))
        assert client.put("k", "v")


def test_watch_leaves_the_direct_channel_to_others_once_there_are_any(client):
    with direct_channel_in_use(client):
        client.get("k")
    client.get("k")
    used_at = client._channels._direct.used_at
    client.changes("k", after=0)
    assert client._channels._direct.used_at == used_at
