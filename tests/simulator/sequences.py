"""Fault sequences that endanger a two-member cluster only in a specific order and in quick succession.

Independent random faults hardly ever produce that order. Each sequence waits for the critical moment and randomizes the
rest: which node, how long, which messages. The other faults and the cluster manager's mistakes continue meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING

from food.core.raft.membership import MembershipChange
from food.core.raft.messages import Ack, MemberList, Poll, PollReply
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
            self._membership_change_during_partition,
            self._restart_with_lost_replies,
            self._pacemaker_stops_during_partition,
            self._survivor_dies_during_rejoin,
            self._rejoin_without_ack,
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
        if len(nodes) != 2 or not all(node.up and node.running.pair.can_take_over() for node in nodes):
            return None
        backup, primary = sorted(nodes, key=lambda node: node.running.role == "primary")
        return (primary, backup) if primary.running.role == "primary" else None

    # --- The sequences ---

    def _membership_change_during_partition(self, primary: Node, backup: Node) -> Steps:
        """Remove the backup or add a learner while the backup is isolated, then power off one of the pair."""
        sim, rng = self._sim, self._rng
        members = primary.running.local.log.members
        assert members is not None
        changes = [MembershipChange(members.number, "remove", backup.disk.member, False)]
        changes += [
            MembershipChange(members.number, "add", n.disk.member, False)
            for n in sim.nodes
            if n not in (primary, backup)
        ]
        sim.network.isolate(backup.name, sim.names, True, rng.random() < 0.7)
        sim.operators.send(rng.choice(changes), rng.randrange(300))
        yield rng.randrange(1_000)
        sim.count("death after a membership change during a partition")
        self._power_off(rng.choice((primary, primary, backup)), rng.randrange(OFF_MS))
        yield rng.randrange(OFF_MS)
        sim.faults.heal(backup.name)

    def _restart_with_lost_replies(self, primary: Node, backup: Node) -> Steps:
        """Restart a node so that its new polls arrive, its replies do not, and its former polls arrive late."""
        network, rng = self._sim.network, self._rng
        node = rng.choice((primary, backup))
        network.hold(node.name, Poll)
        yield rng.randrange(500)
        late = network.release(node.name, Poll)
        network.hold(node.name, PollReply)
        self._sim.count("restart with lost replies")
        rng.choice((node.stop, node.crash))()
        self._sim.after(rng.randrange(300), node.start)
        for held in late:
            self._sim.after(rng.randrange(1_500), self._sim.node(held.target).take, held.item)
        yield rng.randrange(OFF_MS)
        network.release(node.name, PollReply)

    def _pacemaker_stops_during_partition(self, primary: Node, backup: Node) -> Steps:
        """Stop Pacemaker on a node and isolate it, so that it seems dead although food is running."""
        sim, rng = self._sim, self._rng
        node = rng.choice((primary, backup))
        sim.cluster.stop_pacemaker(node.name)
        sim.network.isolate(node.name, sim.names, True, True)
        yield rng.randrange(500, 2_000)
        sim.faults.heal(node.name)

    def _survivor_dies_during_rejoin(self, primary: Node, backup: Node) -> Steps:
        """Power off the survivor when its peer returns without the entries that were written alone.

        The returning node may receive nothing but replies addressed to its former process.
        """
        sim, network, rng = self._sim, self._sim.network, self._rng
        away, survivor = rng.sample((primary, backup), 2)
        network.hold(survivor.name, PollReply)
        yield rng.randrange(400)
        late = network.release(survivor.name, PollReply)
        if not (yield from self._outlive(survivor, away)):
            return
        hears = rng.choice(("everything", "replies", "old replies"))
        if hears == "replies":  # what the survivor publishes is dropped
            network.fill(survivor.name, away.name, 0, sim.now + OFF_MS)
        elif hears == "old replies":
            network.isolate(away.name, sim.names, True, True)
        away.start()
        for held in late:
            sim.after(rng.randrange(200), sim.node(held.target).take, held.item)
        yield rng.randrange(1_000)
        sim.count("death during a rejoin")
        self._power_off(survivor, OFF_MS)
        sim.faults.heal(away.name)
        yield OFF_MS

    def _rejoin_without_ack(self, primary: Node, backup: Node) -> Steps:
        """Let the survivor readmit its peer, revert that for lack of an acknowledgement, and then die."""
        sim, network, rng = self._sim, self._sim.network, self._rng
        away, survivor = rng.sample((primary, backup), 2)
        if not (yield from self._outlive(survivor, away)):
            return
        away.start()
        if not (yield from self._until(lambda: _voters(survivor) == 2, poll_ms=1)):
            return
        yield rng.choice((0, 0, 100))  # after 100 ms the membership is committed, and must not be reverted
        network.hold(away.name, Ack)
        yield rng.randrange(700)
        network.isolate(away.name, sim.names, True, True)
        network.release(away.name, Ack)
        if (yield from self._until(lambda: _voters(survivor) == 1)):
            yield rng.randrange(200)
            sim.count("death after a reverted rejoin")
            self._power_off(survivor, OFF_MS)
        sim.faults.heal(away.name)
        yield OFF_MS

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

    def _outlive(self, survivor: Node, away: Node) -> Generator[int, None, bool]:
        """Power off a node, wait for its peer to continue alone and write, and return whether it did continue."""
        self._power_off(away, TIMEOUT_MS + 200)
        alone = yield from self._until(lambda: _voters(survivor) == 1)
        yield self._rng.randrange(200)
        return alone

    def _power_off(self, node: Node, off_ms: int) -> None:
        node.crash()
        self._sim.after(off_ms, node.start)

    def _until(self, reached: Callable[[], bool], poll_ms: int = POLL_MS) -> Generator[int, None, bool]:
        for _ in range(TIMEOUT_MS // poll_ms):
            if reached():
                return True
            yield poll_ms
        return False


def _voters(node: Node) -> int:
    return len(node.running.local.voters) if node.up else 0
