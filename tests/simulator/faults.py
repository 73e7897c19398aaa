"""Faults of processes, disks, links and clocks, and changes of Corosync's node list.

tests/simulator/budget.py limits how much may be broken at once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from simulator.clock import SPEEDS
from simulator.network import RELIABLE
from simulator.node import CRASH_POINTS, Node
from simulator.sequences import Sequences

if TYPE_CHECKING:
    from simulator.simulation import Simulation

PUB_CAPACITIES = (0, 0, 3, 30)  # messages that a publisher still queues for a subscriber that does not read
LEAP_MS_MAX = 3_000
POWER_OFF_MS_MAX = 4_000


class Faults:
    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        rng = sim.rng
        self.max_ms = rng.choice(sim.profile.faults_ms)
        self.quality = rng.choice(sim.profile.link_qualities)
        for node in sim.nodes:
            node.clock.change(0, speed=rng.choice(SPEEDS), leap_ms=rng.randrange(1_000_000))
        sim.after(rng.choice((0, 700)), self.step)
        if sim.profile.sequences and rng.random() < sim.profile.sequences:
            self.max_ms *= 4  # otherwise few sequences would complete
            Sequences(sim).begin()

    def step(self) -> None:
        if not self.sim.chaos:
            return
        rng, profile = self.sim.rng, self.sim.profile
        if rng.random() < profile.lists:
            self.change_nodes() if rng.random() < 0.1 else self.sim.operators.change()
        elif profile.power and rng.random() < profile.power:
            self._power_off(self._victim())
        elif rng.random() < profile.wipes:
            self._lose_disk()
        else:
            self.inject(self._victim())
        self.sim.after(rng.randrange(self.max_ms), self.step)

    def _victim(self) -> Node:
        rng, nodes = self.sim.rng, self.sim.nodes
        leaders = [node for node in nodes if node.replica and (node.replica.primary or node.replica.candidate)]
        if leaders and rng.random() < self.sim.profile.primary_bias:
            return rng.choice(leaders)
        return rng.choice(nodes)

    def inject(self, node: Node) -> None:
        sim, rng = self.sim, self.sim.rng
        chance = rng.random()
        if chance < 0.3:
            node.armed = rng.choice(CRASH_POINTS)  # it is counted when the process dies there
        elif chance < 0.4:
            if node.up:
                sim.count("crash")
                node.crash()
                sim.after(sim.random_duration_ms(2_000), node.start)
        elif chance < 0.5:
            sim.count("pause")
            node.paused_until_ms = sim.now + sim.random_duration_ms(2_500)
        elif chance < 0.7:
            self._cut(node)
        elif chance < 0.8:
            self._fill_queues(node)
        elif chance < 0.88:
            self._inject_disk_fault(node)
        elif chance < 0.93:
            sim.count("clock")
            node.clock.change(sim.now, speed=rng.choice(SPEEDS), leap_ms=rng.choice((0, rng.randrange(LEAP_MS_MAX))))
        else:
            sim.count("link quality")
            sim.network.quality = rng.choice((RELIABLE, self.quality, self.quality))

    def _power_off(self, node: Node) -> None:
        if not all(other.up for other in self.sim.nodes) and self.sim.rng.random() < 0.7:
            return  # usually one at a time: if both are down, neither continues alone
        self.sim.count("power off")
        node.crash()
        self.sim.after(self.sim.rng.randrange(POWER_OFF_MS_MAX), node.start)

    # --- Links ---

    def _cut(self, node: Node) -> None:
        sim = self.sim
        kind = sim.rng.choice(("in", "out", "both", "both"))
        sim.count(f"cut {kind}")
        sim.network.isolate(node.name, sim.names, kind != "out", kind != "in")
        sim.after(sim.random_duration_ms(2_500), self.heal, node.name)

    def heal(self, name: str) -> None:
        network = self.sim.network
        network.cuts = {cut: None for cut in network.cuts if name not in cut}

    def _fill_queues(self, node: Node) -> None:
        """Simulate that one subscriber of the node, or all of them, cannot keep up."""
        sim, rng = self.sim, self.sim.rng
        sim.count("PUB at its high-water mark")
        others = [name for name in sim.names if name != node.name]
        until_ms = sim.now + sim.random_duration_ms(1_500)
        for name in others if rng.random() < 0.5 else others[:1]:
            sim.network.fill(node.name, name, rng.choice(PUB_CAPACITIES), until_ms)

    # --- Disks ---

    def _inject_disk_fault(self, node: Node) -> None:
        """Inject a full disk or an I/O error, without losing data.

        A failed save terminates the process, and may or may not have taken effect.
        """
        sim, rng = self.sim, self.sim.rng
        chance = rng.random()
        if chance < 0.5:
            sim.count("disk nearly full")
            node.low_space_until_ms = sim.now + sim.random_duration_ms(3_000)
        else:
            sim.count("disk error")
            node.armed = rng.choice(("save", "saved"))
            node.unreadable_until_ms = sim.now + sim.random_duration_ms(2_000)

    def _lose_disk(self) -> None:
        sim = self.sim
        node, chance = sim.rng.choice(sim.nodes), sim.rng.random()
        if chance < 0.4:
            able = [node for node in sim.nodes if sim.budget.may_roll_back(node)]
            if able:
                self._lose(sim.rng.choice(able), "disk rolled back", Node.roll_back)
            if sim.invariants.members is not None:
                for node in sim.nodes:
                    node.image = node.image or node.disk.copy()
        elif sim.budget.may_lose(node):
            if chance < 0.6:
                self._lose(node, "disk damaged", Node.damage)
            else:
                self._lose(node, "disk lost", Node.wipe)

    def _lose(self, node: Node, what: str, lose: Callable[[Node], None]) -> None:
        self.sim.count(what)
        lose(node)
        for other in self.sim.nodes:
            # A paused node may still hold a change that was requested before this disk was lost.
            other.drop_pending_changes()
        self.sim.after(self.sim.random_duration_ms(2_000), node.start)

    # --- Corosync ---

    def change_nodes(self) -> None:
        """Remove a node from Corosync's node list, or add it back. The other nodes learn of it a little later."""
        sim, rng = self.sim, self.sim.rng
        name = rng.choice(sim.names)
        if name in sim.corosync and not sim.budget.has_data_without(sim.node(name)):
            return
        sim.count("Corosync's nodes changed")
        if name in sim.corosync:
            sim.node(name).crash()
        sim.corosync = sorted({*sim.corosync} ^ {name})
        for node in sim.nodes:
            sim.after(rng.randrange(300), node.update_node_list)
        if name in sim.corosync:
            sim.node(name).start()
