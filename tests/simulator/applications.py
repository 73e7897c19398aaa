"""Simulated applications that watch keys, read older revisions, hold leases and manage users.

They exist only in runs that have `versions`. The other runs stay at log version 1, like a cluster before an upgrade.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Any

import msgpack

from food.core.state.callers import NODE, ROOT, Caller
from food.core.state.machine import Result
from simulator.node import TICK_MS, Frame, Node

if TYPE_CHECKING:
    from simulator.simulation import Simulation

WATCHED: list[list[bytes | None]] = [[b"", None], [b"a", b"c"], [b"t", b"u"], [b"l", None], [b"a", b"a\0"]]
KEYS = [b"t1", b"t2", b"t3"]  # written only by transactions
READ = [b"a", b"ab", b"b"]  # also read and written by the ordinary clients
STEP_MS = 80
TIMEOUT_MS = 1_300  # after this, the reply counts as lost
TTL_MS = 1_000
LEASES_END_WITHIN_TICKS = 60
TOLD_WITHIN_TICKS = 120
FIRST_USERS = (
    ["add_user", ["root", b""]], ["grant_role", ["root", "root"]], ["add_role", ["r"]], ["add_user", ["app", b""]],
    ["grant_role", ["app", "r"]], ["enable", []],
)  # fmt: skip
GRANTED = [[b"\0", b"\0"], [b"\0", b"l"], [b"l", b"\0"], [b"a", b"c"], [b"a", b""]]


def has_users(seed: int) -> bool:
    return seed >= 100 and seed % 100 >= 50 and seed % 3 == 0


class Asked:
    """A request from a simulated application."""

    def __init__(self, who: Asker, kind: str, args: list[Any]) -> None:
        self.who, self.kind, self.args = who, kind, args
        self.since_ms = self.clock_ms = 0  # arrival time, by the simulation's clock and by the node's
        self.index = 0  # the node's commit index at arrival


class Asker:
    def __init__(self, sim: Simulation, number: int) -> None:
        self.sim, self.number = sim, number
        self.rng = sim.applications.rng
        self.waits_for: Asked | None = None
        self.asked_ms = 0
        self.user: str | None = None
        self.target = self.rng.choice(sim.names)

    def ask(self, kind: str, args: list[Any]) -> None:
        self.waits_for, self.asked_ms = Asked(self, kind, args), self.sim.now
        node = self.sim.node(self.target)
        for delay in self.sim.network.delays("client", self.target):
            self.sim.after(delay, node.take, Frame(self.waits_for, None, None, kind="application"))

    def step(self) -> None:
        if self.waits_for and self.sim.now - self.asked_ms > TIMEOUT_MS:
            self.waits_for, self.target = None, self.rng.choice(self.sim.names)
        if self.waits_for is None:
            self.go_on()
        self.sim.after(STEP_MS, self.step)

    def go_on(self) -> None:
        raise NotImplementedError

    def answered(self, asked: Asked, result: Result) -> None:
        if asked is self.waits_for:
            self.waits_for = None
            if result.status in ("not_primary", "no_quorum", "busy"):
                self.target = self.rng.choice(self.sim.names)
            else:
                self.learn(asked, result)

    def learn(self, asked: Asked, result: Result) -> None:
        raise NotImplementedError


class Watcher(Asker):
    """A watcher that resumes at any node after the last revision it received. `Invariants` checks each reply."""

    def __init__(self, sim: Simulation, number: int) -> None:
        super().__init__(sim, number)
        self.keys = self.rng.choice(WATCHED)
        self.resume: tuple[str, int] | None = None
        self.told = 0  # the latest revision that a watch reply advanced to, with or without events

    def go_on(self) -> None:
        if self.rng.random() < 0.1:
            self.target = self.rng.choice(self.sim.names)
        if self.resume is None:
            self.ask("begin", self.keys)
        elif self.rng.random() < 0.2:
            self.ask("rows", [self.keys[0], None, 100, False, max(1, self.resume[1] - self.rng.randrange(9))])
        else:
            self.ask("watch", [self.resume[0], *self.keys, self.resume[1]])

    def learn(self, asked: Asked, result: Result) -> None:
        if asked.kind != "rows":
            self.resume = (result.value[0], result.value[1]) if result.status == 0 else None
        if asked.kind == "watch" and self.resume and self.resume[1] > asked.args[-1]:
            self.told = self.resume[1]


class Holder(Asker):
    """A client that renews a lease with a key for a while, lets it expire, and takes a new one."""

    def __init__(self, sim: Simulation, number: int) -> None:
        super().__init__(sim, number)
        self.lease = 0

    def go_on(self) -> None:
        primaries = [n.name for n in self.sim.nodes if n.replica and n.replica.primary]
        if primaries and self.rng.random() < 0.5:
            self.target = self.rng.choice(primaries)
        if self.sim.invariants.model.log_version < 2:
            return
        if not self.lease:
            self.lease = self.sim.applications.new_lease()
            self.ask("write", ["grant", self.lease, TTL_MS])
        elif self.rng.random() < 0.1:
            self.ask("write", ["txn", [], [["put", b"l%d" % self.lease, b"%d" % self.sim.now, self.lease]], []])
        elif self.rng.random() < 0.05:
            self.lease = 0
        else:
            self.ask("renew", [self.lease])

    def learn(self, asked: Asked, result: Result) -> None:
        if asked.kind == "renew" and result.value == 0:
            self.lease = 0


class Administrator(Asker):
    """A client that enables authentication, then grants and revokes permissions until the faults stop."""

    def __init__(self, sim: Simulation, number: int) -> None:
        super().__init__(sim, number)
        self.left = [*FIRST_USERS]

    def go_on(self) -> None:
        if primaries := [n.name for n in self.sim.nodes if n.replica and n.replica.primary]:
            self.target = self.rng.choice(primaries)
        if not self.sim.chaos:
            if self.sim.invariants.model.users.enabled:
                self.ask("write", ["auth", "disable", []])
        elif self.left:
            self.ask("write", ["auth", *self.left[0]])
        elif self.rng.random() < 0.5:
            self.ask("write", ["auth", "revoke", ["r", *self.rng.choice(GRANTED)]])
        elif self.rng.random() < 0.5:
            self.ask("write", ["auth", "grant", ["r", *self.rng.choice(GRANTED), self.rng.randrange(3)]])

    def learn(self, asked: Asked, result: Result) -> None:
        is_done = result.status == 0 or result.value.get("reason", "").endswith("_exists")
        if is_done and self.left and asked.args[1:] == self.left[0]:
            del self.left[0]
            if not self.left:
                self.sim.count("users turned on")


class Applications:
    def __init__(self, sim: Simulation, seed: int) -> None:
        self.sim = sim
        self.rng = Random(seed)  # a separate generator, so that runs without applications are unaffected
        self._leases = 0
        self._has_users = has_users(seed)
        self.all: list[Asker] = []

    def begin(self) -> None:
        self.all = [Watcher(self.sim, 1), Watcher(self.sim, 2), Holder(self.sim, 3)]
        if self._has_users:
            self.all[1].user = self.all[2].user = "app"
            self.all.append(Administrator(self.sim, 4))
        for asker in self.all:
            self.sim.after(self.rng.randrange(STEP_MS), asker.step)

    def new_lease(self) -> int:
        self._leases += 1
        return self._leases

    def command(self) -> list[Any] | None:
        """Occasionally return a transaction, compaction or revoke for a client to send, from log version 2 on."""
        watch, rng = self.sim.invariants, self.rng
        if not self.all or watch.model.log_version < 2 or rng.random() < 0.7:
            return None
        if rng.random() < 0.05:
            return ["compact", max(1, watch.model.revision - rng.randrange(30))]
        if rng.random() < 0.05 and watch.model.leases:
            return ["revoke", rng.choice(sorted(watch.model.leases))]
        one, other = rng.sample(KEYS, 2)
        value = b"%d" % self.sim.now
        compares = [["version", "=", rng.randrange(3), one]] if rng.random() < 0.5 else []
        then = [["put", key, value, 0] for key in (one, other, *rng.sample(READ, 2))] + [["get", one]]
        return ["txn", compares, then, [["del", b"t", b"u"], ["get", other]]]

    def take(self, node: Node, asked: Asked, now_ms: int) -> None:
        """Pass an application's request to the node's replica."""
        replica = node.running
        asked.since_ms, asked.clock_ms = self.sim.now, now_ms
        asked.index = replica.local.commit
        caller = Caller.of(NODE, asked.who.user) if asked.who.user else ROOT
        if asked.kind in ("begin", "watch"):
            replica.watch(asked, asked.args, now_ms, caller)
        elif asked.kind == "rows":
            replica.read_stale(asked, "rows", asked.args, caller)
        elif asked.kind == "renew":
            replica.read(asked, "renew", asked.args, now_ms, caller)
        else:
            node.propose(node, asked, msgpack.packb([0, 0, 0, *asked.args]), caller)

    def answered(self, node: Node, asked: Asked, result: Result) -> None:
        """Check a reply from `node`, then send it over the network, which may lose it."""
        watch = self.sim.invariants
        if result.status == "denied":
            self.sim.count("denied")
        if asked.kind == "watch":
            watch.on_events_answer(node, asked, result)
        elif asked.kind == "rows":
            watch.on_rows_answer(node, asked, result)
        elif asked.kind == "renew":
            watch.on_renewal_answer(node, asked, result)
        for delay in self.sim.network.delays(node.name, "client"):
            self.sim.after(delay, asked.who.answered, asked, result)

    def told(self, revision: int) -> bool:
        """Return whether every watcher has received all changes up to `revision`."""
        return all(asker.told >= revision for asker in self.all if isinstance(asker, Watcher))

    def left_leases(self) -> set[int]:
        """Return the leases that no holder renews any more."""
        return self.sim.invariants.model.leases.keys() - {
            asker.lease for asker in self.all if isinstance(asker, Holder)
        }


class Versions:
    """A rolling upgrade: nodes may start with an older release, and are upgraded one at a time."""

    def __init__(self, sim: Simulation, seed: int) -> None:
        self.sim = sim
        self.rng = Random(seed + 1)
        older = self.rng.random() < 0.5
        for node in sim.nodes:
            node.log_version = 1 + seed % 2 if older else self.sim.newest_log

    def begin(self) -> None:
        late_ms = 0
        for node in self.rng.sample(self.sim.nodes, len(self.sim.nodes)):
            late_ms += self.rng.randrange(2_000)
            if node.log_version < self.sim.newest_log:
                self.sim.after(late_ms, self.update, node)

    def update(self, node: Node) -> None:
        if node.log_version < self.sim.newest_log:
            node.log_version = self.sim.newest_log
            self.sim.count("updated")
            node.stop()
            self.sim.after(self.rng.randrange(4 * TICK_MS), node.start)

    def finish(self) -> None:
        """Upgrade the remaining nodes when the faults stop."""
        for node in self.sim.nodes:
            self.update(node)
