"""Simulated operators who change the membership, also at the wrong node, with stale, repeated or invalid requests.

They call Replica.change_members and Replica.bootstrap_cluster. They respect two of food's limitations: the membership
does not change just after a disk was lost (budget.py), and a subset of the nodes bootstraps only if no other node has
ever started.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from food.core.raft.membership import MembershipChange
from food.core.raft.messages import Member, MemberList
from food.core.state.machine import Result
from simulator.invariants import Violation
from simulator.node import Frame, Node

if TYPE_CHECKING:
    from simulator.simulation import Simulation

BOOTSTRAP_RETRY_MS = 300
DELAY_MS = 400  # the maximum delay of a repeated request
EXPECTED_STATUSES = (0, "busy", "refused", "list_changed", "behind", "not_primary", "unknown")


class OperatorRequest(NamedTuple):
    """An operator's request, which also identifies its reply."""

    change: MembershipChange | None
    names: tuple[str, ...] = ()


class Operators:
    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.requested_changes = sim.invariants.requested_changes = set()
        rng, names = sim.rng, sim.names
        self.bootstrap_nodes: tuple[str, ...] = ()
        if len(names) > 1 and rng.random() < sim.profile.partial_bootstrap:
            self.bootstrap_nodes = tuple(sorted(rng.sample(names, rng.randrange(1, len(names)))))
            sim.after(rng.randrange(BOOTSTRAP_RETRY_MS), self._request_bootstrap)

    # --- Membership changes ---

    def change(self) -> None:
        """Add or remove a random member, or remove a node that is away, based on a random node's membership."""
        sim, rng = self.sim, self.sim.rng
        views = [node.running.local.log.members for node in sim.nodes if node.replica]
        lists = [members for members in views if members]
        if not lists:
            return
        current = rng.choice(lists)
        here = [node.disk.member for node in sim.nodes]
        if rng.random() < 0.5:
            change = MembershipChange(current.number, "add", rng.choice(here), rng.random() < 0.2)
        else:
            away = [member for member in here if member.node in current.away]
            change = MembershipChange(
                current.number, "remove", rng.choice((*current.members, *away)), rng.random() < 0.2
            )
        self.send(change, rng.randrange(10))
        if rng.random() < 0.3:
            self.send(change, rng.randrange(DELAY_MS))

    def send(self, change: MembershipChange, delay_ms: int) -> None:
        self.requested_changes.add((change.number, change.op, change.member))
        sim = self.sim
        leaders = [node for node in sim.nodes if node.replica and node.replica.primary]
        target = sim.rng.choice(leaders if leaders and sim.rng.random() < 0.8 else sim.nodes)
        sim.after(delay_ms, self._arrive, target, change)

    def _arrive(self, target: Node, change: MembershipChange) -> None:
        if self.sim.budget.may_change_members():
            self.sim.count("member command")
            target.take(Frame(OperatorRequest(change), None, None, change=change))

    def on_reply(self, node: Node, request: OperatorRequest, result: Result) -> None:
        if result.status not in EXPECTED_STATUSES:
            raise Violation(f"unexpected reply to an operator: {result}")
        if result.status == 0 and request.change:
            self.sim.count("member command done")
            self.sim.invariants.on_membership_reply(node, request.change, result.value)

    # --- Bootstrap with a subset of the nodes ---

    def _request_bootstrap(self) -> None:
        """Send the list of bootstrap nodes to one of them. Repeat, because a node forgets it on restart."""
        sim, rng = self.sim, self.sim.rng
        others = [node for node in sim.nodes if node.name not in self.bootstrap_nodes]
        if sim.invariants.lists or any(node.disk.starts for node in others):
            return
        node = sim.node(rng.choice(self.bootstrap_nodes))
        node.take(Frame(OperatorRequest(None, self.bootstrap_nodes), None, None, names=self.bootstrap_nodes))
        sim.after(rng.randrange(BOOTSTRAP_RETRY_MS), self._request_bootstrap)

    def may_start(self, node: Node) -> bool:
        """Return whether the node may run. A node that is excluded from the bootstrap starts late."""
        if not self.bootstrap_nodes or node.name in self.bootstrap_nodes or self.sim.invariants.lists:
            return True
        return self.sim.now > self.sim.late_ms

    # --- After the faults: every node becomes a member again ---

    def repair(self) -> bool:
        """Do one step of `foodctl member replace` or `add`. Return True once every node's store is a voter."""
        sim = self.sim
        primaries = [node for node in sim.nodes if node.up and node.running.role == "primary"]
        if not primaries:
            return False
        current = primaries[0].running.local.log.members
        assert current is not None
        change = self._next_repair(current)
        if change:
            self.send(change, 0)
        return change is None and sim.invariants.members == current

    def bootstrap_all(self) -> None:
        """Tell all nodes to bootstrap the cluster together."""
        names = tuple(self.sim.names)
        for node in self.sim.nodes:
            node.take(Frame(OperatorRequest(None, names), None, None, names=names))

    def _next_repair(self, current: MemberList) -> MembershipChange | None:
        here = [node.disk.member for node in self.sim.nodes]
        lost: list[Member] = [member for member in current.members if member not in here]
        new = [member for member in here if member not in current.members]
        if lost:
            return MembershipChange(current.number, "remove", lost[0], False)
        return MembershipChange(current.number, "add", new[0], False) if new else None
