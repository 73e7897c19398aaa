"""Runs in which two snapshots are imported and aborted, while nodes fail and other clients keep working.

The simulator's invariants compare each node's state with the model after every entry. In addition, readers and a
watcher at any node must never see a partial import.
"""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import msgpack

from simulator.invariants import must
from simulator.limits import SMALL, bounded
from simulator.model import Model
from simulator.node import Frame
from simulator.rules import Rule
from simulator.scripted import ScriptedSimulation, bootstrapped

NO_PARTIAL_IMPORT = Rule("no client sees a partial import", "food/core/state/imports.py")
WATCHER_NOTIFIED = Rule("a watcher learns that an import has changed its keys", "food/core/state/imports.py")
RETRY_COMPLETES = Rule("a retried import completes with all its rows", "food/core/state/imports.py")

STEPS, TTL_MS = 250, 10**9
ALL = [b"", None]


class Importer:
    """A client that imports like foodctl: it sends the steps in order, and starts over after a failure."""

    def __init__(self, name: str, rng: Random) -> None:
        self.name, self.rng = name, rng
        self.leases = [[number, TTL_MS] for number in rng.sample([-3, 5, 9], rng.randrange(3))]
        self.rows = [
            [b"k%d" % key, name.encode() * rng.randrange(30), 9 + key, 5, 3, rng.choice([[0], *self.leases])[0]]
            for key in sorted(rng.sample(range(30), rng.randrange(1, 14)))
        ]
        self.remaining_steps: list[list[Any]] = []
        self.pending = ""

    def steps(self) -> list[list[Any]]:
        size, none = sum(len(row[0]) + len(row[1]) for row in self.rows), msgpack.packb([])
        chunks = [self.rows[at : at + 2] for at in range(0, len(self.rows), 2)]
        return [
            ["import_begin", self.name, len(self.rows), len(self.leases), size, self.rng.randrange(40, 400), b""],
            ["import_rows", self.name, msgpack.packb(self.leases), none],
            *(["import_rows", self.name, none, msgpack.packb(chunk)] for chunk in chunks),
            ["import_end", self.name],
        ]

    def send_next(self, sim: ScriptedSimulation, node: str) -> None:
        result = sim.result(self.pending)
        if self.remaining_steps and result is None and self.rng.random() < 0.8:
            return
        if not (self.remaining_steps and result and result.status == 0):
            self.remaining_steps = self.steps()
        self.pending = sim.send(node, *self.remaining_steps.pop(0))


class ImportSimulation:
    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        self.sim = bootstrapped(rng.choice([1, 3, 3, 5]))
        self.model: Model = self.sim.invariants.model
        self.model.keeps_served = True
        self.sim.send("n1", "open")
        self.sim.run(100)
        [self.session] = self.model.sessions
        self.importers = [Importer(name, rng) for name in "ab"]
        self.importer = self.importers[0]
        self.isolated: list[str] = []
        self.view: tuple[int, dict[bytes, list[Any]]] | None = None  # the watcher's revision, and its rows
        self.watching: object = None  # its request
        self.seen: Counter[str] = Counter()

    def run(self) -> Counter[str]:
        actions = {
            self.continue_import: 30,
            self.advance_time: 12,
            self.read: 10,
            self.start_watch: 6,
            self.write: 2,
            self.empty_store: 2,
        }
        actions |= {
            self.abort_import: 0.5,
            self.switch_importer: 0.5,
            self.restart: 1.5,
            self.partition: 1.5,
            self.fail_over: 1.5,
        }
        for action in self.rng.choices([*actions], [*actions.values()], k=STEPS):
            action()
            self.deliver_some()
            self.check_replies()
        self.finish()
        self.seen["snapshots"] = self.sim.invariants.snapshots
        return self.seen

    def primary(self) -> str:
        names = [name for name in self.sim.names if self.sim.role(name) == "primary"]
        return self.rng.choice(names or self.sim.names)

    def reachable(self) -> list[str]:
        return [name for name in self.sim.names if name not in self.isolated]

    def deliver_some(self) -> None:
        """Deliver some messages out of order, drop a few, and leave the rest in flight."""
        sim = self.sim
        for _ in range(self.rng.choice([0, 3, 40, 40])):
            if sim.wire:
                in_flight = self.rng.choice(sim.wire[:3])
                if self.rng.random() < 0.02 or {in_flight.source, in_flight.target} & {*self.isolated}:
                    sim.wire.remove(in_flight)
                else:
                    sim.deliver(in_flight)

    # --- Clients ---

    def continue_import(self) -> None:
        self.importer.send_next(self.sim, self.primary())

    def switch_importer(self) -> None:
        self.importer = self.rng.choice(self.importers)

    def abort_import(self) -> None:
        self.sim.send(self.primary(), "import_give_up")

    def write(self) -> None:
        self.sim.send(self.primary(), "put", b"k%d" % self.rng.randrange(30), b"own")

    def empty_store(self) -> None:
        node, seq = self.sim.node(self.primary()), self.model.sessions[self.session].seq
        self.sim.send(node.name, "txn", [], [["del", *ALL]], [])
        for at, number in enumerate([*self.model.leases], seq + 1):  # without a session, only a primary revokes leases
            node.take(Frame("revoke", msgpack.packb([self.session, at, at - 1, "revoke", number]), None))
            node.run_iteration()

    def read(self) -> None:
        node, query = self.sim.node(self.rng.choice(self.sim.names)), [["rows", *ALL, 99, False, 0], ["leases"]]
        node.running.read_stale("read", "together", query)
        node.run_iteration()

    def start_watch(self) -> None:
        node = self.sim.node(self.rng.choice(self.sim.names))
        if self.view and not self.watching:
            self.watching = object()
            node.running.watch(self.watching, [self.model.cluster, *ALL, self.view[0]], node.now)
            node.run_iteration()

    def check_replies(self) -> None:
        replies = self.sim.replies
        self.sim.replies = [one for one in replies if one[0] == self.importer.pending]
        for request, (status, value) in replies:
            kind = "read" if request == "read" else "watch" if request and request is self.watching else "other"
            self.seen[f"{kind} {status}"] += 1
            if kind == "read" and status == 0:
                (rows, _, revision), leases = value
                shown = {row[0]: [*row] for row in rows}
                must(
                    self.model.served[revision] == shown and {row[5] for row in rows} <= {0, *leases}, NO_PARTIAL_IMPORT
                )
                self.view = self.view or (revision, shown)
            elif kind == "watch":
                self.on_watch(status, value)

    def on_watch(self, status: Any, value: Any) -> None:
        assert self.view
        self.watching = None
        if status == "compacted":
            self.view = None
        elif status == 0:
            _, revision, events = value
            rows = self.view[1] | {event[0]: [*event] for event in events}
            self.view = revision, {key: row for key, row in rows.items() if row[1] is not None}
            must(self.view[1] == self.model.served[revision], WATCHER_NOTIFIED)

    # --- Faults ---

    def advance_time(self) -> None:
        self.sim.tick(ms=self.rng.choice([50, 50, 300]))
        if not any(self.sim.role(name) == "primary" for name in self.reachable()):
            self.fail_over()

    def restart(self) -> None:
        self.seen["restarts in an import"] += self.model.importing is not None
        self.sim.restart(self.rng.choice(self.sim.names))
        self.watching = None

    def partition(self) -> None:
        self.isolated = self.rng.sample(self.sim.names, self.rng.randrange(len(self.sim.names) // 2 + 1))

    def fail_over(self) -> None:
        self.seen["failovers in an import"] += self.model.importing is not None
        self.sim.promote(self.rng.choice(self.reachable()), *self.reachable())

    def finish(self) -> None:
        """Check that an import succeeds once the faults have stopped, whatever happened before."""
        sim, self.isolated = self.sim, []
        sim.run(6_000)
        for name in sim.names:
            if not any(sim.role(one) == "primary" for one in sim.names):
                sim.promote(name)
                sim.run(6_000)
        last = Importer("last", self.rng)
        for action in (self.abort_import, self.empty_store):
            action()
            sim.run(200)
        steps = last.steps()
        sim.send(self.primary(), *steps[0])  # it may only raise the log's version
        sim.run(200)
        for step in steps:
            request = sim.send(self.primary(), *step)
            sim.run(200)
            result = sim.result(request)
            must(result is not None and result.status == 0, RETRY_COMPLETES)
        sim.run(3_000)
        for node in sim.nodes:
            must(
                [row.to_wire(key) for key, row in sorted(node.running.local.state.rows.items())] == sorted(last.rows),
                RETRY_COMPLETES,
            )


def run(seed: int) -> Counter[str]:
    """Run one seed and return counts of what happened. Raise Violation if a rule is broken."""
    with bounded(SMALL):
        return ImportSimulation(seed).run()
