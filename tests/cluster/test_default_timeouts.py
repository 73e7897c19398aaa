"""Clients without options outlast the loss of the primary's node, on two nodes with Corosync's default timeouts."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from cluster import recipes
from cluster.operations import WAIT_S, Cluster, new_cluster
from cluster.pairs import victim_and_survivor, wrap_fence_agent
from lab import layout
from support.long import size
from support.marks import only_long

from food.client.defaults import TIMEOUT_S
from food.pacemaker.facts.fence_times import FENCE_DEVICE_S

pytestmark = [pytest.mark.cluster, only_long]

POWER_LOSSES = size(1, 1, 2)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Cluster]:
    with new_cluster("defaults", 2, tmp_path, token_ms=recipes.DEFAULT_TOKEN_MS) as cluster:
        print(cluster.foodctl("setup", "--yes", "witness=", code=0, timeout_s=3 * WAIT_S).out)
        yield cluster


def test_a_lock_an_election_a_watch_and_a_write_outlast_power_losses(
    pair: Cluster, readable_path: Path, figures: Callable[..., None]
) -> None:
    """In the first round, the fence device is as slow as the value of failover_s allows."""
    lab, here = pair.lab, readable_path
    endpoints = ",".join(f"{lab.address(node)}:{pair.client_port}" for node in pair.hosts)
    env = pair.client_env(here) | {"FOOD_ENDPOINTS": endpoints}
    figures("failover_s", pair.wait_status("n1")["failover_s"], "s")
    wrap_fence_agent(pair, pair.backups()[0], takes_s=FENCE_DEVICE_S)
    with ExitStack() as stack:
        (here / "output").touch(0o600)  # or foodctl would say that it has made the file private
        output = stack.enter_context((here / "output").open("a"))

        def foodctl(*words: str) -> subprocess.Popen:
            process = lab.popen(layout.CLIENT, ["foodctl", *words], env=env, stdout=output, stderr=output)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def lines() -> list[str]:
            return (here / "output").read_text().splitlines()

        def seen(key: str) -> bool:
            return any(f"  {key} = " in line for line in lines())

        # Of each two, one holds its lock and one waits. A command that started again would print another line.
        staying = [foodctl(verb, verb, "sh", "-c", f"echo {verb}; exec sleep 3600") for verb in ("lock", "elect") * 2]
        staying.append(foodctl("watch", "round/"))
        pair.wait(lambda: len(pair.operator("foodctl", "lease", "list").split()) == 4, "all leases")
        pair.wait(lambda: pair.operator("foodctl", "put", "round/0", "x") and seen("round/0"), "the watch")
        pair.wait(lambda: {"lock", "elect"} <= {*lines()}, "both commands")

        for number in range(1, POWER_LOSSES + 1):
            if number > 1:
                pair.boot(*(node for node in pair.hosts if not lab.on(node)))
                pair.settle()
            pair.wait_failover_ready()
            victim, _ = victim_and_survivor(pair, "primary")
            lab.kill(victim)
            lost = time.monotonic()
            starting = [foodctl("put", f"round/{number}", "x"), foodctl("lock", "late", "true")]
            assert [process.wait(WAIT_S) for process in starting] == [0, 0], lines()
            pause_s = time.monotonic() - lost
            figures(f"{victim} lost power, and a write waited", round(pause_s, 1), "s")
            assert pause_s > TIMEOUT_S, "this pause would not have needed failover_s"
            pair.wait(lambda key=f"round/{number}": seen(key), "the watch's event")
            assert [process.poll() for process in staying] == [None] * len(staying), lines()

        assert sorted(line for line in lines() if "revision" not in line and " = " not in line) == ["elect", "lock"]
        assert [line.split()[1] for line in lines() if " = " in line][-POWER_LOSSES:] == [
            f"round/{number}" for number in range(1, POWER_LOSSES + 1)
        ]
