"""Runs with the parameter fenced_leases and honest fencing, in which leases are used from several machines.

A client lives as long as its machine's boot, whatever happens to food there. The rules judge what clients were told and
which machines are off. They do not look at the owners that food records.
"""

from __future__ import annotations

from collections import defaultdict

import msgpack

from food.core.raft.messages import Entry, Kind
from food.core.state.commands import LEASE_OWNERS_VERSION, LOG_VERSION
from food.core.state.machine import Result
from food.shared.wire.queries import ReplacementStatus
from simulator.applications import TTL_MS, ApplicationRequest, Versions
from simulator.clients import Clients
from simulator.cluster import Cluster
from simulator.invariants import Invariants, Violation, must
from simulator.model_users import unwrapped
from simulator.node import Node
from simulator.profiles import PAIR
from simulator.replacing import Script, Scripted, Scripts, Writers
from simulator.rules import Rule
from simulator.simulation import SERVE_WITHIN_TICKS, Outcome, Simulation, _is_alone

HOLDERS_ARE_OFF = Rule("a lease ends early only if every client that was told it holds it is off", "K5 to K8")
WAS_RENEWED = Rule("a lease that was never renewed does not end early", "K5")
UNDER_PREFIXES = Rule("a lease ends early only if it has keys, and all lie under the prefixes", "K8")

PROFILE = PAIR._replace(
    name="fenced leases", sizes=(2,), faults_ms=(2_000, 4_000), hostile=0.05, power=0.0, wipes=0.0, lists=0.0,
    sequences=0.0, quiet=1.0, slow_cli=0.02,
)  # fmt: skip
PREFIX, OUTSIDE = b"s/", b"z/"
LONG_TTL_MS = 600_000
CHAOS_MS = 20_000
ENDS_WITHIN_TICKS = 10  # of the survivor continuing alone


class Boot:
    """One boot of a machine. Its token is b"" if the machine is no node, or while the parameter is unset there."""

    def __init__(self, token: bytes = b"") -> None:
        self.token, self.is_off = token, False


class Client(Scripted):
    """An application on a machine. It dies with that machine's boot, and starts again at the next one."""

    sim: FencedLeases

    def __init__(self, sim: FencedLeases, number: int, machine: str) -> None:
        self.machine, self.boot = machine, sim.boots[machine]
        super().__init__(sim, number)

    def step(self) -> None:
        if self.boot is not self.sim.boots[self.machine]:
            self.boot, self._script, self._request, self.pending = self.sim.boots[self.machine], self.play(), None, None
        super().step()

    def send(self, kind: str, args: list) -> None:
        if not self.boot.is_off:
            super().send(kind, args)
            self.pending.boot, self.pending.token = self.boot, self.boot.token

    def attach(self, lease: int, prefix: bytes = PREFIX) -> Script:
        return (yield "write", ["txn", [], [["put", b"%b%d" % (prefix, lease), b"", lease]], []])


class Holder(Client):
    """A client that grants leases, and usually attaches a key to each and renews it."""

    def play(self) -> Script:
        sim, rng = self.sim, self.rng
        while True:
            yield rng.randrange(600)
            lease, is_calm = sim.applications.new_lease(), not sim.chaos
            ttl_ms = LONG_TTL_MS if is_calm or rng.random() < 0.8 else TTL_MS
            if (yield "write", ["grant", lease, ttl_ms]).status:
                continue
            if not is_calm and rng.random() < 0.6:
                sim.offered.append((lease, self.boot))
            has_key = (is_calm or rng.random() < 0.9) and not (yield from self.attach(lease)).status
            if not is_calm and rng.random() < 0.1:
                yield from self.attach(lease, OUTSIDE)
            is_renewed = (is_calm or rng.random() < 0.85) and (yield "read", ["renew", lease]) == (0, ttl_ms)
            if is_calm and has_key and is_renewed:
                sim.undisturbed[self.boot].append(lease)


class Guest(Client):
    """A client that uses the leases of others, most eagerly during a replacement and after a machine has gone off."""

    def play(self) -> Script:
        sim, rng = self.sim, self.rng
        while True:
            recent = [(lease, boot) for lease, boot in sim.offered[-40:] if lease in self.model.leases]
            orphans = [pair for pair in recent if pair[1].is_off]
            if not recent or not (orphans or self.model.replacing or rng.random() < 0.03):
                yield 0
                continue
            lease, boot = rng.choice(orphans or recent)
            sim.offered.remove((lease, boot))
            key, chance = b"%b%d" % (PREFIX, lease), rng.random()
            if self.model.replacing or chance < 0.3:
                yield "read", ["renew", lease]
            elif chance < 0.5:
                yield from self.attach(lease)
            elif chance < 0.65:  # etcd's ignore_lease
                yield "write", ["txn", [], [["put", key, b"", None]], []]
            else:  # etcd's mutex: if the key exists, only read it
                yield "write", ["txn", [["version", "=", 0, key]], [["put", key, b"", lease]], [["get", key]]]


class Operator(Client):
    """An operator who begins a replacement, which blocks writes, and then gives it up."""

    def play(self) -> Script:
        sim, may_have_begun = self.sim, False  # a request with an unknown outcome can be committed later
        while True:
            yield self.rng.randrange(12_000) if sim.chaos and not (self.model.replacing or may_have_begun) else 700
            status, fields = yield "read", ["replacement"]
            if status:
                continue
            seen, may_have_begun = ReplacementStatus(*fields), False
            if seen.is_running:
                yield "write", ["replace_give_up", seen.attempt]
            elif sim.chaos:
                may_have_begun = True
                yield "write", ["replace_begin", seen.attempt, False, "file", 0, 0, 1]


class LeaseClients(Scripts):
    sim: FencedLeases

    def begin(self) -> None:
        self.all = [kind(self.sim, 0, machine) for kind in (Holder, Guest) for machine in self.sim.boots]
        self.all.append(Operator(self.sim, 0, "remote"))
        for application in self.all:
            self.sim.after(self.rng.randrange(500, 1_000), application.step)

    def take(self, node: Node, request: ApplicationRequest, now_ms: int) -> None:
        request.since_ms, request.clock_ms = self.sim.now, now_ms
        op, *args = request.args
        if op == "renew":
            self.sim.renewals_sent.add(args[0])
        if request.kind == "read":
            node.running.read(request, op, args, now_ms, boot=request.token)
        else:
            node.running.propose(request, msgpack.packb([0, 0, 0, op, *args]), boot=request.token)

    def on_reply(self, node: Node, request: ApplicationRequest, result: Result) -> None:
        super().on_reply(node, request, result)
        if result.status == 0 and (lease := _confirmed_lease(request.args, result.value)):
            self.sim.on_told(lease, request.boot)
            if request.args[0] == "renew" and self.sim.invariants.model.replacing:
                self.sim.count("renewed while replacing")

    def abandoned_leases(self) -> set[int]:
        return set()


def _confirmed_lease(request: list, value) -> int:
    """Return the lease that a successful reply tells its client that it holds, or 0."""
    match request:
        case ["grant" | "renew", lease, *_]:
            return lease if value else 0
        case ["txn", _, [["put", key, _, None]], _]:
            return int(key.removeprefix(PREFIX))
        case ["txn", _, [["put", _, _, lease]], _]:
            _, succeeded, (result,) = value
            return lease if succeeded or (result and result[-1] == lease) else 0
    return 0


class HonestCluster(Cluster):
    """Pacemaker with a fence device that turns the machine off before it reports success."""

    _sim: FencedLeases

    def on_start(self, node: Node) -> None:
        super().on_start(node)
        self._sim.on_food_start(node)

    def on_terminated(self, name: str, stopped: bool) -> None:
        if not stopped and name in self._running:
            self._sim.boots[name].is_off = True
            self._sim.count("fenced")
        super().on_terminated(name, stopped)


class EarlyEnds(Invariants):
    """The usual invariants, except that a revoke before a lease's expiry is judged by this module's rules."""

    _sim: FencedLeases

    def _check_lease_expiry(self, node: Node, entry: Entry) -> None:
        try:
            super()._check_lease_expiry(node, entry)
        except Violation:
            self._sim.early_revokes.add(entry)
            self._revoked_in.add((entry.epoch, _arguments(entry)[0]))


def _arguments(entry: Entry) -> list:
    return msgpack.unpackb(unwrapped(entry.data)[1])[4:]


class FencedLeases(Simulation):
    def __init__(self, seed: int, trace: bool = False) -> None:
        self._tokens = 0
        # A multiple of 100 selects none of the variants with users, quotas or small histories.
        super().__init__(100 * seed, trace, PROFILE)
        self.chaos_ms = CHAOS_MS
        self.boots = {name: Boot(self._new_token()) for name in self.names} | {"remote": Boot()}
        self.applications, self.versions = LeaseClients(self, seed), Versions(self, seed)
        for node in self.nodes:
            node.log_version = LOG_VERSION if seed % 4 else LEASE_OWNERS_VERSION - 1
        self.acknowledged: list[int] = []  # filled by `Writers`
        self.offered: list[tuple[int, Boot]] = []  # leases that guests may use, each with the boot that granted it
        self.undisturbed: dict[Boot, list[int]] = defaultdict(list)  # leases that must end when that boot is fenced
        self.told: dict[int, set[Boot]] = defaultdict(set)  # by lease: the boots of the clients that hold it
        self.renewals_sent: set[int] = set()
        self.early_revokes: set[Entry] = set()  # whether committed or not
        self.ended_early: set[int] = set()
        apply = self.invariants.model.apply
        self.invariants.model.apply = lambda command: (self._before_commit(self.invariants.ledger[-1]), apply(command))

    def _new_invariants(self) -> Invariants:
        return EarlyEnds(self)

    def _new_cluster(self) -> Cluster:
        return HonestCluster(self, self.seed)

    def _new_clients(self) -> Clients:
        return Writers(self)

    def _new_token(self) -> bytes:
        self._tokens += 1
        return b"%016d" % self._tokens

    # --- Rules ---

    def on_told(self, lease: int, boot: Boot) -> None:
        if lease in self.ended_early and lease not in self.invariants.model.leases:
            must(boot.is_off, HOLDERS_ARE_OFF)
        self.told[lease].add(boot)

    def _before_commit(self, entry: Entry) -> None:
        model = self.invariants.model
        if entry.kind != Kind.COMMAND or entry not in self.early_revokes or model.replacing:
            return
        (lease,) = _arguments(entry)
        if lease not in model.leases:  # a client's own revoke was still unapplied when the primary appended this one
            return
        keys = [key for key, row in model.rows.items() if row.lease == lease]
        must(all(boot.is_off for boot in self.told.pop(lease, ())), HOLDERS_ARE_OFF, entry.index)
        must(lease in self.renewals_sent, WAS_RENEWED, entry.index)
        must(bool(keys) and all(key.startswith(PREFIX) for key in keys), UNDER_PREFIXES, entry.index)
        self.ended_early.add(lease)
        self.count("lease ended early")

    # --- Machines ---

    def on_food_start(self, node: Node) -> None:
        if self.boots[node.name].is_off:
            self.boots[node.name] = Boot(self._new_token())
        self._reload(node, is_set=True)

    def _reload(self, node: Node, is_set: bool) -> None:
        """Set or unset the parameter on a node, and create or remove its boot token as the daemon does."""
        boot = self.boots[node.name]
        if node.up:
            boot.token = (boot.token or self._new_token()) if is_set else b""
            node.change_environment(fenced_prefixes=(PREFIX,) if is_set else (), boot=boot.token)

    def _power_off(self, node: Node) -> None:
        self.boots[node.name].is_off = True
        node.crash()

    def _fence(self, node: Node, off_ms: int) -> None:
        if self.chaos:
            self._power_off(node)
            self.cluster.on_terminated(node.name, stopped=False)
            self.after(off_ms, node.start)

    def _begin(self) -> None:
        super()._begin()
        self.after(3_000, self._disturb)

    def _disturb(self) -> None:
        """Do something to a machine, in addition to the simulator's usual faults."""
        if not self.chaos:
            return
        rng = self.rng
        node, chance = rng.choice(self.nodes), rng.random()
        if chance < 0.25:
            self.count("power loss")
            self._fence(node, rng.randrange(1_000, 2_500))
        elif chance < 0.45:
            self.count("quick return")
            self._fence(node, rng.randrange(700, 1_200) if rng.random() < 0.7 else rng.randrange(700))
        elif chance < 0.7:
            self.count("restart or standby")
            node.stop()
            self.after(rng.randrange(2_000), node.start)
        elif chance < 0.9:
            self.count("cut link")
            self.network.isolate(node.name, self.names, True, True)
            self.cluster.lose(node.name)
            self.after(cut_ms := rng.randrange(700, 1_500), self.faults.heal, node.name)
            if rng.random() < 0.5:
                self.after(cut_ms, self._fence, node, rng.randrange(2_000))
            else:
                self.after(cut_ms, self.cluster.join, node.name)
        else:
            self.count("parameter unset")
            self._reload(node, is_set=False)
            self.after(rng.randrange(1_500), self._reload, node, True)
        self.after(rng.randrange(2_500, 4_500), self._disturb)

    # --- When the faults have stopped ---

    def _serve(self) -> None:
        model = self.invariants.model
        self._must_within(2 * SERVE_WITHIN_TICKS, lambda: not model.replacing, "the replacement is not given up")
        super()._serve()

    def _survive(self) -> None:
        """Check that the leases of a fenced machine end promptly."""
        dead, survivor = self.rng.sample(self.nodes, 2)
        self._until(self.now + 2_000, lambda: False)
        self._repair_membership("not every node is a member")
        self.undisturbed[self.boots[dead.name]] = leases = []
        self._must_within(SERVE_WITHIN_TICKS, lambda: len(leases) > 1, "no lease is granted and renewed")
        lease = leases[-1]  # the first may be older than the log version that records owners
        self._await_pairing(survivor, dead)
        self.down[dead.name] = None
        self._power_off(dead)
        self.cluster.on_terminated(dead.name, stopped=False)
        self._must_within(SERVE_WITHIN_TICKS, lambda: _is_alone(survivor), "the survivor does not continue alone")
        model = self.invariants.model  # `ended_early` would miss a lease that a client happens to revoke first
        self._must_within(ENDS_WITHIN_TICKS, lambda: lease not in model.leases, "a fenced node's lease does not end")


def run(seed: int, trace: bool = False) -> Outcome:
    return FencedLeases(seed, trace).run()
