"""A simulated node's scrubber, its flipped bits, and the oracle that judges what the node does about them.

The scrubber runs in every random run, so that runs without damage show that it reports none. Like the daemon's, it
drives the core's memory scrubber, verifies the disk, and carries out what food/core/integrity/repair.py decides. The
oracle knows which bits were flipped, and compares the disk with the model.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgpack
from support.bit_flips import flip_bit
from support.commands import copy_of

from food.conditions.catalog import Code
from food.core.integrity import repair
from food.core.integrity.memory_scrubber import ROW_BYTES
from food.core.integrity.repair import Action, Verdict
from food.core.raft.ready import Save
from food.core.state.machine import Changes, Result
from food.core.state.rows import ROW_HEADER_BYTES, Row, is_intact
from simulator.budget import MISSED_MS
from simulator.invariants import must, state_fingerprint
from simulator.node import TICK_MS, Node
from simulator.rules import Rule

if TYPE_CHECKING:
    from simulator.simulation import Simulation

STEP_BYTES = 2 * ROW_BYTES  # so that writes and crashes fall into a pass
DISK_CHECK_STEPS, URGENT_DISK_CHECK_STEPS = 16, 4
FOUND_WITHIN_STEPS, REPAIRED_WITHIN_STEPS = 8, 50

NO_FALSE_ALARM = Rule("damage is reported only where a bit has flipped", "D2")
REPAIRED_IN_TIME = Rule("a flipped bit is found and repaired", "D2, D4")
NOT_SAVED = Rule("damage in memory never reaches the disk", "D3")
LAST_COPY_KEPT = Rule("the last copy that verifies is never overwritten, discarded or quarantined", "D4")
NO_WRONG_ADVICE = Rule("no operator is told to move away a store whose state is right", "D5")


class Flip(NamedTuple):
    key: bytes
    row: Row  # the damaged object
    bit: int
    step: int  # of the scrubber, when the bit flipped


class Scrubber:
    def __init__(self, sim: Simulation, node: Node) -> None:
        self._sim, self._node = sim, node
        self._steps = self._due_ms = 0
        self._was_ever_flipped = False  # the saved history may keep a damaged row across restarts
        self._disk_flip: Flip | None = None
        self._forget_process()

    def _forget_process(self) -> None:
        self.memory_flip: Flip | None = None  # while it still affects the current state
        self._was_memory_flipped = self._is_verifying_memory = False
        self._memory = self._disk = Verdict.UNCHECKED
        self._disk_check_step = self._steps + DISK_CHECK_STEPS

    # --- Faults ---

    def flip_in_memory(self, key: bytes, bit: int) -> None:
        row, invariants = self._node.running.local.state.rows[key], self._sim.invariants
        flip_bit(row, bit)
        self.memory_flip = Flip(key, row, bit, self._steps)
        self._was_ever_flipped = self._was_memory_flipped = invariants.has_bit_flips = True
        if bit >= 8 * ROW_HEADER_BYTES:
            invariants.flipped.add(self._node.disk.member.store)

    def flip_on_disk(self, key: bytes, bit: int) -> None:
        row = self._node.disk.rows[key] = Row(self._node.disk.rows[key])  # an image of the disk keeps the original
        flip_bit(row, bit)
        self._disk_flip = Flip(key, row, bit, self._steps)

    @property
    def disk_flip(self) -> Flip | None:
        """The flipped bit on disk, until its row is replaced."""
        flip = self._disk_flip
        return flip if flip and self._node.disk.rows.get(flip.key) is flip.row else None

    def _lose_disk_or_undo_flip(self, may_lose: bool = True) -> None:
        """Give up the damaged disk if the fault budget allows that, and otherwise pretend that no bit had flipped."""
        sim, flip = self._sim, self.disk_flip
        assert flip
        if may_lose and sim.chaos and sim.budget.may_lose(self._node):
            self._node.damage()
        else:
            sim.count("flip undone")
            flip_bit(flip.row, flip.bit)
        self._disk_flip = None

    # --- Hooks ---

    def before_start(self) -> None:
        """Forget the last process. If it ended before it could repair the disk, that is the loss of a disk."""
        if self._was_memory_flipped:
            self._sim.invariants.flipped.discard(self._node.disk.member.store)
        self._forget_process()
        if self.disk_flip:
            self._lose_disk_or_undo_flip()

    def may_be_wrong(self, result: Result) -> bool:
        """Return whether a reply holds a flipped value that the node cannot know of yet, which guarantees.md allows."""
        flip = self.memory_flip
        if not flip or flip.bit < 8 * ROW_HEADER_BYTES or self._memory is Verdict.DAMAGED or result.status != 0:
            return False
        return msgpack.packb(flip.row.value) in msgpack.packb(result.value)

    def on_iteration_end(self) -> None:
        if self._sim.now < self._due_ms:
            return
        self._due_ms = self._sim.now + TICK_MS
        self._steps += 1
        self._scrub_memory()
        if self._steps >= self._disk_check_step:
            self._scrub_disk()
        if self._was_ever_flipped or self._disk_flip:
            self._check_flips()
        if Verdict.DAMAGED in (self._memory, self._disk):
            self._act()

    # --- What the daemon does ---

    def _scrub_memory(self) -> None:
        scrubber = self._node.running.local.scrubber
        if scrubber.step(STEP_BYTES) and self._is_verifying_memory:
            self._memory, self._is_verifying_memory = Verdict.INTACT, False
        for _ in scrubber.take_findings():
            must(self._was_memory_flipped if scrubber.damage else self._was_ever_flipped, NO_FALSE_ALARM)
            self._sim.count("memory damage found" if scrubber.damage else "memory damage healed in place")
        if scrubber.damage and self._memory is not Verdict.DAMAGED:
            self._memory, self._disk = Verdict.DAMAGED, Verdict.UNCHECKED

    def _scrub_disk(self) -> None:
        self._disk_check_step = self._steps + DISK_CHECK_STEPS
        # The rows' hashes stand in for the checksums of the real store.
        is_whole = all(is_intact(key, row) for key, row in self._node.disk.rows.items())
        must(is_whole or self.disk_flip is not None, NOT_SAVED)
        if self._disk is not Verdict.DAMAGED and self._memory is Verdict.INTACT:
            self._memory = Verdict.UNCHECKED
        self._disk = Verdict.INTACT if is_whole else Verdict.DAMAGED

    def _act(self) -> None:
        action = repair.decide(self._memory, self._disk, self._node.running.peer_has_copy(self._node.now))
        if action is Action.VERIFY_MEMORY and not self._is_verifying_memory:
            self._is_verifying_memory = True
            self._node.running.local.scrubber.restart()
        elif action is Action.VERIFY_DISK:
            self._disk_check_step = min(self._disk_check_step, self._steps + URGENT_DISK_CHECK_STEPS)
        elif action is Action.REPAIR_DISK:
            self._disk = Verdict.INTACT if self._try_to_repair_disk() else Verdict.UNREPAIRABLE
            self._act()  # at once, before another bit flips
        elif action in (Action.RELOAD, Action.FETCH_FROM_PEER, Action.STOP):
            self._exit(action)

    def _try_to_repair_disk(self) -> bool:
        """Replace the state on disk by the one in memory, with the stored copies of its damaged rows."""
        local, disk = self._node.running.local, self._node.disk
        state = local.state
        rows = {key: row if is_intact(key, row) else disk.rows.get(key) for key, row in state.rows.items()}
        records = dict.fromkeys(disk.records) | state.pack_records()
        changes = Changes(state.applied, state.metadata, dict.fromkeys(disk.rows) | rows, records, {}, 0)
        save, trial = Save(changes=changes, commit=local.commit), disk.copy()
        trial.save(save)
        try:
            trial.state()
        except ValueError:
            return False
        if not all(is_intact(key, row) for key, row in trial.rows.items()):
            return False
        disk.save(save)
        must(self._is_disk_right(), LAST_COPY_KEPT)
        self._sim.count("disk repaired" if self._memory is Verdict.INTACT else "disk repaired from damaged memory")
        return True

    def _exit(self, action: Action) -> None:
        sim, node = self._sim, self._node
        if action is Action.RELOAD:
            must(self._is_disk_right(), LAST_COPY_KEPT)
            sim.count("reloaded")
        else:
            must(self._was_memory_flipped and self.disk_flip is not None, LAST_COPY_KEPT)
            must(action is Action.STOP or self._is_log_held_elsewhere(), LAST_COPY_KEPT)
            sim.count("stopped with both copies damaged" if action is Action.STOP else "both copies damaged")
            self._lose_disk_or_undo_flip(may_lose=action is Action.FETCH_FROM_PEER)
        node.crash()
        sim.after(sim.random_duration_ms(1_000), node.start)

    # --- The oracle ---

    def _check_flips(self) -> None:
        replica, flip = self._node.running, self.memory_flip
        state = replica.local.state
        if flip and state.rows.get(flip.key) is not flip.row and copy_of(state).hash == state.hash:
            self.memory_flip = None
            self._sim.invariants.flipped.discard(self._node.disk.member.store)
        elif flip and self._memory is not Verdict.DAMAGED:  # a pass takes half as many steps as there are rows
            must(self._steps - flip.step <= 2 * len(state.rows) + FOUND_WITHIN_STEPS, REPAIRED_IN_TIME)
        oldest_step = min((flip.step for flip in (self.memory_flip, self.disk_flip) if flip), default=self._steps)
        must(self._steps - oldest_step <= REPAIRED_WITHIN_STEPS, REPAIRED_IN_TIME)
        must(self.disk_flip is not None or self._is_disk_right(), NOT_SAVED)
        reason = replica.divergence.reason
        must(not reason or reason.code is not Code.DIVERGED, NO_WRONG_ADVICE)

    def _is_disk_right(self) -> bool:
        disk = self._node.disk
        try:
            fingerprint = state_fingerprint(disk.state())
        except ValueError:
            return False
        return not self.disk_flip and fingerprint == self._sim.invariants.model.fingerprints[disk.applied]

    def _is_log_held_elsewhere(self) -> bool:
        """Return whether another disk has this node's committed entries, or was lost too recently for it to know."""
        sim, index = self._sim, self._node.running.local.commit
        position = self._node.disk.position(index)
        return any(
            other.disk.position(index) == position
            or other.disk.base.index > index
            or sim.now - other.wiped_ms <= MISSED_MS
            for other in sim.nodes
            if other is not self._node
        )
