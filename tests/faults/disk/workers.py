"""Run disk checks in parallel, each in a process with the shim preloaded."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[3]


class Outcome(NamedTuple):
    check: str
    seed: int
    violation: str  # the violation, if any
    counts: Counter[str]


def run(shim: Path, check: str, seed: int, defect: str | None = None) -> Outcome:
    argv = [sys.executable, "-m", "faults.disk.worker", check, *([defect] if defect else [])]
    environment = {**os.environ, "LD_PRELOAD": str(shim), "PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}"}
    result = subprocess.run(argv, input=f"{seed}\n", env=environment, capture_output=True, text=True, check=False)
    if result.returncode or not result.stdout:
        return Outcome(check, seed, f"the check itself failed: {result.stderr[-2000:]}", Counter())
    found = json.loads(result.stdout)
    violation = found["violation"] and f"{found['violation']} {result.stderr[-2000:]}"
    return Outcome(check, seed, violation, Counter(found["counts"]))


def run_all(shim: Path, jobs: Sequence[tuple[str, int]]) -> Iterator[Outcome]:
    """Run the jobs in parallel, and yield their outcomes in order."""
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        yield from pool.map(lambda job: run(shim, *job), jobs)
