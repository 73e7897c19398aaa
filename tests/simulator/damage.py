"""Bits that flip in memory and on disk, and the operator of a pair that has lost a disk.

Each node has at most one flipped bit in memory and one on disk at a time. In memory, the bit is anywhere in a
row but its lease, with which a deletion would crash. No reply may be wrong because of it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from food.core.state.rows import HASH_BYTES, ROW_HEADER_BYTES
from simulator.budget import MISSED_MS
from simulator.node import Node
from simulator.operators import OperatorRequest

if TYPE_CHECKING:
    from simulator.simulation import Simulation

BOTH_COPIES = 0.3  # share of flips that hit one key both in memory and on disk
OPERATOR_MS = 1_000
LEASE_OFFSET = ROW_HEADER_BYTES - 8


class Damage:
    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._wiped_ms: dict[str, int] = {}  # by node: when the operator last moved its store away
        if sim.profile.flips_ms:
            self._flip_step()
        if sim.profile.loses_pair_disks:
            sim.after(OPERATOR_MS, self._operator_step)

    def _flip_step(self) -> None:
        sim, rng = self._sim, self._sim.rng
        if not sim.chaos:
            return
        node, chance = rng.choice(sim.nodes), rng.random()
        if keys := sorted(node.running.local.state.rows if node.up else node.disk.rows):
            key = rng.choice(keys)
            if node.up and chance < (1 + BOTH_COPIES) / 2:
                self._flip_in_memory(node, key)
            if key in node.disk.rows and chance >= (1 - BOTH_COPIES) / 2:
                self._flip_on_disk(node, key)
        sim.after(sim.rng.randrange(sim.profile.flips_ms), self._flip_step)

    def _flip_in_memory(self, node: Node, key: bytes) -> None:
        sim, row = self._sim, node.running.local.state.rows[key]
        if node.scrubber.memory_flip:
            return
        parts = {"hash": (0, HASH_BYTES), "metadata": (HASH_BYTES, LEASE_OFFSET), "value": (ROW_HEADER_BYTES, len(row))}
        part = sim.rng.choice(["hash", "metadata", *["value"] * (3 if row.size else 0)])
        start, end = parts[part]
        sim.count(f"{part} flipped in memory")
        node.scrubber.flip_in_memory(key, sim.rng.randrange(8 * start, 8 * end))

    def _flip_on_disk(self, node: Node, key: bytes) -> None:
        if not node.scrubber.disk_flip and not node.disk.damaged:
            self._sim.count("bit flipped on disk")
            node.scrubber.flip_on_disk(key, self._sim.rng.randrange(8 * HASH_BYTES, 8 * len(node.disk.rows[key])))

    def _operator_step(self) -> None:
        """Run `foodctl member survive` where the peer's disk is lost and the node cannot continue alone by itself.

        That is so if the node was not paired when the disk was lost, or has restarted since. A new store that has
        already copied some data would belong to the abandoned cluster, so it is moved away first.
        """
        sim = self._sim
        for node in sim.nodes:
            if not node.up or node.frozen or node.running.pair.paired_peer():
                continue
            voters, lost = {*node.running.local.voters}, sim.invariants.lost_stores
            if len(voters) == 2 and voters - lost.keys() == {node.disk.member.store}:
                for other in sim.nodes:
                    if other is not node and other.disk.last.index and other.disk.member.store not in voters:
                        other.wipe()
                        self._wiped_ms[other.name] = sim.now
                        sim.after(2 * OPERATOR_MS + MISSED_MS, self._start_after_wipe, other, sim.now)
                sim.count("operator asked to survive")
                node.running.survive(OperatorRequest(None), node.now)
                node.schedule_iteration()
        sim.after(OPERATOR_MS, self._operator_step)

    def _start_after_wipe(self, node: Node, wiped_ms: int) -> None:
        """Start a node, unless it was wiped again after `wiped_ms`.

        It must stay down after its last wipe until its peer accepts `foodctl member survive`.
        """
        if self._wiped_ms[node.name] == wiped_ms:
            node.start()
