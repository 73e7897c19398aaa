#!/usr/bin/env python3
"""Measures what the scrubber costs. Uses two real daemons on loopback; each part takes about three minutes.

tests/bench/scrubbing.py rates [--before COMMIT]   request rates and the 99th percentile, here and in an older commit
tests/bench/scrubbing.py share [--keys N]          its share of a core and its longest step, also during repairs

`rates` runs both versions in alternating order, and suspends the one that is not being measured.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]

from bench.scale import StallTracker, Writers, fill_disks, log, puts
from bench.systems import GENERATOR
from support import older_versions
from support.agent_node import launcher
from support.daemons import Cluster, report, wait_for_same_state
from support.waiting import eventually

LOADS = [(kind, clients) for kind in ("writes", "reads") for clients in (1, 64)]
PATIENCE_S = 120
# Runs in the daemon. It times the scrubber's steps, and acts as if it had found damage when it is asked to.
PROBE = """
import json, os, time
from pathlib import Path
from food.daemon.scrub.scrubber import Scrubber
step, totals, written_s = Scrubber.step, {"cpu_s": 0.0, "longest_ms": 0.0}, 0.0
def timed_step(self, *arguments, **options):
    global written_s
    started_s, cpu_s = time.monotonic(), time.thread_time()
    step(self, *arguments, **options)
    totals["cpu_s"] += time.thread_time() - cpu_s
    totals["longest_ms"] = max(totals["longest_ms"], 1000 * (time.monotonic() - started_s))
    if started_s - written_s > 0.2:
        written_s, directory = started_s, self._store.path.parent
        (directory / "probe.new").write_text(json.dumps(totals))
        os.rename(directory / "probe.new", directory / "probe")
        for name, damage in ("disk", self._on_disk_damage), ("memory", lambda text: self._memory.report(cause=text)):
            if (directory / name).exists():
                (directory / name).unlink()
                damage("the benchmark says so")
Scrubber.step = timed_step
"""


def signal_all(cluster, number):
    for node in cluster:
        node.kill(number)


def run_load(cluster, kind, clients, seconds):
    signal_all(cluster, signal.SIGCONT)
    options = ["--clients", str(clients), "--seconds", str(seconds), *["--reads"] * (kind == "reads")]
    argv = [sys.executable, GENERATOR, "plaintext", cluster["n1"].endpoint, *options]
    (result,) = json.loads(subprocess.run(argv, capture_output=True, check=True, cwd=ROOT).stdout)
    signal_all(cluster, signal.SIGSTOP)
    assert not result["errors"], result
    return result


def rates(options):
    results = defaultdict(list)
    with contextlib.ExitStack() as stack:
        tree = older_versions.source_tree(options.before, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        clusters = {
            name: Cluster(2, port, log_level="warning", plaintext=True)
            for name, port in (("before", 19_970), ("here", 19_980))
        }
        for node in clusters["before"]:
            older_versions.install(node, tree)
        for cluster in clusters.values():
            stack.enter_context(cluster).promote("n1")
            wait_for_same_state(cluster)
            run_load(cluster, "writes", 64, 3 * options.seconds)  # fills the log and the history
        for number in range(options.rounds):
            for load in LOADS:
                for name in sorted(clusters, reverse=bool(number % 2)):
                    results[load, name].append(run_load(clusters[name], *load, options.seconds))
        signal_all(clusters["here"], signal.SIGCONT)
        own = report(clusters["here"]["n1"], is_local=True)
    for load in LOADS:
        for field in ("per_second", "p99_ms"):
            before, here = ([result[field] for result in results[load, name]] for name in ("before", "here"))
            changes = [100 * (new / old - 1) for old, new in zip(before, here, strict=True)]
            error = statistics.stdev(changes) / len(changes) ** 0.5
            print(
                f"{load[0]:<6} {load[1]:>2} clients {field:<10} before {statistics.median(before):>9,.2f}"
                f"  here {statistics.median(here):>9,.2f}  median change {statistics.median(changes):+5.1f} %"
                f"  standard error {error:.1f} %"
            )
    print(f"findings: {own['self']['damage_findings']}; last complete check: {own['self']['scrubbed_s_ago']} s ago")


def probed(node):
    """Return the scrubber's processor time in the daemon and in its own process, and its longest step in the loop."""
    totals, pid = json.loads((node.data_dir / "probe").read_text()), node.process.pid
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    outside_s = sum(int(Path(f"/proc/{child}/schedstat").read_text().split()[0]) for child in children) / 1e9
    return totals["cpu_s"], outside_s, totals["longest_ms"]


def share(options):
    with Cluster(2, program=["-c", launcher("food.daemon", {}, PROBE)], log_level="warning") as cluster:
        n1 = cluster["n1"]
        cluster.promote("n1")
        wait_for_same_state(cluster)
        signal_all(cluster, signal.SIGKILL)
        fill_disks(cluster, options.keys, options.value_bytes, [*cluster.nodes])
        for node in cluster:
            node.start()
        cluster.promote("n1", PATIENCE_S)
        stalls = StallTracker(n1)
        writers = Writers(cluster, 4, puts(10**9, options.keys, options.value_bytes), rate=200)
        time.sleep(15)  # until the first passes have begun
        stalls.reset()
        before, began_s = probed(n1), time.monotonic()
        time.sleep(options.share_seconds)
        after, elapsed_s = probed(n1), time.monotonic() - began_s
        inside, outside = (100 * (new - old) / elapsed_s for old, new in zip(before[:2], after[:2], strict=True))
        log(f"share of a core: {inside + outside:.2f} % ({inside:.2f} % in the loop, {outside:.2f} % outside)")
        log(f"longest step {after[2]:.1f} ms; longest time between heartbeats {stalls.longest_ms:.0f} ms of 1,500")
        assert report(n1, is_local=True)["self"]["damage_findings"] == 0

        database, began_s = n1.data_dir / "food.db", time.monotonic()
        inode = database.stat().st_ino
        (n1.data_dir / "disk").touch()
        eventually("the repair", lambda: database.exists() and database.stat().st_ino != inode, PATIENCE_S)
        log(f"repair of the disk: {time.monotonic() - began_s:.1f} s")
        time.sleep(1)
        log(f"longest step {probed(n1)[2]:.1f} ms; longest time between heartbeats {stalls.longest_ms:.0f} ms")
        writers.stop()
        assert not writers.errors, writers.errors[:3]

        began_s = time.monotonic()
        (n1.data_dir / "memory").touch()
        eventually("the restart", lambda: not n1.alive, PATIENCE_S)
        log(f"check of the disk before a restart: {time.monotonic() - began_s:.1f} s; {n1.exiting}")
        log(f"longest time between heartbeats {stalls.longest_ms:.0f} ms")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=("rates", "share"))
    parser.add_argument("--before", default=older_versions.PREVIOUS, help="the commit to compare with")
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--seconds", type=float, default=1.5, help="of each load in each round")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--share-seconds", type=float, default=90)
    options = parser.parse_args()
    (rates if options.part == "rates" else share)(options)


if __name__ == "__main__":
    main()
