"""The simulated disk, behind the interfaces through which food/daemon/scrub/scrubber.py checks and repairs a store."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from food.core.raft.ready import Save
from food.core.raft.replica_state import ReplicaState
from food.core.state.machine import Changes
from food.core.state.rows import is_intact
from food.daemon.scrub.disk_scrubber import Outcome
from food.daemon.storage.rewrite import CannotRewrite
from simulator.disk import Disk

CHECK_STEPS = 2  # so that writes, flips and crashes fall into a check


class Store:
    """A store with no cache and no watermark. `on_checked` and `on_repaired` inform the oracle."""

    path = Path("food.db")
    is_receiving_snapshot = False  # a repair keeps the staged chunks here

    def __init__(
        self, disk: Disk, local: ReplicaState, on_checked: Callable[[], None], on_repaired: Callable[[], None]
    ) -> None:
        self.disk, self.budget, self.on_checked, self.on_repaired = disk, local.budget, on_checked, on_repaired
        self.database = SimpleNamespace(feed_watchdog=lambda: None)
        self.segments = SimpleNamespace(keys_damaged_in_memory=(), disk_damage="")
        self.history = SimpleNamespace(save=lambda unsaved, _bytes_max: disk.save_history(unsaved))

    def write_watermark(self) -> None:
        pass


def is_whole(disk: Disk) -> bool:
    """Return whether all rows verify. Their hashes stand in for the checksums of the real store."""
    return all(is_intact(key, row) for key, row in disk.rows.items())


class DiskScrubber:
    position = None

    def __init__(self, store: Store, _local: ReplicaState) -> None:
        self._store, self.cpu_s = store, 0.0
        self.close()

    @property
    def is_running(self) -> bool:
        return self._steps_left > 0

    def begin(self, *_checks: Any, position: None = None) -> None:
        self._steps_left = CHECK_STEPS

    def request_step(self) -> None:
        assert self.is_running and not self.is_waiting
        self.is_waiting = True

    def poll(self) -> Outcome | None:
        self._steps_left, self.is_waiting = self._steps_left - 1, False
        if self.is_running:
            return None
        self._store.on_checked()
        return Outcome() if is_whole(self._store.disk) else Outcome(damage="a row does not verify")

    def close(self) -> None:
        self._steps_left, self.is_waiting = 0, False


class Rewrite:
    """A repair in one step: it saves the state in memory, with the stored copies of its damaged rows."""

    is_outdated = False

    def __init__(self, store: Store, local: ReplicaState) -> None:
        self._store, self._local = store, local

    def step(self) -> bool:
        local, disk = self._local, self._store.disk
        state = local.state
        damaged = {key: disk.rows.get(key) for key, row in state.rows.items() if not is_intact(key, row)}
        if damaged:
            local.scrubber.report(*damaged)
        rows = dict.fromkeys(disk.rows) | state.rows | damaged
        records = dict.fromkeys(disk.records) | state.pack_records()
        save = Save(changes=Changes(state.applied, state.metadata, rows, records, {}, 0), commit=local.commit)
        trial = disk.copy()
        trial.save(save)
        try:
            trial.state()
        except ValueError as error:
            raise CannotRewrite(str(error)) from error
        if not is_whole(trial):
            raise CannotRewrite("neither memory nor the disk has all of the data")
        disk.save(save)
        self._store.on_repaired()
        return True

    def on_flush(self, changes: Changes) -> None:
        pass

    def abandon(self) -> None:
        pass
