#!/usr/bin/env python3
"""Compares the CPU cost of a write between versions of food: tests/bench/compare_turns.py CHECKOUT CHECKOUT ...

Each version runs its own turn_cost.py in a process of its own. They take turns of a few milliseconds, so a processor
whose speed changes is as fast for one as for the other. Prints each version's processor time for a write on the
primary and on a backup as a ratio to the first version's: the median of all rounds. With `:users` after a checkout,
authentication is enabled there.
"""

from __future__ import annotations

import gc
import os
import runpy
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

WRITES = (64, 500)  # per loop iteration
WRITES_PER_ROUND = 1_000  # writes
ROUNDS = 150


def measure(spec: Path) -> None:
    """Read a batch size from each input line, run a round, and print the CPU time of the primary and a backup."""
    checkout, _, users = str(spec).partition(":")
    bench = runpy.run_path(str(Path(checkout) / "tests/bench/turn_cost.py"))
    gc.freeze()
    gc.set_threshold(*bench["GC_THRESHOLD"])
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        trio = bench["Trio"](Path(name))
        if users:
            trio.turn_users_on()
        trio.write(1, 1_000, 1_000)
        done = 1_000
        for line in sys.stdin:
            for node in trio.nodes.values():
                node.spent_s = 0.0
            trio.write(WRITES_PER_ROUND // int(line), int(line), 1_000, done)
            done += WRITES_PER_ROUND
            print(*[trio.nodes[node].spent_s for node in ("n1", "n2")], flush=True)


def main() -> None:
    if os.environ.get("FOOD_TURNS_OF"):
        measure(Path(os.environ["FOOD_TURNS_OF"]))
        return
    checkouts = [Path(name).resolve() for name in sys.argv[1:]]
    versions = [
        subprocess.Popen(
            [sys.executable, __file__],
            env={**os.environ, "FOOD_TURNS_OF": str(checkout)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for checkout in checkouts
    ]
    for writes in WRITES:
        ratios: list[list[tuple[float, float]]] = [[] for _ in versions]
        for _ in range(ROUNDS):
            spent = []
            for version in versions:
                assert version.stdin and version.stdout
                version.stdin.write(f"{writes}\n")
                version.stdin.flush()
                primary, backup = map(float, version.stdout.readline().split())
                spent.append((primary, backup))
            for found, (primary, backup) in zip(ratios, spent, strict=True):
                found.append((primary / spent[0][0], backup / spent[0][1]))
        for checkout, found in zip(checkouts, ratios, strict=True):
            primary, backup = (statistics.median(values) for values in zip(*found, strict=True))
            print(f"{writes} writes per iteration, {checkout.name}: primary x {primary:.2f}, backup x {backup:.2f}")
    for version in versions:
        assert version.stdin
        version.stdin.close()
        version.wait()


if __name__ == "__main__":
    main()
