"""A simulated cluster manager that behaves like Pacemaker, or worse.

It may promote any node, or two at once. Its actions may be late, lost or aborted, and its scores may be stale. It sends
no notify action, because the daemon only logs those.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from food.conditions.catalog import Code
from food.core.failover.promotion_score import DesiredScore
from simulator.node import Node

if TYPE_CHECKING:
    from simulator.simulation import Simulation

DRAIN_MS, OFFER_MS = 200, 4_000
LATE_MS = 1_500  # the maximum delay of an action
NONE = DesiredScore(None, Code.STARTING())


class Manager:
    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.is_busy = False  # it waits for a fencing or for another resource
        self._seen: dict[str, DesiredScore] = {}  # by node: the newest score it has seen

    # --- Actions ---

    def promote(self, node: Node, budget_ms: int) -> None:
        if node.replica and not node.frozen:
            node.promoted = True
            self.sim.note(node.name, "action: promote")
            node.control(lambda: node.running.leadership.promote(node.now, node.now + budget_ms))
            node.schedule_iteration()

    def demote(self, node: Node) -> None:
        if node.replica and not node.frozen:
            self.sim.note(node.name, "action: demote")
            node.control(lambda: node.running.leadership.demote(node.now, DRAIN_MS, OFFER_MS))
            node.schedule_iteration()
        node.promoted = False

    # --- Steps ---

    def step(self) -> None:
        rng = self.sim.rng
        if not self.is_busy and rng.random() < self.sim.profile.hostile:
            self._misbehave()
        else:
            self.act_correctly(budget_ms=2_000)

    def act_correctly(self, budget_ms: int) -> None:
        """Promote the node with the best score, after demoting nodes that failed or lost their score."""
        if self.is_busy:
            return
        up = [node for node in self.sim.nodes if node.replica and not node.frozen]
        seen = {node.name: self._score_of(node) for node in up}
        scored = [node for node in up if seen[node.name].score is not None]
        for node in up:
            if node.running.leadership.deposed or (
                node.running.leadership.promoted and not node.promoted
            ):  # its monitor reports it
                self.demote(node)
        promoted = [node for node in up if node.promoted]
        for node in promoted:
            desired = seen[node.name]
            others = [other for other in scored if other is not node]
            unfit = desired.score is None and (not desired.if_replaceable or bool(others))
            if unfit and node.running.role != "candidate":
                self.demote(node)
        promoted = [node for node in up if node.promoted]
        for node in promoted[1:]:
            self.demote(node)
        if not promoted and scored and all(node.running.leadership.pacemaker_role == "backup" for node in up):
            best = max(scored, key=lambda node: (seen[node.name].score or 0, node.name))
            self.promote(best, budget_ms)

    def _score_of(self, node: Node) -> DesiredScore:
        """Return the score that the cluster manager sees. It is sometimes stale, even from before a restart."""
        if self.sim.chaos and self.sim.rng.random() < self.sim.profile.stale:
            self.sim.count("stale score")
            return self._seen.get(node.name, NONE)
        self._seen[node.name] = node.running.desired_score
        return node.running.desired_score

    def _misbehave(self) -> None:
        sim, rng = self.sim, self.sim.rng
        up = [node for node in sim.nodes if node.replica]
        if not up:
            return
        node, chance = rng.choice(up), rng.random()
        if chance < 0.3:
            sim.count("promoted anybody")
            self.promote(node, rng.randrange(100, 2_500))
        elif chance < 0.42:
            sim.count("promoted two at once")
            for other in rng.sample(up, min(2, len(up))):
                self.promote(other, rng.randrange(300, 2_500))
        elif chance < 0.5:
            sim.count("promoted twice")
            self.promote(node, rng.randrange(100, 2_000))
            self.promote(node, rng.randrange(100, 2_000))
        elif chance < 0.6:
            sim.count("demoted anybody")
            self.demote(node)
        elif chance < 0.68:
            sim.count("demote lost")
            node.promoted = False
        elif chance < 0.74:
            late = rng.choice((self.demote, self._promote_late))
            sim.count("demote late" if late == self.demote else "promote late")
            node.promoted = False
            sim.after(rng.randrange(LATE_MS), late, node)
        elif chance < 0.86:
            self._abort_action(node)
        else:
            sim.count("moved")
            for other in up:
                if other.promoted:
                    self.demote(other)
            self.promote(node, 2_000)

    def _promote_late(self, node: Node) -> None:
        self.promote(node, 1_000)

    def _abort_action(self, node: Node) -> None:
        """Simulate an agent action that times out and is killed, followed by a demote or stop."""
        sim, rng = self.sim, self.sim.rng
        if node.promoted:
            sim.count("demote timed out")
            self.demote(node)
        else:
            sim.count("promote timed out")
            self.promote(node, 2_000)
        follows = self._stop if node.promoted is False or rng.random() < 0.5 else self.demote
        sim.after(rng.randrange(DRAIN_MS), follows, node)

    def _stop(self, node: Node) -> None:
        node.stop()
        self.sim.after(self.sim.random_duration_ms(1_000), node.start)
