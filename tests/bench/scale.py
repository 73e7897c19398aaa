#!/usr/bin/env python3
"""Measures start time and memory use of large stores, for guides/configure.md. Uses real daemons on loopback.

tests/bench/scale.py [start|memory …] [--keys N] [--value-bytes N] [--clients N]

start     kill and start a daemon that holds --keys keys of --value-bytes: how long until it responds
memory    write --keys keys through the primary: resident memory of each daemon

Every stage bounds its time by --patience-s. "stall" is the longest time that a daemon had no heartbeat; its
watchdog waits 1,500 ms.
"""

from __future__ import annotations

import argparse
import math
import sys
import threading
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]

from support.daemons import Cluster, Node
from support.large_store import fill_store
from support.waiting import eventually

from food.client.client import Client
from food.client.retry import Outcome, Request
from food.client.target import resolve_target
from food.foodctl.client_pool import ClientPool, PooledClient

WRITE_TIMEOUT_S = 30.0
PROGRESS_INTERVAL_S = 5.0


class StallTracker:
    """Tracks the longest stall of a daemon: the time between two heartbeats of its loop."""

    def __init__(self, node: Node):
        self.longest_ms = 0.0
        self._last: float | None = None
        node.on_packet = self._on_packet

    def _on_packet(self, packet: dict[str, Any]) -> None:
        if "beat" in packet:
            now = time.monotonic()
            if self._last is not None:
                self.longest_ms = max(self.longest_ms, (now - self._last) * 1000)
            self._last = now

    def reset(self) -> None:
        self.longest_ms, self._last = 0.0, None


class Writers:
    """Clients in a thread, with one write in flight each. `rate` limits their total writes per second, if set."""

    def __init__(self, cluster: Cluster, clients: int, requests: Iterator[Request], rate: float = 0):
        self._pool = ClientPool(resolve_target(cluster.endpoints), clients)
        self._requests = requests
        self._pause_s = clients / rate if rate else 0.0
        self._due: list[tuple[float, PooledClient]] = []
        self._stopping = False
        self._in_flight = 0
        self.at, self.latencies_s = array("d"), array("d")
        self.errors: list[str] = []
        self._clients = [self._pool.add(self._done) for _ in range(clients)]
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        now = time.monotonic()
        for number, client in enumerate(self._clients):
            self._due.append((now + self._pause_s * number / len(self._clients), client))
        while self._in_flight or (self._due and not self._stopping):
            now = time.monotonic()
            while self._due and self._due[0][0] <= now and not self._stopping:
                self._submit(self._due.pop(0)[1], now)
            self._pool.run_once(0.001 if self._pause_s else 0.1)
        self._pool.close()

    def _submit(self, client: PooledClient, now: float) -> None:
        request = None if self._stopping else next(self._requests, None)
        if request:
            self._in_flight += 1
            client.submit(request, now, WRITE_TIMEOUT_S)

    def _done(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        self._in_flight -= 1
        if outcome.error:
            self.errors.append(str(outcome.error))
        self.at.append(now)
        self.latencies_s.append(now - client.requester.started)
        if self._pause_s:
            self._due.append((max(now, client.requester.started + self._pause_s), client))
            self._due.sort(key=lambda item: item[0])
        else:
            self._submit(client, now)

    def stop(self) -> None:
        """Stop issuing writes, and wait for those in flight."""
        self._stopping = True
        self.join()

    def join(self, on_progress: Callable[[int], None] = lambda done: None) -> None:
        while self._thread.is_alive():
            self._thread.join(PROGRESS_INTERVAL_S)
            on_progress(len(self.at))

    def sorted_s(self, begin: float, end: float) -> list[float]:
        """Return the sorted latencies of the writes that finished between `begin` and `end`."""
        return sorted(t for at, t in zip(self.at, self.latencies_s, strict=False) if begin <= at < end)


def percentile_ms(latencies_s: Sequence[float], part: float) -> float:
    return latencies_s[math.ceil(len(latencies_s) * part) - 1] * 1000


def puts(count: int, keys: int, value_bytes: int, first: int = 0) -> Iterator[Request]:
    """Yield `count` put requests with distinct values, cycling through `keys` keys."""
    for number in range(first, first + count):
        yield Request("w", "put", (key_of(number % keys), value_of(number, value_bytes)))


def key_of(number: int) -> bytes:
    return b"scale/%012d" % number


def value_of(number: int, length: int) -> bytes:
    return (b"%016d" % number * (length // 16 + 1))[:length]


def rss_mib(node: Node) -> int:
    assert node.process
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return next(int(line.split()[1]) for line in status.splitlines() if line.startswith("VmRSS")) // 1024


def memory(cluster: Cluster) -> str:
    return "   ".join(f"{node.name} {rss_mib(node):,} MiB" for node in cluster if node.alive)


def node_status(node: Node) -> dict[str, Any]:
    with Client([node.endpoint]) as client:
        return client.status().answers.get(node.endpoint) or {}


def log(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')}  {text}", flush=True)


def fill_disks(cluster: Cluster, keys: int, value_bytes: int, nodes: Sequence[str]) -> None:
    """Fill the stopped nodes' stores with many keys."""
    began = time.monotonic()
    for name in nodes:
        pairs = ((key_of(number), value_of(number, value_bytes)) for number in range(keys))
        fill_store(cluster[name].data_dir, name, pairs)
    log(f"{keys:,} keys of {value_bytes:,} bytes on {len(nodes)} disks in {time.monotonic() - began:.0f} s")


class Scale:
    def __init__(self, options: argparse.Namespace, cluster: Cluster):
        self.options, self.cluster = options, cluster
        self.stalls = {node.name: StallTracker(node) for node in cluster}
        cluster.promote("n1")
        eventually("the backup nodes replicate", lambda: all(node_status(node).get("commit") for node in cluster))

    def _describe_stalls(self) -> str:
        return "stall: " + ", ".join(f"{name} {stall.longest_ms:.0f} ms" for name, stall in self.stalls.items())

    def _stop(self, *names: str) -> None:
        for name in names:
            self.cluster[name].kill()

    def _start(self, *names: str) -> None:
        for name in names:
            self.stalls[name].reset()
            self.cluster[name].start()
        for name in names:
            eventually(f"{name} is up", lambda name=name: self._is_up(self.cluster[name]), self.options.patience_s)

    def _is_up(self, node: Node) -> bool:
        assert node.alive, f"{node.name} exited: {node.exiting}"
        try:
            return bool(node.request("monitor", timeout_ms=500))
        except TimeoutError:
            return False

    def restart_with_data(self, *names: str) -> None:
        self._stop("n1", "n2", "n3")
        fill_disks(self.cluster, self.options.keys, self.options.value_bytes, names)
        self._start(*names)
        self.cluster.promote("n1", self.options.patience_s)

    # --- Stages ---

    def start(self) -> None:
        self.restart_with_data("n1", "n2", "n3")
        for _ in range(3):
            self._stop("n3")
            began = time.monotonic()
            self._start("n3")
            log(f"start: {time.monotonic() - began:.1f} s until it responds")
        log(f"memory after a start: {memory(self.cluster)}")
        log(self._describe_stalls())

    def memory(self) -> None:
        options = self.options
        log(f"memory at first: {memory(self.cluster)}")
        self._write(options.keys, options.keys, options.value_bytes)
        log(f"memory with {options.keys:,} keys of {options.value_bytes} bytes: {memory(self.cluster)}")
        self._write(options.keys, options.keys, options.value_bytes)
        log(f"memory when each was written again: {memory(self.cluster)}")

    def _write(self, count: int, keys: int, value_bytes: int) -> None:
        began, reported = time.monotonic(), 0
        writers = Writers(self.cluster, self.options.clients, puts(count, keys, value_bytes))

        def on_progress(done: int) -> None:
            nonlocal reported
            if done - reported >= count / 20 or done == count:
                reported = done
                log(f"{done:,} writes, {done / (time.monotonic() - began):.0f}/s: {memory(self.cluster)}")

        writers.join(on_progress)
        assert not writers.errors, writers.errors[:3]


STAGES = ("start", "memory")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stages", nargs="*", choices=[*STAGES, []], default=[])
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=1024, help="of --keys; 100 for `memory` (default 1024)")
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--patience-s", type=float, default=600)
    options = parser.parse_args()
    for stage in options.stages or STAGES:
        log(f"{stage}:")
        with Cluster(3, log_level="warning") as cluster:
            getattr(Scale(options, cluster), stage)()


if __name__ == "__main__":
    main()
