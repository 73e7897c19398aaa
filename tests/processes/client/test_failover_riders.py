"""Clients during the loss of a node: timeout messages, and whether the documented leases outlast the pause.

A suspended daemon simulates a node without power: it is silent, and there is no proof that it has terminated.
"""

from __future__ import annotations

import asyncio
import re
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from support.daemons import Cluster, client, promote_best, serving, wait_for_failover_readiness
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HOUR_S, eventually

from food import FoodError, OutcomeUnknown, Unavailable, aio
from food.client.discovery import STATUS_FRESH_S
from food.client.leases import RENEWALS
from food.foodctl.command_line import EXAMPLES
from food.foodctl.coordination import STOP_MARGIN_S

PORT = 20_820
PAUSE_S = 17  # two nodes with the default token, a fencing delay of 7 s and a fence device that takes 5 s
FAILOVER = "Waiting for a failover"  # no code tells this timeout from another
TTL_S, TIMEOUT_S = 40, 30  # in every example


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
    only_lost_node = wait_for_error(pair, "cannot tell", "n1", timeout_s=1.3)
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


def test_every_example_uses_the_documented_ttl_and_timeout() -> None:
    assert TTL_S * (1 - 1 / RENEWALS) - STOP_MARGIN_S > PAUSE_S + 5 and TIMEOUT_S > PAUSE_S + 5
    paths = [ROOT / "README.md", *(ROOT / "deploy").rglob("*.md"), *(ROOT / "food").rglob("*.md")]
    pages = "\n".join(path.read_text() for path in paths)
    sources = "\n".join(path.read_text() for path in (ROOT / "food").rglob("*.py"))
    assert {*re.findall(r"food\.lease\((.*?)\)", pages + sources)} == {f"ttl_s={TTL_S}"}
    # The examples of the API reference share one client, which its first example creates.
    api = (ROOT / "deploy/handbook/reference/python.md").read_text()
    assert {*re.findall(r"with (?:aio\.)?Client\((.*?)\)", api)} == {f"timeout_s={TIMEOUT_S}"}
    programs = [text for text in re.findall(r"```python\n(.*?)```", pages.replace(api, ""), re.S) if ".lease(" in text]
    assert programs and all(f"timeout_s={TIMEOUT_S}" in text for text in programs)
    commands = [
        *re.findall(r"^(?:\S*[#$] )?foodctl ((?:lock|elect) .*)", pages, re.M),
        EXAMPLES["lock"],
        EXAMPLES["elect"],
    ]
    assert len(commands) > 2 and all(f"--ttl {TTL_S} --timeout {TIMEOUT_S} " in text for text in commands)


@only_long
def test_documented_leases_outlast_a_pause_that_begins_before_a_renewal(pair: Cluster) -> None:
    """The same pause ends a lease with the default TTL."""
    with ExitStack() as stack:
        food = stack.enter_context(client(pair, timeout_s=TIMEOUT_S))

        def start(example: str) -> subprocess.Popen[str]:
            """Run an example from `--help`, with a command that never ends."""
            argv = pair.foodctl.argv(*shlex.split(EXAMPLES[example])[:-1], "sleep", HOUR_S)
            process = stack.enter_context(subprocess.Popen(argv, cwd=ROOT, stderr=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            return process

        def holders() -> list[object]:
            return [food.get(key) for key in ("nightly", "mailer", "python")]

        commands = [start("lock"), start("elect")]
        eventually("both commands run", lambda: all(holders()[:2]))
        lease, default_lease = stack.enter_context(food.lease(ttl_s=TTL_S)), stack.enter_context(food.lease())
        term = stack.enter_context(food.lock("python", lease))
        commands.append(start("elect"))  # a candidate that waits
        before = holders()
        time.sleep(max(0, lease.remaining_s - TTL_S * (1 - 1 / RENEWALS) - 1.5))
        pair["n1"].kill(signal.SIGSTOP)
        time.sleep(PAUSE_S)
        pair["n1"].kill()
        promote_best(pair)
        eventually("a renewal", lambda: lease.remaining_s > TTL_S / 2 or not lease.held)
        assert term.held and not default_lease.held
        assert holders() == before and [process.poll() for process in commands] == [None] * 3
        for process in reversed(commands):
            process.terminate()
            assert not re.search("campaigning|lost", process.communicate()[1])
