"""tests/run --random=MINUTES: share a time budget among the random tests, and print what repeats each failure.

The tools run one after the other, because most of them use every core. Each runs at least once, and finishes the case
that it has begun. What it overruns is taken from the later ones.
"""

from __future__ import annotations

import os
import random
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from support.paths import ROOT

PYTHON = os.path.relpath(sys.executable, ROOT)
RUN_MINUTES_MAX = 20  # then a tool starts again with another seed, and so with another setup
SEED_STEP = 1_000_001  # more than a run uses, and one step in the rotation of the setups
UNLIMITED = 10_000  # rounds or faults
SHOWN_LINES = 40  # of a failed run, whose tool ends with the failing case

# Not all_faults: one seed of it takes many minutes, and one_fault_per_call injects the same kinds of faults.
DISK_CHECKS = "--check one_fault_per_call --check power_losses --check set_aside --check flipped_bits"


class Tool(NamedTuple):
    name: str
    share: int
    command: Callable[[int, float], str]  # for a seed and a number of minutes
    needs_lab: bool = False


def script(arguments: str) -> Callable[[int, float], str]:
    return lambda seed, minutes: f"{PYTHON} {arguments.format(seed=seed, minutes=f'{minutes:.3g}', many=UNLIMITED)}"


def seeded_tests(seed: int, minutes: float) -> str:
    """Return the command for one of the test files that draw their cases from FOOD_SEED, and have no tool."""
    folders = "unit", "simulator", "scores", "processes"
    files = sorted(path for folder in folders for path in (ROOT / "tests" / folder).rglob("test_*.py"))
    seeded = [path for path in files if re.search(r"from support.long import .*\bSEED\b", path.read_text())]
    file = random.Random(seed).choice(seeded).relative_to(ROOT)
    return f"env FOOD_LONG=yes FOOD_SEED={seed} {PYTHON} -m pytest -q --timeout=900 {file}"


def fuzzer(seed: int, minutes: float) -> str:
    from faults.decoders import DECODERS

    return script("tests/faults/fuzz all --seed {seed} --minutes {minutes}")(seed, minutes / len(DECODERS))


TOOLS = (  # those that can overrun most come first
    Tool("soak", 4, script("tests/cluster/soak --seed {seed} --faults {many} --minutes {minutes}"), needs_lab=True),
    Tool(
        "impatient",
        2,
        script("tests/cluster/impatient --seed {seed} --rounds {many} --minutes {minutes}"),
        needs_lab=True,
    ),
    Tool("seeded-tests", 4, seeded_tests),
    Tool("disk-faults", 1, script(f"tests/faults/disk-faults --from {{seed}} --seeds 1 {DISK_CHECKS}")),
    Tool("failpoints", 1, script("tests/faults/failpoints --seed {seed} --minutes {minutes}")),
    Tool("fuzz", 1, fuzzer),
    Tool("simulate", 3, script("tests/simulator/simulate --from {seed} --minutes {minutes}")),
    Tool("open-saves", 1, script("tests/simulator/simulate --steer saves --from {seed} --minutes {minutes}")),
    Tool("explore", 4, script("tests/search/explore --seed {seed} --minutes {minutes}")),
)


def execute(command: str, log: Path) -> int:
    with log.open("w") as file:
        process = subprocess.Popen(
            shlex.split(command), cwd=ROOT, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
        )
    try:
        return process.wait()
    except KeyboardInterrupt:
        os.killpg(process.pid, signal.SIGINT)  # which lets it tear down its cluster
        process.wait()
        raise


def run(tools: Sequence[Tool], minutes: float, first_seed: int, records: Path) -> list[str]:
    """Run each tool until its share of the time is used or it fails. Return the commands that have failed."""
    end_s, failed = time.monotonic() + 60 * minutes, []
    for position, tool in enumerate(tools):
        share = tool.share / sum(later.share for later in tools[position:])
        left_s = max(1.0, share * (end_s - time.monotonic()))
        seed = first_seed
        while left_s > 0:
            began_s, log = time.monotonic(), records / f"{tool.name}.{seed}.log"
            command = tool.command(seed, min(left_s / 60, RUN_MINUTES_MAX))
            print(f"== {command}", flush=True)
            if execute(command, log):
                lines = log.read_text(errors="replace").splitlines()[-SHOWN_LINES:]
                print(*lines, f"!! {tool.name} FAILED, see {log}", sep="\n", flush=True)
                failed.append(command)
                break
            left_s -= time.monotonic() - began_s
            seed += SEED_STEP
    return failed


def main(minutes: float, seed: int, records: Path, *, has_lab: bool) -> int:
    sys.path.insert(0, str(ROOT))  # for the list of decoders
    try:
        failed = run([tool for tool in TOOLS if has_lab or not tool.needs_lab], minutes, seed, records)
    except KeyboardInterrupt:
        print("\n!! INTERRUPTED")
        return 130
    if failed:
        print("\n!! FAILED. To repeat:", *failed, sep="\n")
        return 1
    print(f"\n== PASSED: only the random tests{'' if has_lab else ', WITHOUT the real cluster'}")
    return 0
