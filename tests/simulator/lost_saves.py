"""Runs in which stores lose their latest saves, and their watermarks miss any part of those (protocol.md, M11)."""

from __future__ import annotations

from food.core.raft.local_metadata import LocalMetadata, LogEnd
from food.core.raft.quorum import majority
from simulator.disk import Disk
from simulator.node import Node
from simulator.profiles import CHURN, PAIR
from simulator.simulation import Outcome, Simulation

PROFILES = (
    CHURN._replace(name="lost saves", wipes=0.0, hostile=0.5, faults_ms=(400, 800)),
    CHURN._replace(name="lost saves and changing members", wipes=0.0, hostile=0.2, lists=0.2),
    PAIR._replace(name="lost saves in a pair", wipes=0.0, lists=0.0, sizes=(2,), sequences=0.0, quiet=0.3),
)
DISTURB_MS_MAX = 700


def lose_saves(node: Node, checkpoint: Disk, evidence: Disk | None = None) -> None:
    """Crash a node, and take its disk back to `checkpoint`. The watermark describes `evidence`, by default all saves.

    A start is always evident, because the first save of a process renames the watermark file.
    """
    starts, last = node.disk.starts, (evidence or node.disk).last
    node.crash()
    node.sim.invariants.on_store_lost(node)
    node.disk = disk = checkpoint.copy()
    store = disk.member.store
    metadata = LocalMetadata.from_rows(store, disk.metadata_rows)
    metadata = metadata._replace(lost_saves=LogEnd(last.epoch.number, last.index), last_lost_start=starts)
    disk.starts, disk.metadata_rows = starts, metadata.to_rows(store)


def is_incomplete(node: Node) -> bool:
    return LocalMetadata.from_rows(node.disk.member.store, node.disk.metadata_rows).lost_saves is not None


class LosingSaves(Simulation):
    """Loses saves whenever the cluster must recover from that without an operator, and without losing a write."""

    def _begin(self) -> None:
        super()._begin()
        self._checkpoints: dict[str, Disk] = {}  # by store
        self.budget.choose_unavailable = list  # an incomplete store waits for all members: Excuse.LOST_STORE
        self.after(DISTURB_MS_MAX, self._disturb_saves)

    def _disturb_saves(self) -> None:
        self.after(self.rng.randrange(DISTURB_MS_MAX), self._disturb_saves)
        for node in self.nodes:
            if not is_incomplete(node) and node.disk.member.store in self._checkpoints:
                self.invariants.lost_stores.pop(node.disk.member.store, None)  # it counts in full again
        if not self.chaos:
            return
        node = self.rng.choice(self.nodes)
        checkpoint = self._checkpoints.get(node.disk.member.store)
        if checkpoint and checkpoint.starts >= node.disk.starts - 1 and self._may_lose(node, checkpoint):
            self.count("saves lost")
            lose_saves(node, checkpoint, evidence=checkpoint)  # the least that a watermark can show
            self.after(self.random_duration_ms(1_000), node.start)
        if node.disk.members:
            self._checkpoints[node.disk.member.store] = node.disk.copy()

    def _may_lose(self, node: Node, checkpoint: Disk) -> bool:
        """Return whether the node has not been alone since `checkpoint`, and incomplete stores stay a minority."""
        members = node.disk.members
        if not members or len(members.members) < 2 or members != checkpoint.members:
            return False
        if any(other.disk.members != members for other in self.nodes) or members != self.invariants.members:
            return False
        # A store that knows of no commit yet looks incomplete to its peers.
        incomplete = {other.name for other in self.nodes if is_incomplete(other) or not other.disk.commit} | {node.name}
        return len(incomplete) < majority(members.stores)


def run(seed: int, trace: bool = False) -> Outcome:
    # A multiple of 100 selects none of the variants with users, quotas or small histories.
    return LosingSaves(100 * seed, trace, PROFILES[seed % len(PROFILES)]).run()
