#!/usr/bin/env python3
"""Measures the CPU cost of a write in the daemons' code, without sockets: tests/bench/turn_cost.py [KEYS [PROFILE]]

Three replicas in this process hand each other encoded frames and save to real stores, with 1, 64 and 500 writes per
loop iteration. Prints the median CPU time per write in microseconds, for the primary and for one backup. PROFILE is a
file for cProfile's output.
"""

from __future__ import annotations

import cProfile
import gc
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT)]

from food.core import iteration as driver
from food.core.environment import Environment
from food.core.raft.messages import Message
from food.core.raft.ready import Save
from food.core.raft.replica_state import ReplicaState
from food.core.replica import Replica
from food.core.state.callers import NODE, ROOT, Caller
from food.core.state.commands import LOG_VERSION
from food.core.state.machine import Result
from food.daemon.__main__ import GC_THRESHOLD
from food.daemon.net.wire import decode, encode
from food.daemon.storage.store import Store
from food.daemon.ticks import TICK_MS
from food.shared.wire.codec import pack, unpack

ITERATIONS = {1: 4_000, 64: 200, 500: 40}  # iterations per round, by writes per iteration
ROUNDS = 5
FILL = 5_000  # writes per iteration while the keys are created
NODES = ("n1", "n2", "n3")


class Node:
    """A replica with its store, and lists in place of sockets."""

    def __init__(self, directory: Path, name: str):
        directory.mkdir()
        self.store = Store(directory, name)
        environment = Environment(NODES, 10_000, log_version=LOG_VERSION)
        self.replica = Replica(ReplicaState(self.store.recovered, name, environment), 0)
        self.published: list[bytes] = []
        self.sent: list[tuple[str, bytes]] = []
        self.reply_count = 0
        self.session = 0
        self.spent_s = 0.0
        self.next_ms = 0
        self.caller = ROOT

    def iterate(self, frames: list[bytes], requests: list[bytes], now_ms: int) -> None:
        began = time.process_time()
        for frame in frames:
            envelope = decode(frame)
            self.replica.step(envelope.sender, envelope.message, now_ms)
        for request in requests:
            number, _, command = unpack(request, 1 << 21)
            self.replica.propose(number, command, self.caller)
        if now_ms >= self.next_ms:
            self.next_ms = now_ms + TICK_MS
            self.replica.tick(now_ms)
        driver.finish_iteration(self.replica, self, now_ms)
        self.store.checkpoint_if_due()
        self.spent_s += time.process_time() - began

    def _frame(self, message: Message) -> bytes:
        members = self.replica.local.log.members
        return encode(members.cluster if members else "", self.replica.local.member, message)

    def publish(self, message: Message) -> None:
        self.published.append(self._frame(message))

    def save(self, save: Save) -> None:
        self.store.save(save)

    def send(self, node: str, message: Message) -> None:
        self.sent.append((node, self._frame(message)))

    def reply(self, request: object, result: Result) -> None:
        assert result.status == 0, result
        pack([request, *result])
        self.session = result.value
        self.reply_count += 1

    def log_line(self, severity: str, text: str) -> None:
        """Ignore the line."""


class Trio:
    def __init__(self, directory: Path):
        self.now_ms = 0
        self.nodes = {name: Node(directory / name, name) for name in NODES}
        self.primary = self.nodes["n1"]
        for _ in range(100):
            self.deliver()
        leadership = self.primary.replica.leadership
        leadership.promote(self.now_ms, self.now_ms + 10_000)
        while self.primary.replica.local.state.log_version < LOG_VERSION:
            self.deliver()

    def turn_users_on(self) -> None:
        """Enable authentication, and send later writes as a user whose role has ten key ranges."""
        changes = [["add_user", [name, b""]] for name in ("root", "app")] + [["add_role", ["app"]]]
        changes += [["grant", ["app", b"%d" % digit, b"%d:" % digit, 2]] for digit in range(10)]
        changes += [["grant_role", [name, name]] for name in ("root", "app")] + [["enable", []]]
        self.deliver([pack([0, "w", pack([0, 0, 0, "auth", *change])]) for change in changes])
        self.primary.caller = Caller.of(NODE, "app")

    def deliver(self, requests: list[bytes] | None = None) -> None:
        """Run loop iterations on all nodes until every request has its reply."""
        wanted = self.primary.reply_count + len(requests or ())
        self.now_ms += 1
        while True:
            inboxes: dict[str, list[bytes]] = {name: [] for name in NODES}
            for name, node in self.nodes.items():
                for other in NODES:
                    if other != name:
                        inboxes[other] += node.published
                for other, frame in node.sent:
                    inboxes[other].append(frame)
                node.published, node.sent = [], []
            for name, node in self.nodes.items():
                own_requests = requests or [] if node is self.primary else []
                if inboxes[name] or own_requests or requests is None:
                    node.iterate(inboxes[name], own_requests, self.now_ms)
            requests = requests and []
            if self.primary.reply_count >= wanted:
                return

    def write(self, iterations: int, writes: int, keys: int, first: int = 0) -> None:
        """Run `iterations` batches of `writes` puts. Each has a new number; consecutive ones go to distant keys."""
        for batch in range(iterations):
            numbers = range(first + batch * writes, first + (batch + 1) * writes)
            bodies = [pack([0, 0, 0, "put", b"%08d" % (number * 7919 % keys), bytes(100)]) for number in numbers]
            self.deliver([pack([number, "w", body]) for number, body in zip(numbers, bodies, strict=True)])


def measure(trio: Trio, keys: int) -> dict[int, tuple[float, float]]:
    found: dict[int, tuple[float, float]] = {}
    for writes, iterations in ITERATIONS.items():
        costs: list[tuple[float, float]] = []
        for number in range(ROUNDS):
            for node in trio.nodes.values():
                node.spent_s = 0.0
            trio.write(iterations, writes, keys, number * iterations * writes)
            each = 1e6 / iterations / writes
            backups = trio.nodes["n2"].spent_s + trio.nodes["n3"].spent_s
            costs.append((trio.primary.spent_s * each, backups * each / 2))
        found[writes] = (statistics.median(c[0] for c in costs), statistics.median(c[1] for c in costs))
    return found


def main() -> None:
    keys = int(sys.argv[1]) if len(sys.argv) > 1 else 1_000
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLD)
    with tempfile.TemporaryDirectory(prefix="food-") as name:
        trio = Trio(Path(name))
        trio.write(-(-keys // FILL), FILL, keys)
        profile: Any = cProfile.Profile() if len(sys.argv) > 2 else None
        if profile:
            profile.enable()
        found = measure(trio, keys)
        if profile:
            profile.disable()
            profile.dump_stats(sys.argv[2])
        for writes, (primary, backup) in found.items():
            print(
                f"{keys} keys, {writes} writes per iteration: primary {primary:.1f} us per write, backup {backup:.1f}"
            )


if __name__ == "__main__":
    main()
