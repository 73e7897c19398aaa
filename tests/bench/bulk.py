#!/usr/bin/env python3
"""Measures how restore, backup and catch-up scale with the store, and their effect on writers. Uses real daemons.

tests/bench/bulk.py [--keys N,N] [--value-bytes N] [--clients N] [--rate N]

For each size, a new cluster of three takes a backup file by `foodctl restore`, is saved by `foodctl backup`, and one
member comes back with an empty disk. Clients write all the time; each step's p99 is compared with that of the quiet
seconds before it. With `--clients 0` nobody writes, and only the times are measured.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]

from bench.scale import Writers, percentile_ms, puts, value_of
from support.daemons import Cluster, client, report, wait_for_same_state
from support.waiting import eventually

from food.foodctl.backups.file import BackupHeader, Writer
from food.foodctl.backups.save import check

PORT = 19_970
WRITTEN_KEYS = 1_000  # the clients overwrite these repeatedly
SETTLE_S = 1.5  # the daemons keep saving for a second after a step
POLL_S, STEP_TIMEOUT_S = 0.1, 900.0
CHUNK_KEYS = 1_000


def make_backup(path: Path, keys: int, value_bytes: int) -> None:
    with open(path, "wb") as file:
        writer = Writer(file, BackupHeader(keys, keys, datetime.now(UTC).isoformat(timespec="seconds")))
        for first in range(0, keys, CHUNK_KEYS):
            numbers = range(first, min(keys, first + CHUNK_KEYS))
            writer.add([(b"bulk/%012d" % n, value_of(n, value_bytes), n + 1, n + 1, 1, 0) for n in numbers])
        writer.finish()


def steps(cluster: Cluster, keys: int, value_bytes: int) -> Iterator[tuple[str, Callable[[], None]]]:
    """Yield (name, function) for each step. Check a step only when the next is requested, so that is not timed."""
    source_file, backup_file, wiped = cluster.directory / "given", cluster.directory / "saved", cluster["n3"]

    def foodctl(*arguments: str | Path) -> None:
        argv = [sys.executable, "-m", "food.foodctl", "--endpoints", ",".join(cluster.endpoints), *arguments]
        subprocess.run(argv, cwd=ROOT, check=True, stdout=subprocess.DEVNULL, timeout=STEP_TIMEOUT_S)

    def catch_up() -> None:
        revision, deadline = report(cluster["n1"])["revision"], time.monotonic() + STEP_TIMEOUT_S
        wiped.start()
        while report(wiped).get("revision", 0) < revision:
            assert wiped.alive and time.monotonic() < deadline, f"n3 does not catch up: {wiped.exiting}"
            time.sleep(POLL_S)

    make_backup(source_file, keys, value_bytes)
    yield "restore", lambda: foodctl("restore", "--missing", source_file)
    with client(cluster) as reader:
        assert reader.count("bulk/") == keys
    yield "backup", lambda: foodctl("backup", backup_file)
    with open(backup_file, "rb") as file:
        assert check(file, "the backup").keys >= keys
    wiped.kill()
    shutil.rmtree(wiped.data_dir)
    wiped.data_dir.mkdir()
    yield "catch-up", catch_up


def measure(keys: int, options: argparse.Namespace) -> dict[str, float]:
    """Run all steps, print a line for each, and return their durations in seconds."""
    durations_s = {}
    with Cluster(3, PORT, log_level="error") as cluster:
        cluster.promote("n1", 60)
        eventually("the log version is raised", lambda: report(cluster["n1"]).get("revision"))
        writers = (
            Writers(cluster, options.clients, puts(1 << 40, WRITTEN_KEYS, 100), options.rate)
            if options.clients
            else None
        )
        try:
            for name, step in steps(cluster, keys, options.value_bytes):
                time.sleep(SETTLE_S)
                quiet = time.monotonic()
                time.sleep(options.quiet_s if writers else 0)
                began = time.monotonic()
                step()
                ended = time.monotonic()
                durations_s[name] = ended - began
                impact = describe_impact(writers, quiet, began, ended)
                print(f"{keys:>11,} keys  {name:<9}{durations_s[name]:7.2f} s{impact}", flush=True)
        finally:
            if writers:
                writers.stop()
        assert not (writers and writers.errors), writers.errors[:3]
        wait_for_same_state(cluster, within_s=STEP_TIMEOUT_S)
    return durations_s


def describe_impact(writers: Writers | None, quiet: float, began: float, ended: float) -> str:
    if writers is None:
        return ""
    before, during = writers.sorted_s(quiet, began), writers.sorted_s(began, ended)
    baseline_p99, p99 = percentile_ms(before, 0.99), percentile_ms(during, 0.99)
    rates = f"{len(before) / (began - quiet):,.0f} -> {len(during) / (ended - began):,.0f} writes/s"
    medians = f"p50 {percentile_ms(before, 0.5):.1f} -> {percentile_ms(during, 0.5):.1f} ms"
    worst = f"worst {during[-1] * 1000:.0f} ms"
    return f"   p99 {baseline_p99:.1f} -> {p99:.1f} ms (x {p99 / baseline_p99:.2f})   {medians}   {worst}   {rates}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", default="100000,1000000", help="store sizes, in keys (default: 100000,1000000)")
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--clients", type=int, default=32, help="each with one write in flight (default: 32)")
    parser.add_argument("--rate", type=float, default=0, help="total writes per second; 0: unlimited")
    parser.add_argument("--quiet-s", type=float, default=4.0, help="baseline seconds before each step (default: 4)")
    options = parser.parse_args()
    sizes = [*map(int, options.keys.split(","))]
    first, *others = [measure(keys, options) for keys in sizes]
    for keys, durations_s in zip(sizes[1:], others, strict=True):
        ratios = ", ".join(f"{name} x {durations_s[name] / first[name]:.1f}" for name in durations_s)
        print(f"{keys:,} keys compared with {sizes[0]:,}: {ratios}")


if __name__ == "__main__":
    main()
