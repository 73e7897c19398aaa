"""Measures writes and reads per second of food and etcd, with all servers on one disk, for tests/bench/figures.

In each round the systems run one after another, never two at once, in an order that rotates from round to round.
Everything is on loopback, so the load and all servers share the processors.
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.systems import ROOT, SYSTEMS, BenchError, System

KINDS = ("writes", "reads")
BUSY_WRITERS = 8
BUSY_READS = f"reads beside {BUSY_WRITERS} writers"  # a further kind
STAGE_EXTRA_S = 90.0  # a stage that overruns by this much is considered hung
WRITERS_START_S = 0.3
FSYNC_PROBES = 200


@dataclass(frozen=True)
class Row:
    """One stage: a system under a number of clients, in one round."""

    round: int
    system: str
    kind: str
    clients: int
    per_second: float
    p50_ms: float
    p99_ms: float
    errors: int
    own_cpu_us: float


@dataclass(frozen=True)
class Plan:
    rounds: int
    seconds: float
    clients: tuple[int, ...]
    systems: tuple[str, ...]
    kinds: tuple[str, ...]
    directory: Path


def measure(plan: Plan, log: Callable[[str], object]) -> list[Row]:
    rows = []
    for number in range(plan.rounds):
        for name in rotated(plan.systems, number):
            with system(name, plan.directory) as running:
                for kind in plan.kinds:
                    for clients in plan.clients:
                        row = stage(running, number, kind, clients, plan.seconds)
                        rows.append(row)
                        log(f"round {number + 1} of {plan.rounds}  {line(row)}")
    return rows


def rotated(items: Sequence[Any], by: int) -> Sequence[Any]:
    """Rotate a sequence by `by` places, so that no system is always measured first."""
    by %= len(items)
    return [*items[by:], *items[:by]]


@contextlib.contextmanager
def system(name: str, parent: Path) -> Iterator[System]:
    """Start a system in a temporary directory, and yield it."""
    with (
        tempfile.TemporaryDirectory(prefix="food-bench-", dir=parent) as directory,
        SYSTEMS[name](Path(directory)) as running,
    ):
        yield running


def stage(running: System, number: int, kind: str, clients: int, seconds: float) -> Row:
    argv = running.load(clients, seconds, kind != "writes")
    try:
        with writers_beside(running) if kind == BUSY_READS else contextlib.nullcontext():
            done = subprocess.run(
                argv, capture_output=True, text=True, check=False, cwd=ROOT, timeout=seconds + STAGE_EXTRA_S
            )
    except subprocess.TimeoutExpired as error:
        raise BenchError(f"{running.name}, {kind}, {clients} clients: not done after {error.timeout:g} s") from error
    if done.returncode != 0:
        raise BenchError(f"{running.name}, {kind}, {clients} clients: {(done.stderr or done.stdout).strip()[-500:]}")
    (found,) = json.loads(done.stdout)
    names = ("per_second", "p50_ms", "p99_ms", "errors", "own_cpu_us")
    return Row(number, running.name, kind, clients, *(found[name] for name in names))


@contextlib.contextmanager
def writers_beside(running: System) -> Iterator[None]:
    """Let BUSY_WRITERS clients write without a pause during the block."""
    argv = running.load(BUSY_WRITERS, STAGE_EXTRA_S, False)
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, cwd=ROOT, start_new_session=True) as writers:
        try:
            time.sleep(WRITERS_START_S)
            yield
            if writers.poll() is not None:
                raise BenchError(f"{running.name}: the writers beside the readers exited with {writers.returncode}")
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(writers.pid, signal.SIGKILL)


def line(row: Row) -> str:
    errors = f"  {row.errors} ERRORS" if row.errors else ""
    return (
        f"{row.system:<12} {row.kind:<6} {row.clients:>5} clients {row.per_second:>9,.0f}/s"
        f"   p50 {row.p50_ms:>7.2f} ms   p99 {row.p99_ms:>7.2f} ms   load's own {row.own_cpu_us:>5.0f} us{errors}"
    )


def format_clients(clients: int) -> str:
    return f"{clients} client{'s' if clients > 1 else ''}"


# --- Where it was measured ---


def machine(directory: Path) -> dict[str, Any]:
    return {
        "processors": os.cpu_count(),
        "processor": _first_of("/proc/cpuinfo", "model name") or platform.machine(),
        "memory_gib": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30, 1),
        "kernel": platform.release(),
        "file_system": file_system(directory),
        "fsync_ms": fsync_ms(directory),
        "load_before": round(os.getloadavg()[0], 2),
    }


def _first_of(path: str, name: str) -> str:
    with contextlib.suppress(OSError), open(path, encoding="utf-8") as lines:
        for text in lines:
            if text.startswith(name):
                return text.partition(":")[2].strip()
    return ""


def file_system(directory: Path) -> str:
    done = subprocess.run(
        ["stat", "--file-system", "--format", "%T", str(directory)], capture_output=True, text=True, check=True
    )
    return done.stdout.strip()


def fsync_ms(directory: Path) -> float:
    """Return the median time of appending 4 KiB and syncing it."""
    times = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(FSYNC_PROBES):
            began = time.perf_counter()
            file.write(bytes(4096))
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - began)
    return round(statistics.median(times) * 1000, 3)
