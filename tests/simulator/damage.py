"""Bits that flip in memory and on disk, and the operator of a pair that has lost a disk.

Each node has at most one flipped bit in its state and one on disk at a time. In the state, the bit is anywhere in a
key, in a lease's copy of a key, or in a row. Further bits flip in the history. No reply may be wrong because of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from support.bit_flips import private_key

from food.core.state.checked_rows import is_event_intact
from food.core.state.rows import HASH_BYTES, ROW_HEADER_BYTES, Row
from simulator.budget import MISSED_MS
from simulator.node import Node
from simulator.operators import OperatorRequest

if TYPE_CHECKING:
    from simulator.simulation import Simulation

BOTH_COPIES = 0.3  # share of flips that hit one key both in memory and on disk
IN_HISTORY = 0.25  # chance of a further flip there
OPERATOR_MS = 1_000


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
        with node.scrubber.flip_undone():
            keys = sorted(map(private_key, node.running.local.state.rows if node.up else node.disk.rows))
        if keys:
            key = rng.choice(keys)
            if node.up and chance < (1 + BOTH_COPIES) / 2:
                self._flip_in_memory(node, key)
            if key in node.disk.rows and chance >= (1 - BOTH_COPIES) / 2:
                self._flip_on_disk(node, key)
        if node.up and rng.random() < IN_HISTORY:
            self._flip_in_history(node)
        sim.after(sim.rng.randrange(sim.profile.flips_ms), self._flip_step)

    def _flip_in_memory(self, node: Node, key: bytes) -> None:
        if node.scrubber.memory_flip:
            return
        rng = self._sim.rng
        state = node.running.local.state
        row = state.rows[key]
        parts = {"hash": range(HASH_BYTES), "metadata": range(HASH_BYTES, ROW_HEADER_BYTES), "key": range(len(key))}
        if row.size:
            parts["value"] = range(ROW_HEADER_BYTES, len(row))
        if row.lease:
            parts["key of a lease"] = range(len(key))
        part = rng.choice([*parts, "key"])
        damaged = private_key(key) if "key" in part else row  # other nodes, the disk and clients may share the key
        if part == "key":
            state.rows[damaged] = state.rows.pop(key)
            state.keys.remove(key)
            state.keys.add(damaged)
        elif part == "key of a lease":
            state.leases[row.lease].keys.remove(key)
            state.leases[row.lease].keys.add(damaged)
        self._sim.count(f"{part} flipped in memory")
        node.scrubber.flip_in_memory(key, damaged, 8 * rng.choice(parts[part]) + rng.randrange(8))

    def _flip_in_history(self, node: Node) -> None:
        """Flip a bit in the key or the old row of a recent change."""
        rng = self._sim.rng
        recent = node.running.local.state.recent
        changes = recent._open_block.changes
        if not changes:
            return
        position = rng.randrange(max(0, len(changes) - 10), len(changes))
        revision, key, row, before = changes[position]
        if not is_event_intact(key, None, before):
            return
        key = private_key(key)
        before = before and Row(before)
        changes[position] = revision, key, row, before
        damaged = rng.choice([key, before or key])
        self._sim.count("old key flipped in memory" if damaged is key else "old row flipped in memory")
        node.scrubber.flip_in_history(damaged, rng.randrange(8 * len(damaged)))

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
