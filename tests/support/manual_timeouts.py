"""Helpers that make a client time out when the test says so, and never because the machine is busy."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import pytest
from support.fake_cluster import FakeCluster
from support.waiting import HANG_TIMEOUT_S, eventually

from food.client import defaults
from food.client.channels import USER, StatusQuery
from food.client.retry import Outcome, Requester


@contextmanager
def fake_cluster_with_long_timeouts(nodes: int = 3, endpoints: Sequence[str] = ()) -> Iterator[FakeCluster]:
    """Yield a FakeCluster, with client timeouts that do not depend on the machine's speed.

    A client's default timeout is raised so that it only detects hangs. A status query waits for every node that is not
    stopped.
    """
    should_continue = StatusQuery.should_continue

    def until_all_have_replied(query: StatusQuery) -> bool:
        finder = query._sockets.finder
        running = {_port(one) for node, one in enumerate(cluster.endpoints) if node not in cluster.stopped}
        replied = finder.replies_since(query._started)
        assert time.monotonic() < query._started + HANG_TIMEOUT_S, "a node that runs does not answer"
        return should_continue(query) or any(_port(one) in running for one in finder.endpoints if one not in replied)

    with FakeCluster(nodes, endpoints) as cluster, ExitStack() as stack:
        stack.enter_context(patch.object(StatusQuery, "should_continue", until_all_have_replied))
        stack.enter_context(patch.object(defaults, "TIMEOUT_S", HANG_TIMEOUT_S))
        yield cluster


def ignore_machine_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make clients of that cluster hardly wait for the status of stopped nodes, and not resend because it is slow.

    A request that was sent twice would consume one more of the cluster's faults.
    """
    monkeypatch.setattr("food.client.channels.STATUS_WAIT_S", 0.02)
    monkeypatch.setattr("food.client.retry.RESEND_AFTER_S", HANG_TIMEOUT_S / 2)


@contextmanager
def direct_channel_in_use(client: Any) -> Iterator[None]:
    """Send a blocking client's requests through its shared channel, as if another thread had a request in flight."""
    token, users = object(), client._channels._direct_user
    eventually("the direct channel is free", lambda: users.setdefault(USER, token) is token)
    try:
        yield
    finally:
        del users[USER]


def _port(endpoint: str) -> str:
    return endpoint.rpartition(":")[2]


def timing_out(when: Callable[[Requester], object]) -> AbstractContextManager[Any]:
    """Return a context manager in which a request times out as soon as `when(requester)` is true."""
    expire = Requester.expire

    def early(requester: Requester, now: float) -> Outcome | None:
        return expire(requester, max(now, requester.deadline) if requester.call and when(requester) else now)

    return patch.object(Requester, "expire", early)
