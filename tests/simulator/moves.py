"""A planned move of the primary, with one fault at a chosen step. Afterwards, some node must take writes.

Pacemaker demotes the source, stops it if it is in standby, waits for another resource, and promotes the target.
"""

from __future__ import annotations

from itertools import product
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from simulator.node import NEVER, TICK_MS, Node
from simulator.outages import SETTLE_MS, Outages

if TYPE_CHECKING:
    from simulator.setup_runs import MoveRun

# The role goes to the first peer that gets an offer, to the last one, back to the source, or away from a stopped node.
KINDS = ("move", "diverted move", "aborted move", "standby")
FAULTS = ("kill", "power loss", "cut link", "false verdict")
USUAL_STEPS = 20  # of a move among three nodes
STEPS_MAX = 30  # no move has more
ACTION_MS = 60  # between two of Pacemaker's actions
SLOW_RESOURCE_MS = 400
DEMOTE_MS_MAX = 6_000
RESTART_MS = 1_000


class Move(NamedTuple):
    kind: str
    fault: str
    victim: int  # 0 is the source, and the others follow in the order of its offers
    step: int  # the fault strikes after this many changes of any node's part in the move

    @staticmethod
    def variants(nodes: int) -> list[tuple[str, str, int]]:
        return [
            (kind, fault, victim)
            for kind, fault, victim in product(KINDS, FAULTS, range(nodes))
            if not (kind == "diverted move" and nodes == 2)
        ]

    @classmethod
    def draw(cls, rng: Random, nodes: int) -> Move:
        return cls(*rng.choice(cls.variants(nodes)), rng.randrange(USUAL_STEPS))


class Moves(Outages):
    def __init__(self, sim: MoveRun, move: Move) -> None:
        super().__init__(sim)
        self._move = move
        self.steps = 0  # so far

    def run(self) -> None:
        sim, move = self._sim, self._move
        self._recover()
        self._wait(SETTLE_MS)
        (source,) = (node for node in sim.nodes if node.running.primary)
        order = [source, *(node for node in sim.nodes if node is not source)]
        self._target = order[{"aborted move": 0, "diverted move": -1}.get(move.kind, 1)]
        self._is_planning, sim.manager.is_busy = True, True
        sim.in_standby = source.name if move.kind == "standby" else ""
        sim.manager.demote(source)
        sim.after(ACTION_MS, self._after_demote, source, sim.now)
        self._await_step()
        self._is_planning = False
        if self.steps == move.step:
            self._fail(order[move.victim])
        sim.manager.is_busy = False
        # With one node in standby, the loss of another leaves no majority (Excuse.SECOND_FAULT).
        if not (move.kind == "standby" and move.victim and move.fault in ("power loss", "cut link")):
            self._must_write(f"after {move}")
        sim.in_standby = ""
        self._recover()

    def _after_demote(self, source: Node, began_ms: int) -> None:
        sim = self._sim
        if source.up and source.running.primary and not source.promoted and not source.running.takeover.is_interim:
            assert sim.now - began_ms < DEMOTE_MS_MAX, "the demote does not end"
            sim.after(ACTION_MS, self._after_demote, source, began_ms)
            return
        if sim.in_standby:
            sim.down[source.name] = None
            source.stop()
        sim.after(SLOW_RESOURCE_MS, self._promote)

    def _promote(self) -> None:
        if self._is_planning:  # after a fault, Pacemaker plans again
            self._sim.manager.promote(self._target, 2_000)

    def _await_step(self) -> None:
        """Run until the fault is due, or the move has ended."""
        sim, state = self._sim, self._state()

        def is_due() -> bool:
            nonlocal state
            if self.steps < self._move.step and state != self._state():
                self.steps, state = self.steps + 1, self._state()
            target = self._target
            return self.steps == self._move.step or (
                target.promoted and target.running.leadership.pacemaker_role == "primary"
            )

        sim._must_within(DEMOTE_MS_MAX // TICK_MS, is_due, "the move does not end")

    def _state(self) -> list[object]:
        replicas = [node.running for node in self._sim.nodes if node.up]
        return [
            (
                replica.leadership.state,
                replica.role,
                replica.local.promise,
                replica.local.log.members_number,
                replica.local.members_pending,
                replica.backup is None,
                replica.hold.is_active,
                replica.handover._offer,
                len(replica.handover._offered_ms),
            )
            for replica in replicas
        ]

    def _fail(self, victim: Node) -> None:
        sim = self._sim
        if self._move.fault == "kill":
            self._strike(victim, "killed daemon", NEVER)
            self._wait(RESTART_MS)
            victim.start()
            return
        if self._move.fault == "false verdict":
            self._wait(sim.kernels.lie(victim))
            return
        self._strike(victim, self._move.fault, NEVER)
        if len(sim.nodes) == 2 and not sim.in_standby:
            self._must_write(f"before the fencing, after {self._move}")
            self._race_to_fence()
        else:
            self._wait(RESTART_MS)
            victim.crash()
