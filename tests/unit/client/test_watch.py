"""Tests that waiting for a change survives a pause of the process, as in a suspended virtual machine."""

from __future__ import annotations

import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from support.waiting import HANG_TIMEOUT_S

from food import Client, Unavailable
from food.client import keys
from food.client.leases import Lease
from food.client.retry import Request


@pytest.fixture
def client(client: Client) -> Client:
    client.put("lock", "another one")
    return client


def fail_after(took_s: float, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the client's first watch request fail after `took_s` of virtual time.

    Meanwhile the lock is released and a job is added.
    """
    run, now = client._channels.run, 0.0

    def watch(request: Request, timeout_s: float) -> Any:
        nonlocal now
        if request.kind != "e":
            return run(request, timeout_s)
        if now:
            return ["c", 9, [[b"lock", None, 9]]]
        client.delete("lock")
        client.queue("mail").add("hello")
        now = took_s
        raise Unavailable("no primary")

    monkeypatch.setattr(client._channels, "run", watch)
    monkeypatch.setattr(keys, "time", SimpleNamespace(**vars(time) | {"monotonic": lambda: now}))


@pytest.mark.parametrize(
    "wait",
    [
        lambda client, lease: next(client.watch("lock")).deleted,
        lambda client, lease: client.lock("lock", lease).__enter__().held,
        lambda client, lease: next(client.queue("mail").jobs(lease)).text == "hello",
    ],
    ids=["watch", "lock", "job"],
)
def test_wait_is_retried_after_process_pause(
    client: Client, monkeypatch: pytest.MonkeyPatch, wait: Callable[[Client, Lease], bool]
) -> None:
    fail_after(6 * HANG_TIMEOUT_S, client, monkeypatch)
    with client.lease(ttl_s=60) as lease:
        assert wait(client, lease)


def test_watch_fails_if_no_node_replies(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    fail_after(HANG_TIMEOUT_S + 1, client, monkeypatch)
    with pytest.raises(Unavailable):
        next(client.watch("lock"))
