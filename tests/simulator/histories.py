"""The nodes' change histories: small or damaged in some runs, and which changes each node must still have."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from food.core.memory_budget import LARGE
from food.core.raft import replica_state
from food.core.state import recent_changes
from simulator.limits import Limits

if TYPE_CHECKING:
    from simulator.node import Node
    from simulator.simulation import Simulation

SMALL_BYTES = 24_000
SURE_CHANGES = 40  # the number of changes that a small history is sure to hold
DAMAGED = 0.2  # fraction of starts that lose history, in runs with small histories
# With these limits several blocks have an index, and the state tables often wait for the history to be saved.
SMALL: Limits = {(replica_state, "HISTORY_SAVE_BYTES"): 1_000, (recent_changes, "BLOCKS_MIN"): 32}


class Histories:
    def __init__(self, sim: Simulation, seed: int, small: bool) -> None:
        self.sim = sim
        self.rng = Random(seed + 2)  # a separate generator, so that other runs are unaffected
        self.small = small
        self.bytes_max = SMALL_BYTES if small else LARGE.history

    def before_start(self, node: Node) -> None:
        if self.small and node.disk.history and self.rng.random() < DAMAGED:
            node.disk.lose_history(1 + self.rng.randrange(len(node.disk.history)))

    def known_from(self, node: Node) -> int:
        """Return the revision after which a node that has just started must have every change."""
        return node.disk.history[0].since if node.disk.history else node.disk.metadata.revision

    def outgrown(self) -> int:
        """Return the revision up to which changes may have been evicted from a small history."""
        changes = 0
        for events in reversed(self.sim.invariants.model.changes) if self.small else ():
            changes += len(events)
            if changes > SURE_CHANGES:
                return events[0][2]  # its revision
        return 0
