"""Sequences of false reports about one of two members that have no witness (protocol.md, T8 to T13).

Such reports can lose writes, so tests/search, which judges only what clients see, cannot make them. Each sequence waits
for the critical moment and randomizes the rest. The other faults and the cluster manager's mistakes continue meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING

from food.core.raft.membership import MembershipChange
from food.core.raft.messages import MemberList
from simulator.node import Node

if TYPE_CHECKING:
    from simulator.simulation import Simulation

Steps = Iterator[int]  # yields how many milliseconds to wait
POLL_MS = 10
TIMEOUT_MS = 2_500  # another fault may intervene, so that the awaited moment never comes
OFF_MS = 3_000  # long enough for the peer to continue alone


class Sequences:
    def __init__(self, sim: Simulation) -> None:
        self._sim, self._rng = sim, sim.rng

    def begin(self) -> None:
        self._advance(self._one_after_another())

    def _advance(self, steps: Steps) -> None:
        if self._sim.chaos:
            self._sim.after(next(steps), self._advance, steps)

    def _one_after_another(self) -> Steps:
        sim, rng = self._sim, self._rng
        sequences = (
            self._frozen_and_reported_as_fenced,
            self._frozen_and_reported_as_fenced,
            self._old_status_during_partition,
            self._false_fencing_report,
        )
        while True:
            yield rng.randrange(50, 300)
            members = sim.invariants.members
            if members is None:
                continue
            if len(members.members) > 2:  # the node that is removed stays, as a learner
                sim.operators.send(MembershipChange(members.number, "remove", rng.choice(members.members), False), 0)
            elif two := self._paired(members):
                yield from rng.choice(sequences)(*two)

    def _paired(self, members: MemberList) -> tuple[Node, Node] | None:
        """Return the primary and its backup if each could continue without the other, else None."""
        nodes = [self._sim.node(member.node) for member in members.members]
        if len(nodes) != 2 or not all(node.up and node.running.peer_checks.could_continue_alone() for node in nodes):
            return None
        backup, primary = sorted(nodes, key=lambda node: node.running.role == "primary")
        return (primary, backup) if primary.running.role == "primary" else None

    # --- The sequences ---

    def _frozen_and_reported_as_fenced(self, primary: Node, backup: Node) -> Steps:
        """Suspend a machine, report it as fenced, and resume it. Its peer may have exited by then."""
        sim, rng = self._sim, self._rng
        victim, survivor = rng.sample((primary, backup), 2)
        sim.count("frozen and reported as fenced")
        victim.frozen, began_ms = True, sim.now
        sim.cluster.lose(victim.name)
        if rng.random() < 0.7:  # otherwise its sockets buffer incoming messages
            sim.network.isolate(victim.name, sim.names, True, True)
        yield rng.randrange(700)
        if not victim.frozen:
            return
        sim.cluster.report_false_fencing(victim)
        if rng.random() < 0.7:
            yield from self._until(lambda: _voters(survivor) == 1)
        yield rng.randrange(500)
        sim.faults.heal(victim.name)
        fate = rng.choice(("lives", "lives", "dies", "is stopped", "dies soon"))
        if fate == "is stopped":
            survivor.stop()
        if fate in ("dies", "is stopped"):
            self._power_off(survivor, OFF_MS)
            yield rng.randrange(300)
        if fate == "dies soon":  # the victim gets the survivor's poll replies, but none of its writes
            sim.network.fill(survivor.name, victim.name, 0, sim.now + 1_000)
        victim.thaw((sim.now - began_ms) / 1000 if rng.random() < 0.7 else 0)
        sim.cluster.join(victim.name)
        if fate == "dies soon":
            yield rng.randrange(600)
            self._power_off(survivor, OFF_MS)
        elif fate == "lives":
            yield from self._partition_later(victim)
        yield rng.randrange(OFF_MS)
        sim.cluster.start_pacemaker(victim.name)

    def _old_status_during_partition(self, primary: Node, backup: Node) -> Steps:
        """Isolate a node, and while writes wait, push a saved configuration along with its old status section."""
        sim, rng = self._sim, self._rng
        node = rng.choice((primary, backup))
        sim.network.isolate(node.name, sim.names, True, True)
        for _ in range(4):
            yield rng.randrange(200, 600)
            sim.count("old status pushed")
            sim.cluster.push_old_status(node.name, rng.randrange(300))
        sim.faults.heal(node.name)

    def _false_fencing_report(self, primary: Node, backup: Node) -> Steps:
        """Report a node as fenced while Corosync and food keep running.

        This happens if its Pacemaker is killed and the fence agent reports success without acting.
        """
        sim, rng = self._sim, self._rng
        victim = rng.choice((primary, backup))
        sim.count("reported as fenced while in Corosync")
        sim.cluster.report_false_fencing(victim)
        sim.network.isolate(victim.name, sim.names, True, True)
        yield rng.randrange(700, 1_500)
        sim.faults.heal(victim.name)
        yield from self._partition_later(victim)
        sim.cluster.start_pacemaker(victim.name)

    # --- Building blocks ---

    def _partition_later(self, node: Node) -> Steps:
        """Isolate a node after it has had time to reply again. Nobody fences it, because Pacemaker considers it off."""
        sim = self._sim
        yield self._rng.randrange(1_500)
        sim.count("partition after a false report")
        sim.cluster.lose(node.name)
        sim.network.isolate(node.name, sim.names, True, True)
        yield self._rng.randrange(700, 1_500)
        sim.faults.heal(node.name)
        sim.cluster.join(node.name)

    def _power_off(self, node: Node, off_ms: int) -> None:
        node.crash()
        self._sim.after(off_ms, node.start)

    def _until(self, reached: Callable[[], bool]) -> Generator[int, None, bool]:
        for _ in range(TIMEOUT_MS // POLL_MS):
            if reached():
                return True
            yield POLL_MS
        return False


def _voters(node: Node) -> int:
    return len(node.running.local.voters) if node.up else 0
