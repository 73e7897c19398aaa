"""Guardian, daemon or both are killed at random moments of every action: no process is left, and the next start works.

FOOD_ROUNDS=N sets the number of rounds. FOOD_SEED=N repeats them.
"""

from __future__ import annotations

import json
import os
import random
import time
from functools import partial
from pathlib import Path

import pytest
from cluster import rounds
from cluster.operations import CLONE, RESOURCE, Cluster, assert_clean
from lab import packages
from support.long import SEED, size
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]

ROUNDS = int(os.environ.get("FOOD_ROUNDS") or size(0, 1, 3))  # one has every victim, and three every combination
MOVES = int(os.environ.get("FOOD_ROUNDS") or size(0, 1, 4))
NAME, PORT = "rounds", 9200
ROUND_LIMIT_S = 120
KILL_WITHIN_S = 1.5  # of the beginning of `pcs resource move`: until its last action has begun
PATTERNS = {"guardian": f"local/bin/food --id {RESOURCE}", "daemon": "food.daemon.__main__ import"}


def runs(cluster: Cluster, node: str, part: str, count: int) -> bool:
    """Return whether `count` such processes run. Callers retry: a guardian may briefly have another child."""
    return len(cluster.lab.pids_of(node, PATTERNS[part])) == count


def test_a_kill_at_any_instant_of_an_action(settled: Cluster) -> None:
    """Without Pacemaker, so that the kill can come at any moment. Two other members run, so that promotes succeed."""
    with settled.unmanaged_instance(NAME, PORT):
        argv = [packages.PYTHON, str(Path(rounds.__file__)), NAME, str(PORT), str(SEED), str(ROUNDS)]
        done = settled.lab.run("n1", argv, check=False, timeout_s=ROUND_LIMIT_S * ROUNDS)
    print(done.stdout)
    assert done.returncode == 0, done.stderr
    found = [json.loads(line) for line in done.stdout.splitlines()][1:]
    assert len(found) == ROUNDS * len(rounds.ACTIONS)
    assert [one for one in found if one["problems"]] == []


def test_a_kill_at_any_instant_of_a_move(settled: Cluster) -> None:
    """With Pacemaker: whatever dies while the role moves, the cluster recovers by itself."""
    chance = random.Random(SEED)
    for number in range(MOVES):
        old = settled.primary()
        new = chance.choice(settled.backups())
        node, victims = chance.choice([old, new]), chance.choice(rounds.VICTIMS)
        at = chance.uniform(0, KILL_WITHIN_S)
        with settled.load() as load:
            move = settled.lab.popen(old, ["pcs", "resource", "move", CLONE, new, "--promoted"])
            time.sleep(at)
            began = time.monotonic()
            pattern = "|".join(PATTERNS[victim] for victim in victims)
            settled.lab.signal(node, pattern, "KILL")
            status = move.wait(180)
            settled.operator("crm_resource", "--clear", "--resource", CLONE)
            settled.settle()
            seconds = time.monotonic() - began
        settled.log(
            f"round {number + 1}: {old} to {new}, {' and '.join(victims)} of {node} killed after {at * 1000:.0f} ms: "
            f"pcs ended with {status}, {settled.primary()} is primary, healthy after {seconds:.1f} s"
        )
        settled.reasons()
        for each in settled.lab.nodes:
            for part, count in (("guardian", 2), ("daemon", 1)):  # the second guardian process is the crash reporter
                settled.wait(partial(runs, settled, each, part, count), f"{count} {part} on {each}")
        assert_clean(load)
        settled.repair()
