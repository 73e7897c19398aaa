#!/usr/bin/env python3
"""Measures what a witness costs, with real daemons on loopback and no Pacemaker. Each part takes under 3 minutes.

tests/bench/witness.py write|failover|fleet [--round-trip-ms N] [--rounds N] [--clusters N]

write     the latency of one client's writes to a pair, in turns with and without a distant witness
failover  the time from the death of a node's daemon to the next acknowledged write, in the same turns
fleet     one witness with --clusters clusters, whose nodes call as often as the core does, and then all claim at once
"""

from __future__ import annotations

import argparse
import os
import resource
import select
import statistics
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:1] = [str(ROOT), str(ROOT / "tests")]

import zmq
from support.daemons import Cluster, client, report, serving, wait_for_failover_readiness
from support.throttled_link import ThrottledLink
from support.waiting import eventually
from support.witness import ADDRESS, WitnessHost, guardian_packet, now_ms

from food.client.client import Client
from food.core.two_nodes.witness import CALL_INTERVAL_MS
from food.shared.security.witness_file import WitnessFile
from food.shared.wire.witness import Record, WitnessCall, pack_record
from food.shared.witness_link import WitnessLink

PORT, WITNESS_PORT, PROXY_PORT = 19_481, 19_485, 19_486
LINK_BITS_PER_S = 10**9
TURN_S = 2 * CALL_INTERVAL_MS / 1000 + 0.1  # every turn includes two calls of each node
CHANGE_S = 1.5  # for the handshake, the first call and the new membership
FLEET_S = 30.0


@contextmanager
def pair_and_distant_witness(round_trip_ms: int) -> Iterator[tuple[Cluster, WitnessFile]]:
    routes = {(ADDRESS, PROXY_PORT): ((ADDRESS, WITNESS_PORT), True)}
    with (
        WitnessHost(WITNESS_PORT) as host,
        ThrottledLink(routes, LINK_BITS_PER_S, round_trip_ms / 2000),
        serving(2, PORT, log_level="error") as pair,
    ):
        yield pair, host.add("bench", port=PROXY_PORT)[0]


def configure(pair: Cluster, file: WitnessFile | None) -> None:
    for node in pair:
        node.witness = file and guardian_packet(file)
        node.send(witness=node.witness)


def wait_until_used(pair: Cluster, file: WitnessFile | None) -> None:
    wanted = file and file.id
    eventually("the witness", lambda: all(report(node, True).get("witness", "") == (wanted or "") for node in pair))
    wait_for_failover_readiness(pair)


def describe(samples_ms: list[float]) -> str:
    ordered = sorted(samples_ms)
    percentile = f", 99th percentile {ordered[len(ordered) * 99 // 100]:.3f}" if len(ordered) >= 100 else ""
    return f"median {statistics.median(ordered):.3f}{percentile}, maximum {ordered[-1]:.3f} ms (n = {len(ordered)})"


def time_writes(food: Client, seconds: float) -> Iterator[float]:
    until = time.monotonic() + seconds
    while (began := time.monotonic()) < until:
        food.put("key", bytes(100))
        yield 1000 * (time.monotonic() - began)


def measure_writes(options: argparse.Namespace) -> None:
    samples_ms: dict[str, list[float]] = {"without": [], "with": []}
    changing_ms: list[float] = []
    with pair_and_distant_witness(options.round_trip_ms) as (pair, file), client(pair) as food:
        for _ in range(options.rounds):
            for name, samples in samples_ms.items():
                configure(pair, wanted := file if name == "with" else None)
                changing_ms += time_writes(food, CHANGE_S)
                wait_until_used(pair, wanted)
                samples += time_writes(food, TURN_S)
    for name, samples in samples_ms.items():
        print(f"a write {name} a witness: {describe(samples)}")
    print(f"a write while the witness is added or removed: {describe(changing_ms)}")


def measure_failovers(options: argparse.Namespace) -> None:
    """Kill the primary's daemon, and promote the other at once.

    The primary has recorded its commit index since the backup's last read, so the claim takes two calls.
    """
    samples_ms: dict[str, list[float]] = {"without": [], "with": []}
    with pair_and_distant_witness(options.round_trip_ms) as (pair, file), client(pair) as food:
        victim, survivor = pair
        for _ in range(options.rounds):
            for name, samples in samples_ms.items():
                configure(pair, wanted := file if name == "with" else None)
                wait_until_used(pair, wanted)
                until = time.monotonic() + TURN_S / 2
                while time.monotonic() < until:
                    food.put("key", b"before")
                    time.sleep(0.01)
                began = time.monotonic()
                victim.kill()
                pair.promote(survivor.name)
                food.put("key", b"after")
                samples.append(1000 * (time.monotonic() - began))
                victim.start()
                victim, survivor = survivor, victim
    for name, samples in samples_ms.items():
        print(f"a failover {name} a witness: {describe(samples)}")
    print(f"added: at most {max(samples_ms['with']) - statistics.median(samples_ms['without']):.0f} ms")


class Node:
    """A simulated node's link, and what it last saw of its record."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], file: WitnessFile, is_primary: bool):
        self.file, self.is_primary = file, is_primary
        self.link = WitnessLink(context, file, [ADDRESS])
        self.calls = self.revision = 0
        self.started_s, self.record = 0.0, b""


class Fleet:
    """The nodes of many clusters. `errors` counts the calls that have failed, and `samples_ms` times the others."""

    def __init__(self, nodes: list[Node]):
        self.nodes, self.errors, self.samples_ms = nodes, Counter[str](), list[float]()
        self._by_descriptor, self._epoll = {node.link.fileno(): node for node in nodes}, select.epoll()
        for descriptor in self._by_descriptor:
            self._epoll.register(descriptor, select.EPOLLIN)

    def call(self, node: Node, record: Record | None) -> None:
        node.calls, node.started_s = node.calls + 1, time.monotonic()
        call = WitnessCall(node.calls, node.file.id, record and pack_record(record), node.revision)
        self._on_reply(node, node.link.start(call, now_ms()))

    def _on_reply(self, node: Node, reply) -> None:
        if reply and reply.error:
            self.errors[reply.error] += 1
        elif reply:
            node.revision, node.record = reply.revision, reply.record
            self.samples_ms.append(1000 * (time.monotonic() - node.started_s))

    def receive_until(self, until_s: float) -> None:
        while True:
            for descriptor, _ in self._epoll.poll(max(0, until_s - time.monotonic())):
                node = self._by_descriptor[descriptor]
                self._on_reply(node, node.link.receive(now_ms()))
            if time.monotonic() >= until_s:
                return

    def finish_calls(self) -> None:
        while waiting := [node for node in self.nodes if node.link.deadline_ms is not None]:
            self.receive_until(time.monotonic() + 0.01)
            for node in waiting:
                if now_ms() >= (node.link.deadline_ms or float("inf")):
                    self._on_reply(node, node.link.receive(now_ms()))

    def run(self, seconds: float) -> None:
        """Let each primary record a new commit index, and each backup read, once per CALL_INTERVAL_MS."""
        began, step_s = time.monotonic(), CALL_INTERVAL_MS / 1000 / len(self.nodes)
        for step in range(round(seconds / step_s)):
            self.receive_until(began + step * step_s)
            node = self.nodes[step % len(self.nodes)]
            self._on_reply(node, node.link.receive(now_ms()))  # a timeout
            self.call(node, Record(node.file.id, 1, node.calls) if node.is_primary and node.revision else None)
        self.finish_calls()

    def print_and_reset(self, what: str) -> int:
        failed = self.errors.total()
        print(f"{what}: {describe(self.samples_ms)}; {failed} calls failed {dict(self.errors) or ''}", flush=True)
        self.errors, self.samples_ms = Counter(), []
        return failed


def daemon_usage(host: WitnessHost) -> tuple[float, float]:
    """Return the processor seconds and the resident MiB of the witness's daemon."""
    (pid,) = Path(f"/proc/{host.process.pid}/task/{host.process.pid}/children").read_text().split()
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"), int(
        fields[21]
    ) * resource.getpagesize() / 2**20


def measure_fleet(options: argparse.Namespace) -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # a node takes five descriptors
    with WitnessHost(WITNESS_PORT) as host, zmq.Context() as context:
        context.set(zmq.MAX_SOCKETS, 12 * options.clusters + 100)
        began = time.monotonic()
        files = host.add(*(f"cluster{number}" for number in range(options.clusters)))
        print(f"added {len(files)} clusters in {time.monotonic() - began:.0f} s", flush=True)
        fleet = Fleet([Node(context, file, is_primary) for is_primary in (True, False) for file in files])
        try:
            exercise(host, fleet, files)
        finally:
            for node in fleet.nodes:
                node.link.close()


def exercise(host: WitnessHost, fleet: Fleet, files: list[WitnessFile]) -> None:
    fleet.run(2 * CALL_INTERVAL_MS / 1000)
    fleet.print_and_reset("connecting")
    before_s, _ = daemon_usage(host)
    fleet.run(FLEET_S)
    failed, (after_s, mib) = fleet.print_and_reset(f"{FLEET_S:g} s at the core's rate"), daemon_usage(host)
    print(f"the witness used {100 * (after_s - before_s) / FLEET_S:.0f} % of a core, and {mib:.0f} MiB")

    host.stop()
    host.start()
    fleet.run(3 * CALL_INTERVAL_MS / 1000)
    fleet.print_and_reset("after a restart of the witness")

    for node in fleet.nodes:
        fleet.call(node, None)
    fleet.finish_calls()
    fleet.print_and_reset("all nodes read at once")
    for node in fleet.nodes:
        fleet.call(node, Record(node.file.id, 1, node.calls, "primary" if node.is_primary else "backup"))
    fleet.finish_calls()
    failed += fleet.print_and_reset("both nodes of every cluster claim at once")
    records = host.records()
    for number, file in enumerate(files):
        record = records[f"cluster{number}"]
        assert record.cluster == file.id and record.claimant
        assert fleet.nodes[number].record == fleet.nodes[number + len(files)].record == pack_record(record)

    ids = [file.id for file in files]
    for number, (node, victim) in enumerate(zip(fleet.nodes, [*fleet.nodes[1:], fleet.nodes[0]], strict=True)):
        node.file.id, node.revision = ids[(number + 1) % len(ids)], victim.revision  # with its own keys
        fleet.call(node, Record("intruder") if node.is_primary else None)
        fleet.receive_until(0)
    fleet.finish_calls()
    assert not fleet.samples_ms and host.records() == records
    print(f"no cluster could read or change its neighbor's record: {dict(fleet.errors)}")
    assert not failed


def main() -> None:
    parts = {"write": measure_writes, "failover": measure_failovers, "fleet": measure_fleet}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--round-trip-ms", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--clusters", type=int, default=1_000)
    options = parser.parse_args()
    parts[options.part](options)


if __name__ == "__main__":
    main()
