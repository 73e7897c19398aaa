"""The nodes' histories: small ones in some worlds, damaged ones, and what each node must still know."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from food.core import replica_state
from food.core.memory_budget import LARGE
from food.core.state import recent_changes
from simulator.limits import Limits

if TYPE_CHECKING:
    from simulator.node import Node
    from simulator.simulation import Simulation

SMALL_BYTES = 24_000
SURE_CHANGES = 40  # that a small history holds in any case
DAMAGED = 0.2  # share of the starts in such worlds
# Several blocks have an index, and the tables often wait for the history.
SMALL: Limits = {(replica_state, "HISTORY_SAVE_BYTES"): 1_000, (recent_changes, "BLOCKS_MIN"): 32}


class Histories:
    def __init__(self, world: Simulation, seed: int, small: bool) -> None:
        self.world = world
        self.rng = Random(seed + 2)  # its own, so that other worlds stay as they are
        self.small = small
        self.bytes_max = SMALL_BYTES if small else LARGE.history

    def before_start(self, node: Node) -> None:
        if self.small and node.disk.history and self.rng.random() < DAMAGED:
            node.disk.lose_history(1 + self.rng.randrange(len(node.disk.history)))

    def known_from(self, node: Node) -> int:
        """After a start: the node must know all that changed after this revision."""
        return node.disk.history[0].since if node.disk.history else node.disk.numbers.revision

    def outgrown(self) -> int:
        """Changes up to this revision may have left a history for lack of room."""
        changes = 0
        for events in reversed(self.world.watch.model.changes) if self.small else ():
            changes += len(events)
            if changes > SURE_CHANGES:
                return events[0][2]  # its revision
        return 0
