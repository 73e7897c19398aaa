"""The event loop of one simulation run: a phase with faults, which tests safety, then one without, for liveness."""

from __future__ import annotations

import heapq
import traceback
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from support import linearizability as linear

from food.core.catch_up import donor
from food.core.raft.messages import Message
from food.daemon.net.wire import decode, encode
from simulator import histories
from simulator.applications import EVENTS_WITHIN_TICKS, LEASES_EXPIRE_WITHIN_TICKS, Applications, Versions
from simulator.budget import Budget
from simulator.clients import Clients, Seen
from simulator.cluster import Cluster
from simulator.damage import Damage
from simulator.false_fencing import UndetectableLoss
from simulator.faults import Faults
from simulator.invariants import Invariants, Violation
from simulator.limits import MEDIUM, SMALL, Limits, bounded, sessions
from simulator.manager import Manager
from simulator.network import RELIABLE, Network
from simulator.node import TICK_MS, Node
from simulator.open_saves import SlowDiskNode
from simulator.operators import Operators
from simulator.profiles import Profile, profile
from simulator.quotas import Quotas, has_quota
from simulator.scrubber import Scrubbing
from simulator.trace import Trace

CHAOS_MS = 8_000
# Liveness bounds, in node ticks from the moment when the faults stop.
# Until every client has written and read. The scores' hysteresis, which doubles with every loss, is added to this.
SERVE_WITHIN_TICKS = 160
CONVERGE_WITHIN_TICKS = 120
REPAIR_WITHIN_TICKS = 160  # members are changed one at a time, which takes seconds each
PAIR_WITHIN_TICKS = 80
LATE_COMMAND_MS = 500  # by then the last of the operators' commands has arrived
REPAIR_MS = 100
RESTORED = 0.1  # share of survivors whose disk is later restored from a copy
PLAIN_RUNS = 50  # percentage of runs without applications: tests/simulator/applications.py
SMALL_HISTORIES = (0, 4, 7)  # values of seed % 8 that give a run with applications small histories
FRAMED = 0.05  # fraction of runs that encode and decode their messages as on the wire, which is slow


class Outcome(NamedTuple):
    seed: int
    commits: int
    acknowledged: int
    reads: int
    promotions: int
    events: int  # delivered by watches
    renewals: int  # of leases
    leases_expired: int  # by expiry
    faults: dict[str, int]
    served_ticks: int  # from the end of the faults until all clients were served
    broken: str | None  # the broken rule, if any
    ended_ms: int
    trace: list[str]
    useful: list[str]  # the lines of the trace that explain the violation
    history: list[Seen]  # what clients did and saw: tests/simulator/clients.py


class Simulation:
    def __init__(
        self, seed: int, trace: bool = False, steer: Profile | None = None, limits: Limits | None = None
    ) -> None:
        self.seed = seed
        self.rng = Random(seed)
        self.now = 0
        self._queue: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._event_number = 0
        self._trace = Trace() if trace else None
        self.counts: Counter[str] = Counter()
        self.profile = steer or profile(self.rng)
        self.chaos, self.repaired = True, False
        self.chaos_ms = CHAOS_MS
        self.away: list[Node] = []  # nodes that stay broken when the faults stop
        self.down: dict[str, None] = {}  # nodes that stay down for a while
        self.names = [f"n{number}" for number in range(1, self.rng.choice(self.profile.sizes) + 1)]
        self.corosync = self.names
        self.late_ms = self.rng.randrange(1_000, CHAOS_MS)  # a node excluded from the bootstrap starts by then
        self.network = Network(self.rng)
        small = self.rng.random() < self.profile.small
        self._limits = limits or (SMALL if small else MEDIUM)
        small_histories = seed % 100 >= PLAIN_RUNS and seed % 8 in SMALL_HISTORIES and not limits
        self.histories = histories.Histories(self, seed, small_histories)
        if self.histories.small:
            self._limits = self._limits | histories.SMALL
        self.sessions = sessions(self._limits)
        self.invariants = self._new_invariants()
        self.cluster = self._new_cluster()
        node_class = SlowDiskNode if self.profile.has_slow_disks else Node
        self.nodes = [node_class(self, name) for name in self.names]
        self._by_name = {node.name: node for node in self.nodes}
        self.applications = Applications(self, seed)
        self.versions = Versions(self, seed) if seed % 100 >= PLAIN_RUNS else None
        self.quotas = Quotas(self, seed) if has_quota(seed) else None
        self.clients = self._new_clients()
        self.manager = Manager(self)
        self.faults = Faults(self)
        self.operators = Operators(self)
        self.budget = Budget(self)
        for node in self.nodes:
            node.scrubber = Scrubbing(self, node)
        self.damage = Damage(self)
        self.served_ticks = 0
        self._framed = self.rng.random() < FRAMED

    def _new_invariants(self) -> Invariants:
        return Invariants(self)

    def _new_cluster(self) -> Cluster:
        return Cluster(self, self.seed)

    def _new_clients(self) -> Clients:
        return Clients(self, self.rng.choice((2, 3, 4)))

    # --- Interface for the simulation's components ---

    def node(self, name: str) -> Node:
        return self._by_name[name]

    def may_start(self, node: Node) -> bool:
        return (
            node.name in self.corosync
            and node.name not in self.down
            and (not self.chaos or self.operators.may_start(node))
        )

    def after(self, delay_ms: int, action: Callable[..., None], *args: Any) -> None:
        self._event_number += 1
        heapq.heappush(self._queue, (self.now + delay_ms, self._event_number, action, args))

    def random_duration_ms(self, max_ms: int) -> int:
        """Return a random duration, usually short, because long outages are slow to simulate and find few bugs."""
        return 10 + int(max_ms * self.rng.random() ** 4)

    def carry(self, source: Node, target: str, message: Message, published: bool = False) -> None:
        receiver, network = self._by_name[target], self.network
        if published and network.queues:
            delays = network.published(source.name, target, self.now)
        else:
            delays = network.delays(source.name, target)
        if self._framed:
            members = source.running.local.log.members
            frame = encode(members.cluster if members else "", source.disk.member, message)
            message = decode(frame).message
        for delay in delays:
            self.after(delay, receiver.take, (source.disk.member, message))
        if self._trace is not None:
            self._trace.sent(self.now, source.name, target, message)

    def count(self, fault: str) -> None:
        self.counts[fault] += 1
        if self._trace is not None:
            self._trace.note(self.now, "", f"fault: {fault}")

    def note(self, who: str, text: str) -> None:
        if self._trace is not None:
            self._trace.note(self.now, who, text)

    # --- Phases ---

    def run(self) -> Outcome:
        broken, index = None, None
        with bounded(self._limits):
            try:
                self._run()
            except UndetectableLoss:
                self.count("undetectable loss")
            except Exception as error:
                broken = f"{type(error).__name__}: {error}"
                index = error.index if isinstance(error, Violation) else None
                expected = isinstance(error, Violation)
                self.note(self.invariants.at, broken if expected else "".join(traceback.format_exception(error)))
        history = self.clients.history.rows()
        is_whole = self.versions is None and not self.invariants.survived_revision  # applications write too
        empty_revision = self.invariants.model.empty_revision
        if broken is None and (why := linear.check(history, whole=is_whole, empty_revision=empty_revision)):
            broken = f"Violation: what clients saw is not linearizable: {why}"
            self.note("", broken)
        network = self.network
        messages = Counter(
            {
                "message lost": network.lost,
                "message doubled": network.doubled,
                "message late": network.slowed,
                "published message dropped": network.dropped,
            }
        )
        return Outcome(
            self.seed,
            len(self.invariants.ledger),
            self.invariants.acknowledged,
            self.clients.reads,
            self.invariants.promotions,
            self.invariants.events,
            self.invariants.renewals,
            self.invariants.leases_expired,
            dict(self.counts + messages),
            self.served_ticks,
            broken,
            self.now,
            self._trace.whole() if self._trace else [],
            self._trace.useful(self.invariants.at, index) if self._trace else [],
            history,
        )

    def _begin(self) -> None:
        for node in self.nodes:
            self.after(self.rng.randrange(50), node.start)
            if not self.operators.may_start(node):
                self.after(self.late_ms + 1, node.start)
        self.after(200, self._manager_step)
        if self.quotas:
            self.quotas.begin()
        if self.versions:
            self.applications.begin()
            self.versions.begin()

    def _run(self) -> None:
        self._begin()
        self._until(self.chaos_ms, lambda: False)
        self._stop_faults()
        self._serve()
        self._restore_nodes()
        self._must_within(CONVERGE_WITHIN_TICKS, self._caught_up, "backups do not catch up")
        self._repair_membership("not every node is a member")
        if self.versions:
            left = self.applications.abandoned_leases()
            self._must_within(
                LEASES_EXPIRE_WITHIN_TICKS,
                lambda: not left & self.invariants.model.leases.keys(),
                "an abandoned lease does not expire",
            )
            revision = self.invariants.model.revision
            reached = self.applications.watchers_reached
            self._must_within(EVENTS_WITHIN_TICKS, lambda: reached(revision), "a watch does not deliver its events")
        if len(self.nodes) == 2:
            self._survive()

    def _survive(self) -> None:
        """Check that one of two nodes serves alone after its peer is fenced, and that the peer then rejoins."""
        self._until(self.now + LATE_COMMAND_MS, lambda: False)
        self._repair_membership("not every node is a member")
        dead, survivor = self.rng.sample(self.nodes, 2)
        if self.rng.random() < 0.3:  # its disk is lost, and food restarts immediately with an empty one
            self._await_pairing(survivor, dead)
            dead.wipe()
            self.after(self.rng.randrange(600), dead.start)
            self._serve()
        else:
            self._outlive(survivor, dead)
            survivor.image = survivor.disk.copy()
            survivor.crash()  # it restarts as the sole member, and leads again
            survivor.start()
            self._serve()
            self.down = {}
            dead.start()
            if self.rng.random() < RESTORED:
                self._repair_membership("the returned node does not rejoin")
                self._restore(survivor, dead)
        self._repair_membership("the returned node does not rejoin")

    def _restore(self, node: Node, other: Node) -> None:
        """Restore a node's disk from a copy made while it was alone, then isolate the node and promote it."""
        self._outlive(other, node)
        self.count("restored from the time alone")
        node.roll_back()
        self.network.isolate(node.name, self.names, True, True)
        self.down = {}
        node.start()
        self.manager.promote(node, 1_000)
        self._until(self.now + 1_000, lambda: False)
        self.network.cuts = {}
        self._serve()

    def _await_pairing(self, survivor: Node, dead: Node) -> None:
        def paired() -> bool:  # the survivor may still be down, if the very last fault has stopped it
            return survivor.up and survivor.running.peer_checks.could_continue_alone()

        self._must_within(PAIR_WITHIN_TICKS, paired, "the two are not paired")
        self.note("", f"{dead.name} dies for the survivor's test")

    def _outlive(self, survivor: Node, dead: Node) -> None:
        self._await_pairing(survivor, dead)
        self.down[dead.name] = None
        dead.crash()
        self._must_within(SERVE_WITHIN_TICKS, lambda: _is_alone(survivor), "the survivor does not continue alone")
        self._serve()

    def _serve(self) -> None:
        """Require that every client completes a write and a read."""
        began_ms, clients = self.now, self.clients.all
        before = [(client.done, client.has_read) for client in clients]

        def served() -> bool:
            return all(c.done > done and c.has_read > read for c, (done, read) in zip(clients, before, strict=True))

        self._must_within(SERVE_WITHIN_TICKS + self._hold_ms() // TICK_MS, served, "not every client is served")
        self.served_ticks = (self.now - began_ms) // TICK_MS

    def _must_within(self, ticks: int, done: Callable[[], bool], failure: str) -> None:
        if not self._until(self.now + ticks * TICK_MS, done):
            raise Violation(f"liveness: {failure} within {ticks} ticks: {self._describe_nodes()}")

    def _repair_membership(self, failure: str) -> None:
        """Have an operator make every node's store a member, and require that this succeeds."""
        self._repair_step()
        self._must_within(REPAIR_WITHIN_TICKS, lambda: self.repaired, failure)

    def _repair_step(self) -> None:
        self.repaired = self.operators.repair()
        if not self.repaired:
            self.after(REPAIR_MS, self._repair_step)

    def _until(self, end: int, done: Callable[[], bool]) -> bool:
        queue = self._queue
        while queue and queue[0][0] <= end:
            if queue[0][0] != self.now:
                if done():
                    return True
                self.now = queue[0][0]
            _, _, action, args = heapq.heappop(queue)
            action(*args)
        self.now = end
        return done()

    def _manager_step(self) -> None:
        if self.chaos:
            self.manager.step()
            self.after(self.rng.randrange(20, self.profile.manage_ms), self._manager_step)
        else:
            self.manager.act_correctly(budget_ms=2_000)
            self.after(100, self._manager_step)

    def _stop_faults(self) -> None:
        """End the faults, except those that the budget allows to stay (budget.py), and start all other nodes."""
        self.note("", "faults stop")
        self.chaos = False
        if self.quotas:
            self.quotas.finish()
        for node in self.nodes:
            node.thaw(1.0)
        self.cluster.settle()
        donor.RANGE_BYTES_MAX = 2_000  # a backup must be able to catch up with the clients
        network = self.network
        network.cuts, network.queues, network.quality = {}, {}, RELIABLE
        if self.versions:
            self.versions.finish()
        self.corosync = self.names
        self.away = away = self.budget.choose_unavailable() if self.rng.random() < 0.5 else []
        for node in self.nodes:
            node.armed, node.paused_until_ms, node.unreadable_until_ms, node.low_space_until_ms = None, 0, 0, 0
            node.clock.change(self.now)
            if away:
                node.drop_pending_changes()  # they were requested before it was known which nodes stay away
            node.start()
            node.update_node_list()
        for node in away:
            kind = self.rng.choice(("down", "down", "in", "out", "both"))
            if self.invariants.members and len(self.invariants.members.members) <= 2:
                kind = "down"  # a node that may have continued alone must be known to be down: Excuse.CUT_PAIR
            self.count(f"stays {'down' if kind == 'down' else 'cut off: ' + kind}")
            if kind == "down":
                node.crash()
                self.down[node.name] = None
            else:
                network.isolate(node.name, self.names, kind != "out", kind != "in")
        if not any(node.up and node.running.local.log.members for node in self.nodes):
            self.operators.bootstrap_all()  # also covers a first membership that was lost before any node saved it

    def _restore_nodes(self) -> None:
        """Bring back the nodes that stayed broken."""
        self.note("", "all return")
        self.network.cuts, self.down, self.away = {}, {}, []
        for node in self.nodes:
            node.start()

    def _hold_ms(self) -> int:
        """Return for how long Excuse.FLAPPING may keep a node from showing its score."""
        return max(node.running.score.hysteresis._hold_ms for node in self.nodes if node.up)

    def _caught_up(self) -> bool:
        """Return whether there is a primary and every node has nearly caught up with the committed log."""
        behind = len(self.invariants.ledger) - 20
        return all(node.up and node.running.local.commit >= behind for node in self.nodes) and any(
            node.up and node.running.role == "primary" for node in self.nodes
        )

    def _describe_nodes(self) -> str:
        return "; ".join(
            f"{node.name} {node.running.role} commit {node.running.local.commit} {node.explained_score}"
            for node in self.nodes
            if node.up
        )


def _is_alone(node: Node) -> bool:
    members = node.running.local.committed_members
    return members is not None and members.members == (node.running.local.member,)


def run(seed: int, trace: bool = False, steer: Profile | None = None) -> Outcome:
    return Simulation(seed, trace, steer).run()


def run_without_history(seed: int, steer: Profile | None = None) -> Outcome:
    """Run a seed and return its outcome without the history, which would use much memory over many runs."""
    return run(seed, steer=steer)._replace(history=[])
