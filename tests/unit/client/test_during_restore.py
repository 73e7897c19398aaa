"""Clients wait for a restore to end. The tools that report or finish one get the refusal at once."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress

import pytest
from support.foodctl import Foodctl
from support.manual_timeouts import direct_channel_in_use
from support.waiting import HOUR_S, eventually

from food import OutcomeUnknown, Refused, Unavailable, aio
from food.conditions.refusals import Reason
from food.foodctl.interface import REFUSED, OperatorClient


@pytest.fixture
def restoring(cluster):
    """Begin an import, and yield a function that ends it once `count` further requests have arrived."""

    def end_after(count):
        before = len(cluster.requests)
        eventually("the request is repeated", lambda: len(cluster.requests) >= before + count)
        operator.import_step("give_up")

    with OperatorClient(cluster.endpoints) as operator:
        operator.import_step("begin", "name", 1, 0, 2, 5, b"")
        yield end_after


def in_asyncio(cluster, method, *args):
    async def main():
        async with aio.Client(cluster.endpoints) as food:
            return await getattr(food, method)(*args)

    return asyncio.run(main())


@pytest.mark.parametrize("way", ["direct", "shared", "asyncio"])
@pytest.mark.parametrize("call", [("cas", "k", 0, "v"), ("get", "k")], ids=lambda call: call[0])
def test_request_is_repeated_until_the_restore_has_ended(cluster, client, restoring, way, call):
    with ThreadPoolExecutor() as threads, direct_channel_in_use(client) if way == "shared" else nullcontext():
        ending = threads.submit(restoring, 3)
        result = in_asyncio(cluster, *call) if way == "asyncio" else getattr(client, call[0])(*call[1:])
        ending.result()
    row = client.get("k")
    assert result == (row and row.revision) and bool(row) == (call[0] == "cas")


def test_write_is_executed_once_if_a_refusal_was_lost(cluster, client, restoring, resends_soon):
    cluster.faults.extend(["ok", "mute", "twice"])
    with ThreadPoolExecutor() as threads:
        threads.submit(restoring, 4)
        assert client.cas("k", 0, "v") == cluster.state.revision


@pytest.mark.parametrize("call", [("put", "k", "v"), ("get", "k")], ids=lambda call: call[0])
def test_refusal_is_raised_at_the_timeout_and_nothing_is_written(cluster, client, restoring, monkeypatch, call):
    monkeypatch.setattr("food.client.retry.RESTORE_REPLY_S", HOUR_S)
    client.timeout_s, began = 0.3, time.monotonic()
    with pytest.raises(Refused) as caught:
        eventually("a node replies in time", lambda: attempt(client, call))
    assert caught.value.reason == Reason.IMPORTING and time.monotonic() - began >= 0.3
    client.timeout_s = None
    restoring(0)
    assert client.get("k") is None and client.put("k", "later")


def attempt(client, call):
    with suppress(Unavailable, OutcomeUnknown):  # the machine is busy
        getattr(client, call[0])(*call[1:])


def test_foodctl_waits_in_place_of_an_application_but_not_of_an_operator(cluster, restoring, tmp_path):
    foodctl = Foodctl(cluster.endpoints)
    assert foodctl("--timeout", HOUR_S, "backup", tmp_path / "file").code == REFUSED
    assert foodctl("--timeout", HOUR_S, "check").code == 2
    assert foodctl("--timeout", HOUR_S, "lock", "--wait", 0, "k").code
    with ThreadPoolExecutor() as threads:
        threads.submit(restoring, 3)
        foodctl("put", "k", "v", code=0)
