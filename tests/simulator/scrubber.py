"""Run the daemon's scrubber on a simulated node, flip bits, and judge what the scrubber does about them.

The scrubber runs in every random run, so that runs without damage show that it reports none. The oracle knows which
bits were flipped, and compares the disk with the model.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

from support.bit_flips import flip_bit

from food.conditions.catalog import Code
from food.core.integrity.memory_scrubber import ROW_BYTES
from food.core.replica import StoreUnusable
from food.core.state.machine import Changes, State
from food.core.state.rows import Row
from food.daemon.scrub.pace import Pace
from food.daemon.scrub.record import DISK
from food.daemon.scrub.scrubber import DISK_BURST_S, MustRestart, Parts, Scrubber
from food.daemon.storage.errors import StoreBroken
from simulator import scrubbed_disk
from simulator.budget import MISSED_MS
from simulator.invariants import must, state_fingerprint
from simulator.node import TICK_MS, Node
from simulator.rules import Rule

if TYPE_CHECKING:
    from simulator.simulation import Simulation

STEP_BYTES = 2 * ROW_BYTES  # so that writes and crashes fall into a pass
DISK_PERIOD_MS, RESTART_AFTER_MS = 16 * TICK_MS, 10 * TICK_MS
FOUND_WITHIN_STEPS, REPAIRED_WITHIN_STEPS = 8, 50

NO_FALSE_ALARM = Rule("damage is reported only where a bit has flipped", "D2")
REPAIRED_IN_TIME = Rule("a flipped bit is found and repaired", "D2, D4")
NOT_SAVED = Rule("damage in memory never reaches the disk", "D3")
LAST_COPY_KEPT = Rule("the last copy that verifies is never overwritten, discarded or quarantined", "D4")
NO_WRONG_ADVICE = Rule("no operator is told to move away a store whose state is right", "D5")


class Flip(NamedTuple):
    key: bytes
    row: bytes  # the damaged object, which is a row or a copy of the key
    bit: int
    step: int  # of the scrubber, when the bit flipped


class SteadyPace(Pace):
    """A pace of one step per call. The memory is always being checked, and the disk every DISK_PERIOD_MS."""

    def __init__(self, burst_s: float, now_ms: int) -> None:
        super().__init__(burst_s, now_ms)
        self._period_ms = DISK_PERIOD_MS if burst_s == DISK_BURST_S else 0
        self.begin_again(now_ms)

    def earn(self, share: float, now_ms: int) -> None:
        self.credit_s = 1

    def begin_pass_if_due(self, state_bytes: int, now_ms: int) -> bool:
        if self.is_in_pass or now_ms < self._due_ms:
            return False
        self.is_in_pass, self._due_ms = True, now_ms + self._period_ms
        return True

    def begin_again(self, now_ms: int) -> None:
        self._due_ms = now_ms + self._period_ms


PARTS = Parts(
    disk_scrubber=scrubbed_disk.DiskScrubber,
    rewrite=scrubbed_disk.Rewrite,
    pace=SteadyPace,
    cpu_time_s=count().__next__,  # each step uses up the credit
    step_bytes=STEP_BYTES,
    urgent_step_bytes=STEP_BYTES,
    restart_after_ms=RESTART_AFTER_MS,
)


class Scrubbing:
    """One node's flipped bits, its running scrubber, and the oracle."""

    def __init__(self, sim: Simulation, node: Node) -> None:
        self._sim, self._node = sim, node
        self._steps = self._due_ms = 0
        self._was_ever_flipped = False  # the saved history may keep a damaged row across restarts
        self._disk_flip: Flip | None = None
        self._forget_process()

    def _forget_process(self) -> None:
        self.memory_flip: Flip | None = None  # while it still affects the current state
        self._flipped_state: State | None = None  # a snapshot replaces the state, and with it the flipped bit
        self._was_memory_flipped = self._is_memory_damage_known = False
        self._is_checked_for_reload = False  # the disk was intact at a check after the memory was found damaged
        self._awaited_fencing_step = 0  # the last step in which the process had to stay for its peer's fencing

    # --- Faults ---

    def flip_in_memory(self, key: bytes, damaged: bytes, bit: int) -> None:
        flip_bit(damaged, bit)
        self.memory_flip = Flip(key, damaged, bit, self._steps)
        self._flipped_state = self._node.running.local.state
        self._was_ever_flipped = self._was_memory_flipped = self._sim.invariants.has_bit_flips = True

    def flip_in_history(self, damaged: bytes, bit: int) -> None:
        flip_bit(damaged, bit)
        self._was_ever_flipped = self._sim.invariants.has_bit_flips = self._node.disk.may_have_damaged_history = True

    @contextmanager
    def flip_undone(self) -> Iterator[None]:
        """Undo the flip in memory for a moment. The state must then be exactly right, or the damage has spread."""
        flip = self.memory_flip
        if flip:
            flip_bit(flip.row, flip.bit)
        yield
        if flip:
            flip_bit(flip.row, flip.bit)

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
        self._forget_process()
        if self.disk_flip:
            self._lose_disk_or_undo_flip()

    def on_start(self) -> None:
        node = self._node
        store: Any = scrubbed_disk.Store(node.disk, node.running.local, self._on_disk_checked, self._on_repaired)
        record: Any = SimpleNamespace(position=None, save=lambda: None, add_finding=self._on_finding)
        record.save_names = lambda what, keys: ""
        logger: Any = SimpleNamespace(**dict.fromkeys(("notice", "warning", "error"), self._log))
        self._scrubber = Scrubber(node.running, store, record, logger, node.now, PARTS)

    def on_flush(self, changes: Changes) -> None:
        self._scrubber.on_flush(changes)

    def on_iteration_end(self) -> None:
        is_tick = self._sim.now >= self._due_ms
        if is_tick:
            self._due_ms = self._sim.now + TICK_MS
            self._steps += 1
            if self._was_ever_flipped or self._disk_flip:
                self._check_flips()
        if is_tick or self._scrubber.is_busy:
            try:
                self._scrubber.step(self._node.now, may_exit=True)
            except (MustRestart, StoreUnusable, StoreBroken) as reason:
                self._exit(reason)

    def _log(self, text: str) -> None:
        self._sim.note(self._node.name, text)

    # --- The oracle ---

    def _on_finding(self, place: str, text: str, keys: tuple[bytes, ...] = ()) -> None:
        self._log(f"damage found {place}: {text}")
        if place == DISK:
            must(self.disk_flip is not None, NOT_SAVED)
        elif self._node.running.local.scrubber.damage:
            must(self._was_memory_flipped, NO_FALSE_ALARM)
            self._is_memory_damage_known = True
            self._sim.count("memory damage found")
        else:
            must(self._was_ever_flipped, NO_FALSE_ALARM)
            self._sim.count("memory damage healed in place")

    def _on_disk_checked(self) -> None:
        self._is_checked_for_reload = self._is_memory_damage_known and not self.disk_flip

    def _on_repaired(self) -> None:
        must(self._is_disk_right(), LAST_COPY_KEPT)
        self._is_checked_for_reload = False
        is_memory_damaged = self._node.running.local.scrubber.damage
        self._sim.count("disk repaired from damaged memory" if is_memory_damaged else "disk repaired")

    def _exit(self, reason: Exception) -> None:
        sim, node = self._sim, self._node
        self._log(f"exits: {reason}")
        if isinstance(reason, MustRestart):
            # A bit that has flipped on disk since the check is the loss of that disk: see `before_start`.
            must(self._is_checked_for_reload and (self.disk_flip is not None or self._is_disk_right()), LAST_COPY_KEPT)
            sim.count("reloaded")
        else:
            is_quarantined = isinstance(reason, StoreUnusable)
            must(self._was_memory_flipped and self.disk_flip is not None, LAST_COPY_KEPT)
            must(not is_quarantined or self._is_log_held_elsewhere(), LAST_COPY_KEPT)
            sim.count("both copies damaged" if is_quarantined else "stopped with both copies damaged")
            self._lose_disk_or_undo_flip(may_lose=is_quarantined)
        node.crash()
        sim.after(sim.random_duration_ms(1_000), node.start)

    def _check_flips(self) -> None:
        replica, flip = self._node.running, self.memory_flip
        state = replica.local.state
        if flip and state is not self._flipped_state:
            self.memory_flip = None
        elif flip and not self._is_memory_damage_known:  # a pass takes half as many steps as there are rows
            must(self._steps - flip.step <= 2 * len(state.rows) + FOUND_WITHIN_STEPS, REPAIRED_IN_TIME)
        if self._is_memory_damage_known and replica.primary and replica.pair.silent_peer(self._node.now):
            self._awaited_fencing_step = self._steps
        oldest_step = min((flip.step for flip in (self.memory_flip, self.disk_flip) if flip), default=self._steps)
        must(self._steps - max(oldest_step, self._awaited_fencing_step) <= REPAIRED_WITHIN_STEPS, REPAIRED_IN_TIME)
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
