"""Simulated applications that watch keys, read older revisions, hold leases and manage users.

They exist only in runs that have `versions`. The other runs have only plain clients, which see every revision.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Any

import msgpack

from food.core.state.callers import NODE, ROOT, Caller
from food.core.state.commands import LOG_VERSION
from food.core.state.machine import Result
from simulator.node import TICK_MS, Frame, Node

if TYPE_CHECKING:
    from simulator.simulation import Simulation

WATCHED: list[list[bytes | None]] = [[b"", None], [b"a", b"c"], [b"t", b"u"], [b"l", None], [b"a", b"a\0"]]
KEYS = [b"t1", b"t2", b"t3"]  # written only by transactions
READ = [b"a", b"ab", b"b"]  # also read and written by the ordinary clients
OLDER_LOG_VERSIONS = (1, 2, 3, LOG_VERSION - 1)
STEP_MS = 80
TIMEOUT_MS = 1_300  # after this, the reply counts as lost
TTL_MS = 1_000
LEASES_EXPIRE_WITHIN_TICKS = 60
EVENTS_WITHIN_TICKS = 120
AUTH_SETUP = (
    ["add_user", ["root", b""]], ["grant_role", ["root", "root"]], ["add_role", ["r"]], ["add_user", ["app", b""]],
    ["grant_role", ["app", "r"]], ["enable", []],
)  # fmt: skip
GRANTED = [[b"\0", b"\0"], [b"\0", b"l"], [b"l", b"\0"], [b"a", b"c"], [b"a", b""]]


def has_users(seed: int) -> bool:
    return seed >= 100 and seed % 100 >= 50 and seed % 3 == 0


class ApplicationRequest:
    """A request from a simulated application."""

    def __init__(self, sender: Application, kind: str, args: list[Any]) -> None:
        self.sender, self.kind, self.args = sender, kind, args
        self.since_ms = self.clock_ms = 0  # arrival time, by the simulation's clock and by the node's
        self.index = 0  # the node's commit index at arrival


class Application:
    def __init__(self, sim: Simulation, number: int) -> None:
        self.sim, self.number = sim, number
        self.rng = sim.applications.rng
        self.pending: ApplicationRequest | None = None
        self.sent_ms = 0
        self.user: str | None = None
        self.target = self.rng.choice(sim.names)

    def send(self, kind: str, args: list[Any]) -> None:
        self.pending, self.sent_ms = ApplicationRequest(self, kind, args), self.sim.now
        node = self.sim.node(self.target)
        for delay in self.sim.network.delays("client", self.target):
            self.sim.after(delay, node.take, Frame(self.pending, None, None, kind="application"))

    def step(self) -> None:
        if self.pending and self.sim.now - self.sent_ms > TIMEOUT_MS:
            self.pending, self.target = None, self.rng.choice(self.sim.names)
        if self.pending is None:
            self.send_next()
        self.sim.after(STEP_MS, self.step)

    def send_next(self) -> None:
        raise NotImplementedError

    def on_reply(self, request: ApplicationRequest, result: Result) -> None:
        if request is self.pending:
            self.pending = None
            if result.status in ("not_primary", "no_quorum", "busy"):
                self.target = self.rng.choice(self.sim.names)
            else:
                self.on_result(request, result)

    def on_result(self, request: ApplicationRequest, result: Result) -> None:
        raise NotImplementedError


class Watcher(Application):
    """A watcher that resumes at any node after the last revision it received. `Invariants` checks each reply."""

    def __init__(self, sim: Simulation, number: int) -> None:
        super().__init__(sim, number)
        self.keys = self.rng.choice(WATCHED)
        self.resume: tuple[str, int] | None = None
        self.received_revision = 0  # the latest revision that a watch reply advanced to, with or without events

    def send_next(self) -> None:
        if self.rng.random() < 0.1:
            self.target = self.rng.choice(self.sim.names)
        if self.resume is None:
            self.send("begin", self.keys)
        elif self.rng.random() < 0.2:
            self.send("rows", [self.keys[0], None, 100, False, max(1, self.resume[1] - self.rng.randrange(9))])
        else:
            self.send("watch", [self.resume[0], *self.keys, self.resume[1]])

    def on_result(self, request: ApplicationRequest, result: Result) -> None:
        if request.kind != "rows":
            self.resume = (result.value[0], result.value[1]) if result.status == 0 else None
        if request.kind == "watch" and self.resume and self.resume[1] > request.args[-1]:
            self.received_revision = self.resume[1]


class LeaseHolder(Application):
    """A client that renews a lease with a key for a while, lets it expire, and takes a new one."""

    def __init__(self, sim: Simulation, number: int) -> None:
        super().__init__(sim, number)
        self.lease = 0

    def send_next(self) -> None:
        primaries = [n.name for n in self.sim.nodes if n.replica and n.replica.primary]
        if primaries and self.rng.random() < 0.5:
            self.target = self.rng.choice(primaries)
        if self.sim.invariants.model.log_version < 2:
            return
        if not self.lease:
            self.lease = self.sim.applications.new_lease()
            self.send("write", ["grant", self.lease, TTL_MS])
        elif self.rng.random() < 0.1:
            self.send("write", ["txn", [], [["put", b"l%d" % self.lease, b"%d" % self.sim.now, self.lease]], []])
        elif self.rng.random() < 0.05:
            self.lease = 0
        else:
            self.send("renew", [self.lease])

    def on_result(self, request: ApplicationRequest, result: Result) -> None:
        if request.kind == "renew" and result.value == 0:
            self.lease = 0


class Administrator(Application):
    """A client that enables authentication, then grants and revokes permissions until the faults stop."""

    def __init__(self, sim: Simulation, number: int) -> None:
        super().__init__(sim, number)
        self.setup_steps = [*AUTH_SETUP]

    def send_next(self) -> None:
        if primaries := [n.name for n in self.sim.nodes if n.replica and n.replica.primary]:
            self.target = self.rng.choice(primaries)
        if not self.sim.chaos:
            if self.sim.invariants.model.users.enabled:
                self.send("write", ["auth", "disable", []])
        elif self.setup_steps:
            self.send("write", ["auth", *self.setup_steps[0]])
        elif self.rng.random() < 0.5:
            self.send("write", ["auth", "revoke", ["r", *self.rng.choice(GRANTED)]])
        elif self.rng.random() < 0.5:
            self.send("write", ["auth", "grant", ["r", *self.rng.choice(GRANTED), self.rng.randrange(3)]])

    def on_result(self, request: ApplicationRequest, result: Result) -> None:
        is_done = result.status == 0 or result.value.get("reason", "").endswith("_exists")
        if is_done and self.setup_steps and request.args[1:] == self.setup_steps[0]:
            del self.setup_steps[0]
            if not self.setup_steps:
                self.sim.count("authentication enabled")


class Applications:
    def __init__(self, sim: Simulation, seed: int) -> None:
        self.sim = sim
        self.rng = Random(seed)  # a separate generator, so that runs without applications are unaffected
        self._leases = 0
        self._has_users = has_users(seed)
        self.all: list[Application] = []

    def begin(self) -> None:
        self.all = [Watcher(self.sim, 1), Watcher(self.sim, 2), LeaseHolder(self.sim, 3)]
        if self._has_users:
            self.all[1].user = self.all[2].user = "app"
            self.all.append(Administrator(self.sim, 4))
        for application in self.all:
            self.sim.after(self.rng.randrange(STEP_MS), application.step)

    def new_lease(self) -> int:
        self._leases += 1
        return self._leases

    def command(self) -> list[Any] | None:
        """Occasionally return a transaction, compaction or revoke for a client to send, from log version 2 on."""
        invariants, rng = self.sim.invariants, self.rng
        if not self.all or invariants.model.log_version < 2 or rng.random() < 0.7:
            return None
        if rng.random() < 0.05:
            return ["compact", max(1, invariants.model.revision - rng.randrange(30))]
        if rng.random() < 0.05 and invariants.model.leases:
            return ["revoke", rng.choice(sorted(invariants.model.leases))]
        one, other = rng.sample(KEYS, 2)
        value = b"%d" % self.sim.now
        compares = [["version", "=", rng.randrange(3), one]] if rng.random() < 0.5 else []
        then = [["put", key, value, 0] for key in (one, other, *rng.sample(READ, 2))] + [["get", one]]
        return ["txn", compares, then, [["del", b"t", b"u"], ["get", other]]]

    def take(self, node: Node, request: ApplicationRequest, now_ms: int) -> None:
        """Pass an application's request to the node's replica."""
        replica = node.running
        request.since_ms, request.clock_ms = self.sim.now, now_ms
        request.index = replica.local.commit
        caller = Caller.of(NODE, request.sender.user) if request.sender.user else ROOT
        if request.kind in ("begin", "watch"):
            replica.watch(request, request.args, now_ms, caller)
        elif request.kind == "rows":
            replica.read_stale(request, "rows", request.args, caller)
        elif request.kind == "renew":
            replica.read(request, "renew", request.args, now_ms, caller)
        else:
            node.propose(node, request, msgpack.packb([0, 0, 0, *request.args]), caller)

    def on_reply(self, node: Node, request: ApplicationRequest, result: Result) -> None:
        """Check a reply from `node`, then send it over the network, which may lose it."""
        invariants = self.sim.invariants
        if result.status == "denied":
            self.sim.count("denied")
        if request.kind == "watch":
            invariants.on_events_reply(node, request, result)
        elif request.kind == "rows":
            invariants.on_rows_reply(node, request, result)
        elif request.kind == "renew":
            invariants.on_renewal_reply(node, request, result)
        for delay in self.sim.network.delays(node.name, "client"):
            self.sim.after(delay, request.sender.on_reply, request, result)

    def watchers_reached(self, revision: int) -> bool:
        """Return whether every watcher has received all changes up to `revision`."""
        return all(
            application.received_revision >= revision for application in self.all if isinstance(application, Watcher)
        )

    def abandoned_leases(self) -> set[int]:
        """Return the leases that no holder renews any more."""
        return self.sim.invariants.model.leases.keys() - {
            application.lease for application in self.all if isinstance(application, LeaseHolder)
        }


class Versions:
    """A rolling upgrade: nodes may start with an older log version, and are upgraded one at a time.

    No supported release is limited to the earliest versions, but stores still hold logs and rows of them.
    """

    def __init__(self, sim: Simulation, seed: int) -> None:
        self.sim = sim
        self.rng = Random(seed + 1)
        older = self.rng.random() < 0.5
        for node in sim.nodes:
            node.log_version = OLDER_LOG_VERSIONS[seed % len(OLDER_LOG_VERSIONS)] if older else LOG_VERSION

    def begin(self) -> None:
        delay_ms = 0
        for node in self.rng.sample(self.sim.nodes, len(self.sim.nodes)):
            delay_ms += self.rng.randrange(2_000)
            if node.log_version < LOG_VERSION:
                self.sim.after(delay_ms, self.upgrade, node)

    def upgrade(self, node: Node) -> None:
        if node.log_version < LOG_VERSION:
            node.log_version = LOG_VERSION
            self.sim.count("upgraded")
            node.stop()
            self.sim.after(self.rng.randrange(4 * TICK_MS), node.start)

    def finish(self) -> None:
        """Upgrade the remaining nodes when the faults stop."""
        for node in self.sim.nodes:
            self.upgrade(node)
