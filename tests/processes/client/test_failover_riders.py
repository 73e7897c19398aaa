"""Clients during the loss of a node: timeout messages, and the defaults that outlast the pause.

A suspended daemon simulates a node without power: it is silent, and there is no proof that it has terminated.
"""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest
from support.daemons import Cluster, client, report, serving, wait_for_failover_readiness
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

from food import FoodError, OutcomeUnknown, Unavailable, aio
from food.client.connection import SILENT_PORT
from food.client.discovery import STATUS_FRESH_S
from food.client.retry import Request, Requester
from food.foodctl.command_line import main

PORT = 20_820
FAILOVER = "Waiting for a failover"  # no code tells this timeout from another


@pytest.fixture
def pair() -> Iterator[Cluster]:
    """Start two daemons, of which n1 is the primary, and wait until either could continue alone."""
    with serving(2, PORT) as cluster:
        wait_for_failover_readiness(cluster)
        yield cluster


def wait_for_error(cluster: Cluster, words: str, *nodes: str, timeout_s: float = 0.5) -> FoodError:
    """Repeat a write until its error contains `words`. The nodes need a moment to miss each other."""

    def matching_error() -> FoodError | None:
        with client(cluster, *nodes, timeout_s=timeout_s) as food, pytest.raises(FoodError) as caught:
            food.put("k", "v")
        return caught.value if words in str(caught.value) else None

    return eventually(f"an error with {words!r}", matching_error)


@only_long
def test_timeout_names_the_failover_after_loss_of_the_primary(pair: Cluster) -> None:
    words = f"{FAILOVER}: n2 "
    pair["n1"].kill(signal.SIGSTOP)
    assert type(wait_for_error(pair, words)) is Unavailable

    async def read() -> None:
        async with aio.Client(pair.endpoints, timeout_s=0.5) as food:
            await food.get("k")

    def asyncio_says_so() -> bool:
        with pytest.raises(Unavailable) as caught:
            asyncio.run(read())
        return words in str(caught.value)

    eventually("the asyncio client names the failover", asyncio_says_so)
    eventually(
        "foodctl names the failover", lambda: words in pair.foodctl("--timeout", 0.5, "put", "k", "v", code=3).err
    )
    only_lost_node = wait_for_error(pair, SILENT_PORT, "n1", timeout_s=1.3)  # its kernel still accepts connections
    assert type(only_lost_node) is Unavailable and FAILOVER not in str(only_lost_node)


@only_long
def test_timeout_names_the_failover_after_loss_of_the_backup(pair: Cluster) -> None:
    with client(pair) as food:
        food.put("k", "opens the session")
        pair["n2"].kill(signal.SIGSTOP)
        wait_for_error(pair, f"{FAILOVER}: the primary n1 ")
        # A client reads its sockets only during a call, so a status that n2 sent earlier may still count as fresh.
        food.timeout_s = 1.5 * STATUS_FRESH_S
        with pytest.raises(Unavailable):
            food.get("k")
        with pytest.raises((OutcomeUnknown, Unavailable), match="raise the timeout"):
            food.put("k", "v")


@only_long
def test_timeout_names_the_failover_with_three_nodes(cluster: Cluster) -> None:
    cluster["n1"].kill(signal.SIGSTOP)
    wait_for_error(cluster, "yet to promote")


@only_long
def test_foodctl_takes_its_defaults_from_the_members(pair: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the commands that look into an outage keep their timeouts."""
    for node in pair:
        assert node.request("reload", settings={"failover_s": "597"})["rc"] == 0
    eventually("both members report it", lambda: [report(node).get("failover_s") for node in pair] == [597, 597])
    submit, timeouts_s = Requester.submit, set()

    def recording(requester: Requester, request: Request, now: float, timeout_s: float | None) -> object:
        timeouts_s.add(timeout_s)
        return submit(requester, request, now, timeout_s and HANG_TIMEOUT_S)

    def timeouts_of(*words: str) -> set[float | None]:
        timeouts_s.clear()
        assert main(["--endpoints", ",".join(pair.endpoints), *words]) in (0, 1)
        return {*timeouts_s}

    monkeypatch.setattr(Requester, "submit", recording)
    monkeypatch.setattr("food.client.defaults.TIMEOUT_S", HANG_TIMEOUT_S)
    assert timeouts_of("put", "k", "v") == timeouts_of("watch", "k", "--after=1", "--count=1") == {None}
    assert (timeouts_of("put", "k", "v", "--timeout=7"), timeouts_of("check")) == ({7}, {5})
    assert max(timeouts_of("history")) == 10

    argv = [sys.executable, "-m", "food.foodctl", "--endpoints", pair["n2"].endpoint, "lock"]
    for options, ttl_s in ((), 900), (("--ttl=100",), 100):
        with subprocess.Popen([*argv, *options, "k" * ttl_s], cwd=ROOT, stdout=subprocess.PIPE) as process:
            assert process.stdout.readline()
            with client(pair) as food:
                ttls_s = [food.lease_info(number).ttl_s for number in food.leases()]
            process.terminate()
        assert ttls_s == [ttl_s]
