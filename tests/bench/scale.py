#!/usr/bin/env python3
"""Measures start time and memory use of large stores, for deploy/handbook/size.md. Uses real daemons on loopback.

tests/bench/scale.py [start|memory …] [--keys N] [--value-bytes N] [--clients N]

start     kill and start a daemon that holds --keys keys of --value-bytes: how long until it answers
memory    write --keys keys through the primary: resident memory of each daemon

Every stage bounds its time by --patience-s. "still" is the longest time that a daemon had no heartbeat; its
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
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]

from support.daemons import Cluster, Node
from support.waiting import eventually

from food.client.client import Client
from food.client.retry import Outcome, Request
from food.core.messages import Position
from food.core.ready import Save
from food.core.snapshot import SnapshotHeader, StagedChunk
from food.core.state.rows import StateBuilder, StateMetadata
from food.daemon.storage.store import Store
from food.foodctl.client_pool import ClientPool, PooledClient

WRITE_PATIENCE_S = 30.0
PIECE_ROWS = 2_000
SHOWN_EVERY_S = 5.0


class Stillness:
    """Tracks the longest stall of a daemon: the time between two heartbeats of its loop."""

    def __init__(self, node: Node):
        self.longest_ms = 0.0
        self._last: float | None = None
        node.on_packet = self._packet

    def _packet(self, packet: dict[str, Any]) -> None:
        if "beat" in packet:
            now = time.monotonic()
            if self._last is not None:
                self.longest_ms = max(self.longest_ms, (now - self._last) * 1000)
            self._last = now

    def again(self) -> None:
        self.longest_ms, self._last = 0.0, None


class Writers:
    """Clients in a thread, with one write in flight each. `rate` limits their total writes per second, if set."""

    def __init__(self, cluster: Cluster, clients: int, requests: Iterator[Request], rate: float = 0):
        self._pool = ClientPool(cluster.endpoints, clients)
        self._requests = requests
        self._pause_s = clients / rate if rate else 0.0
        self._due: list[tuple[float, PooledClient]] = []
        self._ended = False
        self._working = 0
        self.at, self.took = array("d"), array("d")
        self.errors: list[str] = []
        self._clients = [self._pool.add(self._done) for _ in range(clients)]
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        now = time.monotonic()
        for number, client in enumerate(self._clients):
            self._due.append((now + self._pause_s * number / len(self._clients), client))
        while self._working or (self._due and not self._ended):
            now = time.monotonic()
            while self._due and self._due[0][0] <= now and not self._ended:
                self._submit(self._due.pop(0)[1], now)
            self._pool.run_once(0.001 if self._pause_s else 0.1)
        self._pool.close()

    def _submit(self, client: PooledClient, now: float) -> None:
        request = None if self._ended else next(self._requests, None)
        if request:
            self._working += 1
            client.submit(request, now, WRITE_PATIENCE_S)

    def _done(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        self._working -= 1
        if outcome.error:
            self.errors.append(str(outcome.error))
        self.at.append(now)
        self.took.append(now - client.requester.started)
        if self._pause_s:
            self._due.append((max(now, client.requester.started + self._pause_s), client))
            self._due.sort(key=lambda item: item[0])
        else:
            self._submit(client, now)

    def end(self) -> None:
        """Stop issuing writes, and wait for those in flight."""
        self._ended = True
        self.join()

    def join(self, tell: Callable[[int], None] = lambda done: None) -> None:
        while self._thread.is_alive():
            self._thread.join(SHOWN_EVERY_S)
            tell(len(self.at))

    def sorted_s(self, begin: float, end: float) -> list[float]:
        """Return the sorted latencies of the writes that finished between `begin` and `end`."""
        return sorted(t for at, t in zip(self.at, self.took, strict=False) if begin <= at < end)


def percentile_ms(took: Sequence[float], part: float) -> float:
    return took[math.ceil(len(took) * part) - 1] * 1000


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


def answer(node: Node) -> dict[str, Any]:
    with Client([node.endpoint]) as client:
        return client.status().answers.get(node.endpoint) or {}


def say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')}  {text}", flush=True)


def fill_disks(cluster: Cluster, keys: int, value_bytes: int, nodes: Sequence[str]) -> None:
    """Fill the stopped nodes' stores with many keys, by installing a snapshot beyond the end of their logs."""
    began = time.monotonic()
    for name in nodes:
        node = cluster[name]
        with closing(Store(node.data_dir, name)) as store:
            found = store.recovered
            members = found.log.members
            assert members
            at = Position(found.log.last.epoch, found.log.last.index + keys)
            commit = found.commit
            store.save(Save(staged=[StagedChunk(at, 0, [], [])], commit=commit))
            draft, numbers, piece = StateBuilder(), iter(range(keys)), 0
            while stride := list(islice(numbers, PIECE_ROWS)):
                piece += 1
                rows = [(key_of(number), value_of(number, value_bytes), number + 1) for number in stride]
                for row in rows:
                    draft.add(*row)
                store.save(Save(staged=[StagedChunk(at, piece, [], rows)], commit=commit))
                store.checkpoint_if_due()
            store.save(
                Save(snapshot=SnapshotHeader(at, members, StateMetadata(keys, draft.hash), 0, keys), commit=at.index)
            )
    say(f"{keys:,} keys of {value_bytes:,} bytes on {len(nodes)} disks in {time.monotonic() - began:.0f} s")


class Scale:
    def __init__(self, options: argparse.Namespace, cluster: Cluster):
        self.options, self.cluster = options, cluster
        self.still = {node.name: Stillness(node) for node in cluster}
        cluster.promote("n1")
        eventually("the backups do not follow", lambda: all(answer(node).get("commit") for node in cluster))

    def _stills(self) -> str:
        return "still: " + ", ".join(f"{name} {still.longest_ms:.0f} ms" for name, still in self.still.items())

    def _stop(self, *names: str) -> None:
        for name in names:
            self.cluster[name].kill()

    def _start(self, *names: str) -> None:
        for name in names:
            self.still[name].again()
            self.cluster[name].start()
        for name in names:
            eventually(
                f"{name} does not come up", lambda name=name: self._up(self.cluster[name]), self.options.patience_s
            )

    def _up(self, node: Node) -> bool:
        assert node.alive, f"{node.name} ended: {node.exiting}"
        try:
            return bool(node.request("monitor", timeout_ms=500))
        except TimeoutError:
            return False

    def filled(self, *names: str) -> None:
        self._stop("n1", "n2", "n3")
        fill_disks(self.cluster, self.options.keys, self.options.value_bytes, names)
        self._start(*names)
        self.cluster.promote("n1", self.options.patience_s)

    # --- Stages ---

    def start(self) -> None:
        self.filled("n1", "n2", "n3")
        for _ in range(3):
            self._stop("n3")
            began = time.monotonic()
            self._start("n3")
            say(f"start: {time.monotonic() - began:.1f} s until it answers")
        say(f"memory after a start: {memory(self.cluster)}")
        say(self._stills())

    def memory(self) -> None:
        options = self.options
        say(f"memory at first: {memory(self.cluster)}")
        self._write(options.keys, options.keys, options.value_bytes)
        say(f"memory with {options.keys:,} keys of {options.value_bytes} bytes: {memory(self.cluster)}")
        self._write(options.keys, options.keys, options.value_bytes)
        say(f"memory when each was written again: {memory(self.cluster)}")

    def _write(self, count: int, keys: int, value_bytes: int) -> None:
        began, shown = time.monotonic(), 0
        writers = Writers(self.cluster, self.options.clients, puts(count, keys, value_bytes))

        def tell(done: int) -> None:
            nonlocal shown
            if done - shown >= count / 20 or done == count:
                shown = done
                say(f"{done:,} writes, {done / (time.monotonic() - began):.0f}/s: {memory(self.cluster)}")

        writers.join(tell)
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
        say(f"{stage}:")
        with Cluster(3, log_level="warning") as cluster:
            getattr(Scale(options, cluster), stage)()


if __name__ == "__main__":
    main()
