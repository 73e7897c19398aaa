"""A game on hardware that limps. tests/simulator/limping.py has the faults, and the oracle for the service.

The search has no guardian, so only the simulator judges kills (tests/simulator/shell/limping.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

from simulator.limping import STEP_MS, Connections, Limp, ServiceOracle
from simulator.node import NEVER

from food.core.raft.messages import Append, Heartbeat
from food.core.state.leases import ITERATION_MS_MAX
from search.actions import Action, action, perform
from search.end_games import end_game
from search.harm import PoorService
from search.node import Node
from search.world import World

DURATIONS_MS = (1_500, 3_000, 8_000)
WRITE_INTERVALS_MS = (200, 700)
REPAIR_SHARE = 0.6  # of the games; the others go on with a failover in the middle of the fault


def limping_game(world: World, rng: Random) -> Iterator[Action]:
    """Let the hardware limp. Then either repair it and expect the second copy back, or lose a node."""
    limp = Limp.draw(rng)
    duration_ms = limp.backup_stall_ms or rng.choice(DURATIONS_MS)
    is_repaired = rng.random() < REPAIR_SHARE
    yield "limp", "n2", tuple(limp), duration_ms, rng.choice(WRITE_INTERVALS_MS), is_repaired, rng.randrange(1_000)
    yield from end_game(world, rng)


@action
def limp(backup: Node, fault: tuple, duration_ms: int, write_interval_ms: int, is_repaired: bool, seed: int) -> None:
    """Run a healthy cluster with a fault, which has the fields of `Limp`, and raise PoorService if it serves badly."""
    world = backup.world
    if not world.expects_takeover or not all(node.is_up for node in world.nodes.values()) or not backup.core.backup:
        return
    run = _LimpingRun(backup, Limp(*fault), write_interval_ms, Random(seed))
    while run.now_ms < duration_ms:
        run.step()
    run.repair()
    while is_repaired and not run.has_recovered():
        run.step()
    run.finish()


class _LimpingRun:
    """A world with a common clock, in which each save and each message takes its time."""

    def __init__(self, backup: Node, limp: Limp, write_interval_ms: int, rng: Random) -> None:
        self._world = world = backup.world
        self._nodes = list(world.nodes.values())
        self._write_interval_ms = write_interval_ms
        self._oracle = ServiceOracle(limp)
        self._connections = Connections(rng)
        self._connections.impair(backup.name, limp)
        self._acknowledged_count = len(world.clients.writes)
        self._clients: set[Node] = set()  # the nodes at which a write waits for the next iteration
        self.now_ms = 0
        self._ticked_ms = dict.fromkeys(self._nodes, 0)
        primary = world.nodes[backup.core.backup.primary.node]
        self._sync_ms = {primary: limp.primary_sync_ms, backup: limp.backup_sync_ms}
        self._busy_until_ms = {primary: limp.primary_stall_ms, backup: limp.backup_stall_ms}

    def step(self) -> None:
        self.now_ms += STEP_MS
        if self.now_ms % self._write_interval_ms == 0:
            self._oracle.on_write_sent(self.now_ms)
            self._clients.update(node for node in self._nodes if node.leads)
        for node in self._nodes:
            if node.is_up and self.now_ms >= self._busy_until_ms.get(node, 0):
                self._run_iteration(node)
        if len(self._world.clients.writes) > self._acknowledged_count:
            self._acknowledged_count = len(self._world.clients.writes)
            self._oracle.on_write_acknowledged()
        if problem := self._oracle.judge([node.core for node in self._nodes if node.is_up], self.now_ms):
            raise PoorService(problem)

    def _run_iteration(self, node: Node) -> None:
        """Let a node handle what has arrived. If it saves anything, it is then busy for one sync."""
        world = self._world
        disk = node.disk
        saved = (disk.last, disk.promise)
        arrived = self._connections.receive(node.name, self.now_ms)
        for envelope in arrived:
            node.inbox[envelope[0].node].append(envelope)
        for sender in node.peers:
            if node.inbox[sender]:
                perform(world, ("receive", node.name, sender, len(arrived)))
        if node in self._clients:
            self._clients.remove(node)
            perform(world, ("write", node.name))
        passed_ms = min(self.now_ms - self._ticked_ms[node], ITERATION_MS_MAX)  # as in food/daemon/clock.py
        self._ticked_ms[node] = self.now_ms
        perform(world, ("tick", node.name, passed_ms))
        if node.wanted_check:
            perform(world, ("check_peer", node.name, node.wanted_check))
        if node.witness_calls:
            perform(world, ("call_witness", node.name))
        if saved != (disk.last, disk.promise):
            sync_ms = self._sync_ms.get(node, 0)
            self._busy_until_ms[node] = self.now_ms + sync_ms
            if node.core.environment.sync_ms != sync_ms:
                node.override(sync_ms=sync_ms)
        self._send(node)

    def _send(self, node: Node) -> None:
        """Move a node's new messages to the connections. Only those that it publishes leave before its save ends."""
        for peer in node.peers:
            queue = self._world.nodes[peer].inbox[node.name]
            for sender, message in queue:
                is_published = isinstance(message, Append | Heartbeat)
                leaves_ms = self.now_ms if is_published else max(self.now_ms, self._busy_until_ms.get(node, 0))
                self._connections.send(sender, peer, message, leaves_ms, is_published=is_published)
            queue.clear()

    def repair(self) -> None:
        self._sync_ms = {}
        self._connections.impair("", Limp())
        self._oracle.repaired_ms = max(self.now_ms, self._connections.last_arrival_ms)

    def has_recovered(self) -> bool:
        """Return whether every node is a member again, and a write has succeeded. The oracle bounds that wait."""
        members = self._world.configuration.member_count
        return not self._oracle.has_waiting_write and all(len(node.local.voters) == members for node in self._nodes)

    def finish(self) -> None:
        """Leave the messages in flight, so that a failover can meet them."""
        for node in self._nodes:
            node.override(sync_ms=0)
            for envelope in self._connections.receive(node.name, NEVER):
                node.inbox[envelope[0].node].append(envelope)
