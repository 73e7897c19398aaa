"""Outages of one node at a time, through which a cluster with the takeover must keep serving.

The node may fail and return a few times before it is lost for good. Pacemaker promotes nobody until it has fenced a
node, and may be slow to do that. The clients alone are the judges: a put must succeed soon after each fault, and at all
times until the fencing has ended.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from support.setups import TAKEOVER_MS

from simulator.clients import Behavior, Client, Clients
from simulator.fence_race import STEP_MS, Fencers
from simulator.node import NEVER, TICK_MS, Node

if TYPE_CHECKING:
    from simulator.setup_runs import OutageRun

OUTAGES = 3
WRITE_WITHIN_MS = 5 * TAKEOVER_MS  # Excuse.SHORT_PAUSE, and the clients' retries
RECOVER_WITHIN_MS = 20_000
SETTLE_MS = 1_500  # for the scores
DELAY_MS_MAX = 30_000  # of a DC that waits for another resource, or of a first fence device that hangs
TCP_WINDOW_MS = 400  # without acknowledgments, a connection soon stops sending
TRANSIENT_FAULTS = ("stall", "cut link", "isolation", "receives nothing")
LASTING_FAULTS = ("power loss", "killed daemon", *TRANSIENT_FAULTS)


class InformedClient(Client):
    """A client that prefers the primary of the newest epoch, so that its own guesses add no pause."""

    def _guess_primary(self) -> None:
        if primaries := [node for node in self.sim.nodes if node.up and node.running.primary]:
            self.target = max(primaries, key=lambda node: node.running.primary.epoch).name


class InformedClients(Clients):
    def _new(self, number: int) -> Client:
        return InformedClient(self, number, Behavior(step_ms=120))


class Outages:
    def __init__(self, sim: OutageRun) -> None:
        self._sim, self._rng = sim, sim.rng

    def run(self) -> None:
        for _ in range(OUTAGES):
            self._recover()
            self._outage()
        self._recover()

    def _recover(self) -> None:
        sim = self._sim
        sim.manager.is_busy = False
        for node in sim.nodes:
            node.low_space_until_ms = 0
        sim._restore_nodes()
        sim._must_within(RECOVER_WITHIN_MS // TICK_MS, self._is_healthy, "the cluster does not recover")

    def _is_healthy(self) -> bool:
        nodes = self._sim.nodes
        if not all(node.up and node.running.desired_score.score and self._is_dispensable(node) for node in nodes):
            return False
        return any(node.promoted and node.running.role == "primary" for node in nodes)

    def _outage(self) -> None:
        sim, rng = self._sim, self._rng
        (primary,) = (node for node in sim.nodes if node.running.primary)
        victim = primary if rng.random() < 0.7 else rng.choice(sim.nodes)
        if len(sim.nodes) > 2 and rng.random() < 0.3:
            sim.count("disk nearly full")
            rng.choice([node for node in sim.nodes if node is not primary]).low_space_until_ms = NEVER
        self._wait(SETTLE_MS + rng.randrange(500))
        sim.manager.is_busy = True
        for _ in range(rng.randrange(3)):
            duration_ms = rng.randrange(TAKEOVER_MS // 2, 3 * TAKEOVER_MS)
            self._strike(victim, rng.choice(TRANSIENT_FAULTS), duration_ms)
            self._wait(duration_ms)
            sim.faults.heal(victim.name)
            self._await_next_fault(victim)
        if rng.random() < 0.3:
            self._wait(sim.kernels.lie(rng.choice(sim.nodes)))
            self._must_write("after a false verdict")
            self._await_next_fault(victim)
        fault = rng.choice(LASTING_FAULTS)
        self._strike(victim, fault, NEVER)
        self._must_write(f"after the fault '{fault}' of {victim.name}")
        if len(sim.nodes) == 2:
            self._race_to_fence()
        else:
            victim.crash()
        sim.manager.is_busy = False
        self._must_write("after the fencing")

    def _strike(self, victim: Node, fault: str, duration_ms: int) -> None:
        sim = self._sim
        sim.count(fault)
        sim.note(victim.name, fault)
        if fault in ("power loss", "killed daemon"):
            sim.kernels.has_power[victim.name] = fault == "killed daemon"
            victim.crash()
        elif fault == "stall":
            victim.paused_until_ms = sim.now + duration_ms
        else:
            others = sim.names if fault == "cut link" else [*sim.names, "witness"]
            if fault == "receives nothing":
                sim.network.isolate(victim.name, others, inward=True, outward=False)
                self._wait(TCP_WINDOW_MS)
            sim.network.isolate(victim.name, others, inward=True, outward=True)

    def _await_next_fault(self, victim: Node) -> None:
        """Wait for a random number of role changes. Elections are so short that random times would miss them."""
        sim = self._sim
        for _ in range(self._rng.randrange(6)):
            roles = self._roles()
            sim._until(sim.now + self._rng.randrange(TAKEOVER_MS), lambda roles=roles: self._roles() != roles)
        sim._must_within(RECOVER_WITHIN_MS // TICK_MS, lambda: self._is_dispensable(victim), "a node does not rejoin")

    def _roles(self) -> list[str]:
        return [node.running.role for node in self._sim.nodes]

    def _is_dispensable(self, node: Node) -> bool:
        """Return whether the others may continue without this node. One of two needs the right to (T19, T21).

        An earlier fault would have Excuse.SECOND_FAULT or Excuse.PENDING_MEMBERSHIP.
        """
        sim, members = self._sim, self._sim.invariants.members
        if members is None or not all(other.up for other in sim.nodes):
            return False
        if len(sim.nodes) > 2:
            return True
        if len(members.members) == 1:
            return node.disk.member not in members.members
        if not members.witness or sim.witnesses.claimant(members):
            return False
        # Until a poll has paired both nodes, and neither is about to claim, the pair has not recovered.
        if any(not n.running.pair.paired_peer() or n.running.takeover.is_peer_suspected for n in sim.nodes):
            return False
        return all(
            n.disk.members == members and n.running.local.metadata.confirmed.number == members.number for n in sim.nodes
        )

    def _race_to_fence(self) -> None:
        """Let each node that runs fence its peer, through the gate, until one is off and no device is at work."""
        sim, fencers = self._sim, Fencers(self._sim)
        running = [node.name for node in sim.nodes if node.up and node.paused_until_ms <= sim.now]
        begins_ms = {name: sim.now + self._delay_ms() for name in running}
        while not fencers.off or any(fencing.is_pending for fencing in fencers.fencings.values()):
            for name in running:
                if sim.now >= begins_ms[name] and name not in fencers.fencings:
                    fencers.request_fencing(name, hangs_ms=self._delay_ms())
            self._wait(STEP_MS)
            fencers.advance()
            if not self._has_put_since(sim.now - WRITE_WITHIN_MS):
                self._must_write("during the fencing", within_ms=0)

    def _delay_ms(self) -> int:
        sim = self._sim
        is_race = all(node.up and node.paused_until_ms <= sim.now for node in sim.nodes)
        return self._rng.randrange(self._rng.choice((1_000, DELAY_MS_MAX)) if is_race else 1_000)

    def _wait(self, duration_ms: int) -> None:
        self._sim._until(self._sim.now + duration_ms, lambda: False)

    def _must_write(self, when: str, within_ms: int = WRITE_WITHIN_MS) -> None:
        since_ms = self._sim.now + TICK_MS
        self._sim._must_within(within_ms // TICK_MS, lambda: self._has_put_since(since_ms), f"no put succeeds {when}")

    def _has_put_since(self, since_ms: int) -> bool:
        return self._sim.clients.history.last_put_ms >= since_ms
