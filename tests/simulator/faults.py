"""Faults of processes, disks, links and clocks, and changes of Corosync's node list.

tests/simulator/budget.py limits how much may be broken at once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from simulator.clock import SPEEDS
from simulator.network import FAIR
from simulator.node import CRASH_POINTS, Node
from simulator.sequences import Sequences

if TYPE_CHECKING:
    from simulator.simulation import Simulation

PUB_ROOM = (0, 0, 3, 30)  # messages that a publisher still queues for a subscriber that does not read
LEAP_MS_MAX = 3_000
POWER_OFF_MS_MAX = 4_000


class Faults:
    def __init__(self, world: Simulation) -> None:
        self.world = world
        rng = world.rng
        self.max_ms = rng.choice(world.profile.faults_ms)
        self.weather = rng.choice(world.profile.weathers)
        for node in world.nodes:
            node.clock.change(0, speed=rng.choice(SPEEDS), leap_ms=rng.randrange(1_000_000))
        world.after(rng.choice((0, 700)), self.step)
        if world.profile.sequences and rng.random() < world.profile.sequences:
            self.max_ms *= 4  # otherwise few sequences would complete
            Sequences(world).begin()

    def step(self) -> None:
        if not self.world.chaos:
            return
        rng, profile = self.world.rng, self.world.profile
        if rng.random() < profile.lists:
            self.change_nodes() if rng.random() < 0.1 else self.world.operators.change()
        elif profile.power and rng.random() < profile.power:
            self._switch_off(self._victim())
        elif rng.random() < profile.wipes:
            self._lose_disk()
        else:
            self.harm(self._victim())
        self.world.after(rng.randrange(self.max_ms), self.step)

    def _victim(self) -> Node:
        rng, nodes = self.world.rng, self.world.nodes
        leaders = [node for node in nodes if node.replica and (node.replica.primary or node.replica.candidate)]
        if leaders and rng.random() < self.world.profile.strike:
            return rng.choice(leaders)
        return rng.choice(nodes)

    def harm(self, node: Node) -> None:
        world, rng = self.world, self.world.rng
        chance = rng.random()
        if chance < 0.3:
            node.armed = rng.choice(CRASH_POINTS)  # it is counted when the process dies there
        elif chance < 0.4:
            if node.up:
                world.count("crash")
                node.crash()
                world.after(world.mostly_short(2_000), node.start)
        elif chance < 0.5:
            world.count("pause")
            node.paused_until_ms = world.now + world.mostly_short(2_500)
        elif chance < 0.7:
            self._cut(node)
        elif chance < 0.8:
            self._fill_queues(node)
        elif chance < 0.88:
            self._harm_disk(node)
        elif chance < 0.93:
            world.count("clock")
            node.clock.change(world.now, speed=rng.choice(SPEEDS), leap_ms=rng.choice((0, rng.randrange(LEAP_MS_MAX))))
        else:
            world.count("weather")
            world.network.weather = rng.choice((FAIR, self.weather, self.weather))

    def _switch_off(self, node: Node) -> None:
        if not all(other.up for other in self.world.nodes) and self.world.rng.random() < 0.7:
            return  # usually one at a time: if both are down, neither continues alone
        self.world.count("power off")
        node.crash()
        self.world.after(self.world.rng.randrange(POWER_OFF_MS_MAX), node.start)

    # --- Links ---

    def _cut(self, node: Node) -> None:
        world = self.world
        kind = world.rng.choice(("in", "out", "both", "both"))
        world.count(f"cut {kind}")
        world.network.isolate(node.name, world.names, kind != "out", kind != "in")
        world.after(world.mostly_short(2_500), self.heal, node.name)

    def heal(self, name: str) -> None:
        network = self.world.network
        network.cuts = {cut: None for cut in network.cuts if name not in cut}

    def _fill_queues(self, node: Node) -> None:
        """Simulate that one subscriber of the node, or all of them, cannot keep up."""
        world, rng = self.world, self.world.rng
        world.count("PUB at its high-water mark")
        others = [name for name in world.names if name != node.name]
        until_ms = world.now + world.mostly_short(1_500)
        for name in others if rng.random() < 0.5 else others[:1]:
            world.network.fill(node.name, name, rng.choice(PUB_ROOM), until_ms)

    # --- Disks ---

    def _harm_disk(self, node: Node) -> None:
        """Inject a full disk or an I/O error, without losing data.

        A failed save terminates the process, and may or may not have taken effect.
        """
        world, rng = self.world, self.world.rng
        chance = rng.random()
        if chance < 0.5:
            world.count("disk nearly full")
            node.short_until_ms = world.now + world.mostly_short(3_000)
        else:
            world.count("disk error")
            node.armed = rng.choice(("save", "saved"))
            node.unreadable_until_ms = world.now + world.mostly_short(2_000)

    def _lose_disk(self) -> None:
        world = self.world
        node, chance = world.rng.choice(world.nodes), world.rng.random()
        if chance < 0.4:
            able = [node for node in world.nodes if world.budget.may_roll_back(node)]
            if able:
                self._lose(world.rng.choice(able), "disk rolled back", Node.roll_back)
            if world.watch.members is not None:
                for node in world.nodes:
                    node.image = node.image or node.disk.copy()
        elif world.budget.may_lose(node):
            if chance < 0.6:
                self._lose(node, "disk damaged", Node.damage)
            else:
                self._lose(node, "disk lost", Node.wipe)

    def _lose(self, node: Node, what: str, way: Callable[[Node], None]) -> None:
        self.world.count(what)
        way(node)
        for other in self.world.nodes:
            other.forget_changes()  # a paused node may still hold a change that was requested before this disk was lost
        self.world.after(self.world.mostly_short(2_000), node.start)

    # --- Corosync ---

    def change_nodes(self) -> None:
        """Remove a node from Corosync's node list, or add it back. The other nodes learn of it a little later."""
        world, rng = self.world, self.world.rng
        name = rng.choice(world.names)
        if name in world.corosync and not world.budget.data_left(world.node(name)):
            return
        world.count("Corosync's nodes changed")
        if name in world.corosync:
            world.node(name).crash()
        world.corosync = sorted({*world.corosync} ^ {name})
        for node in world.nodes:
            world.after(rng.randrange(300), node.hear_of_nodes)
        if name in world.corosync:
            world.node(name).start()
