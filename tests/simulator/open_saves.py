"""A node with a slow disk, whose saves stay in flight while it serves reads (protocol.md, L5)."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from food.core import iteration
from food.core.raft.ready import Save
from simulator.node import Node

if TYPE_CHECKING:
    from simulator.simulation import Simulation

SYNCS_MS = (1, 3, 5, 10, 20, 40)
USUAL_SYNC_MS = 10  # what the daemon would measure. It limits how long the primary gathers writes
STALL_MS_MAX, STALL_SHARE = 300, 0.02  # of the saves while there are faults
INLINE_SHARE = 0.1  # of the iterations, as after a checkpoint


class SlowDiskNode(Node):
    """A node whose loop follows food/core/iteration.py through an open save. A crash keeps that save, or loses it."""

    usual_sync_ms = USUAL_SYNC_MS

    def __init__(self, sim: Simulation, name: str) -> None:
        super().__init__(sim, name)
        self._rng = Random(f"saves {sim.seed} {name}")
        self._in_flight: Save | None = None
        self._controls: list[Callable[[], None]] = []  # they wait for the save

    @property
    def _is_save_open(self) -> bool:
        """Whether a save is in flight, or the primary gathers writes."""
        return self.up and self.running.open_save is not None

    def control(self, action: Callable[[], None]) -> None:
        if self._is_save_open:
            self._controls.append(action)
        else:
            action()

    def start(self) -> None:
        was_up = self.up
        super().start()
        if self.up and not was_up:
            self.change_environment(sync_ms=self.usual_sync_ms)

    def stop(self) -> None:
        while self._is_save_open and not self.frozen:
            self._survives(self._end_save)
        super().stop()

    def crash(self) -> None:
        if self._in_flight:
            is_kept = self._rng.random() < 0.5
            self.sim.count("crash keeps an open save" if is_kept else "crash loses an open save")
            if is_kept:
                self.disk.save(self._in_flight)
        elif self._is_save_open:
            self.sim.count("crash while gathering")
        self._in_flight = None
        self._controls = []
        super().crash()

    def run_iteration(self) -> None:
        if not self._is_save_open:
            super().run_iteration()
            return
        if self.running.accepts_input(self.now):
            self._survives(self._read_iteration)
        if self._is_save_open and not self._in_flight and not self.running.accepts_input(self.now):
            self._end_save_and_continue()

    def _handle_inbox(self) -> None:
        if not self._is_save_open:
            self.running.replay_waiting(self.now)
            while self._controls:
                self._controls.pop(0)()
        super()._handle_inbox()

    def _finish_iteration(self) -> None:
        iteration.finish_iteration(self.running, self, self.now, self._rng.random() >= INLINE_SHARE)

    def _on_iteration_end(self) -> None:
        if self._is_save_open:
            self.sim.invariants.on_read_iteration_end(self)
        else:
            super()._on_iteration_end()

    def _read_iteration(self) -> None:
        before = self.running.open_save
        self._handle_inbox()
        iteration.finish_read_iteration(self.running, self, self.now)
        self.sim.invariants.on_read_iteration_end(self)
        if (gathering := self.running.open_save) and before and gathering.closes_ms < before.closes_ms:
            self.sim.after(gathering.closes_ms - self.now, self.schedule_iteration)

    def begin_save(self, save: Save) -> None:
        self.sim.invariants.on_save(self, save)
        self.sim.invariants.on_save_opened(self)
        self._in_flight = save
        self.sim.after(self._draw_sync_ms(), self._on_synced, self.incarnation)

    def _draw_sync_ms(self) -> int:
        is_stalled = self.sim.chaos and self._rng.random() < STALL_SHARE
        return self._rng.randrange(STALL_MS_MAX) if is_stalled else self._rng.choice(SYNCS_MS)

    def _on_synced(self, incarnation: int) -> None:
        if incarnation != self.incarnation:
            return
        if self.frozen or self.paused_until_ms > self.sim.now:
            self.sim.after(max(SYNCS_MS), self._on_synced, incarnation)
        else:
            self._end_save_and_continue()

    def _end_save_and_continue(self) -> None:
        incarnation = self.incarnation
        if self._survives(self._end_save):
            self._on_iteration_end()
            if incarnation == self.incarnation:
                self.run_iteration()

    def _end_save(self) -> None:
        save = self.running.open_save
        assert save and bool(self._in_flight) != bool(save.awaited_write_count)
        if self._in_flight:
            self._point("save")
            self.disk.save(self._in_flight)
            self._in_flight = None
        elif self.running.waiting.write_count >= save.awaited_write_count:
            self.sim.count("the gathered writers return")
        else:
            self.sim.count("the gathered writers stay away")
        self.sim.invariants.on_save_ended(self)
        self._point("saved")
        iteration.end_open_save(self.running, self, self.now)
        if gathering := self.running.open_save:
            self.sim.invariants.on_save_opened(self)
            self.sim.after(gathering.closes_ms - self.now, self.schedule_iteration)
