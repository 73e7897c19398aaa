"""Paces the checks of memory and disk, reports what they find, and carries out the repair that the core decides on.

food/core/integrity/repair.py has that decision and its invariant.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from food.conditions.catalog import Code, Condition
from food.core.integrity.memory_scrubber import STEP_BYTES, URGENT_STEP_BYTES
from food.core.integrity.repair import DAMAGE_VERDICTS, Action, Verdict, decide
from food.core.memory_budget import MIB
from food.core.raft.replica_state import ReplicaState
from food.core.replica import Replica, StoreUnusable
from food.core.state.machine import Changes
from food.daemon.scrub.disk_scrubber import BEFORE_RESTART, BEFORE_STOP, DiskScrubber, Outcome
from food.daemon.scrub.pace import Pace, disk_share, is_small, memory_share
from food.daemon.scrub.record import DISK, MEMORY, ScrubRecord
from food.daemon.storage.defragmenter import feeding_watchdog
from food.daemon.storage.errors import (
    DatabaseRemoved,
    StoreBroken,
    StoreCorrupt,
    StoreUnreadable,
    describe,
    salvage_advice,
)
from food.daemon.storage.rewrite import CannotRewrite, Rewrite
from food.daemon.storage.store import Store
from food.shared.logger import Logger
from food.shared.plurals import pluralize

MEMORY_BURST_S, DISK_BURST_S = 0.003, 0.1  # of processor time. The former delays the loop, by at most one more step
PROGRESS_SAVE_MS = 60_000
HISTORY_STEP_BYTES = 4 * MIB
# Pacemaker never repeats a failed start, so the process must not exit before its start has been recorded as successful.
RESTART_AFTER_MS = 5_000
REPAIR_RETRY_MS = 60_000
REWRITE_ATTEMPTS_MAX = 2  # if clients outpace that many, the next one makes them wait
CHECK_ATTEMPTS_MAX = 3  # before a restart. If the disk cannot be checked that often, the next start has to do it
# A stop must end within seconds, and may need a repair after this check.
STOP_CHECK_MS, STOP_CHECK_BYTES_MAX = 1_000, 128 * MIB


class MustRestart(Exception):
    """The process must exit, so that the next one loads the store, which is intact."""


class Parts(NamedTuple):
    """What the scrubber uses to reach files and to pace itself. The simulator supplies its own."""

    disk_scrubber: Callable[[Store, ReplicaState], DiskScrubber] = DiskScrubber
    rewrite: Callable[[Store, ReplicaState], Rewrite] = Rewrite
    pace: Callable[[float, int], Pace] = Pace
    cpu_time_s: Callable[[], float] = time.thread_time
    step_bytes: int = STEP_BYTES
    urgent_step_bytes: int = URGENT_STEP_BYTES
    restart_after_ms: int = RESTART_AFTER_MS


DAEMON_PARTS = Parts()


class Scrubber:
    """The node's scrubber. Call `step` after every tick, and after every loop iteration while `is_busy` is set."""

    def __init__(
        self,
        replica: Replica,
        store: Store,
        record: ScrubRecord,
        logger: Logger,
        now_ms: int,
        parts: Parts = DAEMON_PARTS,
    ):
        self.is_busy = False
        self._replica, self._local, self._store = replica, replica.local, store
        self._record, self._logger, self._parts = record, logger, parts
        self._memory, self._disk = replica.local.scrubber, parts.disk_scrubber(store, replica.local)
        self._memory_pace, self._disk_pace = parts.pace(MEMORY_BURST_S, now_ms), parts.pace(DISK_BURST_S, now_ms)
        self._now_ms = self._started_ms = self._progress_saved_ms = now_ms
        self._memory_checked_s = time.monotonic()  # loading the state has hashed every row
        self._disk_checked_s: float | None = None
        self._is_memory_intact = False  # verified since the disk was found damaged
        self._disk_verdict = Verdict.UNCHECKED
        self._state = weakref.ref(self._local.state)  # shows when a snapshot has replaced it
        self._check_attempts = 0  # of the check before a restart
        self._rewrite: Rewrite | None = None
        self._rewrite_attempts = 0
        self._awaits_flush = False  # a rewrite begins right after the next one
        self._is_rewritten_for_restart = False
        self._repair_failure: CannotRewrite | None = None
        self._retry_ms = 0
        self._is_rewriting_history = False

    def conditions(self) -> list[Condition]:
        found = [Code.DAMAGE_FOUND(place=self._record.place)] if self._record.has_recent_finding else []
        return found + ([Code.DISK_DAMAGED(detail=self._repair_failure)] if self._repair_failure else [])

    @property
    def is_urgent(self) -> bool:
        """Whether the node waits for a check or a restart, and so needs frequent ticks."""
        return self._memory.damage is not None

    def step(self, now_ms: int, *, may_exit: bool) -> None:
        """Do a bounded amount of checking or repairing. Call this only when everything in memory has been saved.

        `may_exit` is False while an action of Pacemaker is running. Raises MustRestart, StoreUnusable or StoreBroken.
        """
        self._now_ms = now_ms
        if self._state() is not self._local.state:
            self._on_snapshot_installed()
        self._collect_findings()
        action = self._next_action(now_ms)
        self.is_busy = action in (Action.VERIFY_MEMORY, Action.REPAIR_DISK) and not self._awaits_flush
        match action:
            case Action.NOTHING:
                self._scrub(now_ms)
            case Action.VERIFY_MEMORY:
                self._is_memory_intact = self._memory.step(self._parts.urgent_step_bytes)
            case Action.VERIFY_DISK:
                self._verify_disk_before_restart()
            case Action.REPAIR_DISK:
                self._repair_disk()
            case _ if may_exit and self._is_safe_to_exit(now_ms):
                raise self._exit_reason(action)

    def _next_action(self, now_ms: int) -> Action:
        if self._memory.damage:
            return decide(Verdict.DAMAGED, self._disk_verdict, self._replica.peer_has_copy(now_ms))
        if self._disk_verdict is Verdict.REPAIR_FAILED and now_ms >= self._retry_ms:
            self._disk_verdict = Verdict.DAMAGED
        return decide(Verdict.INTACT if self._is_memory_intact else Verdict.UNCHECKED, self._disk_verdict, False)

    def _on_snapshot_installed(self) -> None:
        """Check the disk again before giving it up, because the snapshot has replaced the data in both copies."""
        self._state = weakref.ref(self._local.state)
        if self._memory.damage and self._disk_verdict in (Verdict.REPAIR_FAILED, Verdict.UNREPAIRABLE):
            self._disk_verdict, self._repair_failure = Verdict.UNCHECKED, None
            self._check_attempts, self._is_rewritten_for_restart = 0, False

    # --- Findings ---

    def _collect_findings(self) -> None:
        segments = self._store.segments
        if segments.keys_damaged_in_memory:
            self._memory.report(*segments.keys_damaged_in_memory)
        for finding in self._memory.take_findings():
            self._record.add_finding(MEMORY, finding.text, finding.keys)
            self._begin_rewriting_history()  # a damaged old value may have been saved there
        if self._disk.is_waiting and (outcome := self._disk.poll()):
            self._on_disk_outcome(outcome)
        # The sweep never withdraws its finding, which must not override a later check of the disk.
        if segments.disk_damage and self._disk_verdict is Verdict.UNCHECKED:
            self._on_disk_damage(f"{self._store.path} is corrupt: {segments.disk_damage}")

    def _on_disk_outcome(self, outcome: Outcome) -> None:
        if self._record.position:
            self._record.position = None
            self._record.save()
        if outcome.error:
            self._logger.warning(f"the scrubber could not check the disk, and will try again: {outcome.error}")
        elif outcome.damage and outcome.is_history_only:
            self._record.add_finding(DISK, outcome.damage)
            self._begin_rewriting_history()
        elif outcome.damage:
            self._on_disk_damage(outcome.damage)
        elif self._check_attempts:
            self._disk_verdict = Verdict.INTACT
            self._repair_failure = None
        else:
            self._disk_checked_s = time.monotonic()
            self._on_pass_completed()

    def _on_disk_damage(self, text: str) -> None:
        if self._disk_verdict is Verdict.REPAIR_FAILED:  # the last check has confirmed the earlier finding
            self._disk_verdict = Verdict.UNREPAIRABLE
        if self._disk_verdict in DAMAGE_VERDICTS:
            return
        self._write_watermark()
        self._record.add_finding(DISK, text)
        self._disk.close()
        self._memory.restart()
        self._disk_verdict, self._is_memory_intact = Verdict.DAMAGED, False
        if self._is_rewritten_for_restart:
            self._disk_verdict, self._repair_failure = Verdict.UNREPAIRABLE, CannotRewrite(text)

    def _write_watermark(self) -> None:
        """Tell the next start what the damaged store must contain, because this process may not get to repair it."""
        try:
            self._store.write_watermark()
        except OSError as error:
            self._logger.error(
                f"damage not recorded: {describe(self._store.path, error)}; unless `damage repaired` follows, the store"
                " may lack writes at the next start: move it away before then, if another node has the data"
            )

    def _on_pass_completed(self) -> None:
        if self._disk_checked_s is not None:
            self._record.completed_s = min(self._memory_checked_s, self._disk_checked_s)

    # --- Regular checks ---

    def _scrub(self, now_ms: int) -> None:
        self._scrub_memory(now_ms)
        if self._is_rewriting_history:
            self._rewrite_history()
        elif self._disk_verdict is Verdict.UNCHECKED:
            self._scrub_disk(now_ms)

    def _scrub_memory(self, now_ms: int) -> None:
        pace, state = self._memory_pace, self._local.state
        pace.earn(memory_share(state.bytes), now_ms)
        pace.begin_pass_if_due(state.bytes, now_ms)
        while pace.is_in_pass and pace.credit_s > 0 and not self._memory.damage:
            started_s = self._parts.cpu_time_s()
            if self._memory.step(self._parts.step_bytes):
                pace.is_in_pass, self._memory_checked_s = False, time.monotonic()
                self._on_pass_completed()
            pace.credit_s -= self._parts.cpu_time_s() - started_s

    def _scrub_disk(self, now_ms: int) -> None:
        pace, disk, state_bytes = self._disk_pace, self._disk, self._local.state.bytes
        pace.earn(disk_share(state_bytes, is_memory_in_pass=self._memory_pace.is_in_pass), now_ms)
        pace.credit_s, disk.cpu_s = pace.credit_s - disk.cpu_s, 0.0
        pace.is_in_pass = disk.is_running
        if pace.begin_pass_if_due(state_bytes, now_ms):
            disk.begin(position=None if is_small(state_bytes) else self._record.position)
            self._progress_saved_ms = now_ms
        if not disk.is_running or disk.is_waiting or pace.credit_s <= 0:
            return
        if now_ms - self._progress_saved_ms >= PROGRESS_SAVE_MS:
            self._progress_saved_ms, self._record.position = now_ms, disk.position
            self._record.save()
        if outcome := disk.request_step():
            self._on_disk_outcome(outcome)

    # --- Repairs ---

    def _begin_rewriting_history(self) -> None:
        if not self._memory.damage:
            self._local.state.recent.mark_unsaved()
            self._is_rewriting_history = True

    def _rewrite_history(self) -> None:
        state = self._local.state
        unsaved = state.recent.take_unsaved(state.revision, HISTORY_STEP_BYTES)
        self._store.history.save(unsaved, self._store.budget.history)
        self._is_rewriting_history = unsaved.revision is None

    def _verify_disk_before_restart(self) -> None:
        disk = self._disk
        if not self._check_attempts or not disk.is_running:
            if self._check_attempts >= CHECK_ATTEMPTS_MAX:
                was_found_damaged = self._disk_verdict is Verdict.REPAIR_FAILED
                self._disk_verdict = Verdict.UNREPAIRABLE if was_found_damaged else Verdict.INTACT
                return
            self._check_attempts += 1
            disk.close()  # the check "start" imports more, and an upgrade may have replaced an old process's files
            disk.begin(BEFORE_RESTART)
        if not disk.is_waiting and (outcome := disk.request_step()):
            self._on_disk_outcome(outcome)

    def on_flush(self, changes: Changes) -> None:
        """Pass a saved flush to the running rewrite, or begin one that has waited for it."""
        if self._rewrite:
            self._rewrite.on_flush(changes)
        elif self._awaits_flush:
            self._begin_rewrite()

    def _begin_rewrite(self) -> None:
        self._awaits_flush = bool(self._local.state.changed_keys) and not self._memory.damage
        if self._awaits_flush:
            return
        self._rewrite_attempts += 1
        try:
            self._rewrite = self._parts.rewrite(self._store, self._local)
        except CannotRewrite as failure:
            self._on_repair_failed(failure)

    def _repair_disk(self) -> None:
        if self._rewrite and self._rewrite.is_outdated:
            self._abandon_rewrite()
        if not self._rewrite:
            self._begin_rewrite()
        if not (rewrite := self._rewrite):
            return
        was_receiving = self._store.is_receiving_snapshot
        try:
            is_done = self._finish(rewrite) if self._rewrite_attempts > REWRITE_ATTEMPTS_MAX else rewrite.step()
        except CannotRewrite as failure:
            self._on_repair_failed(failure)
            return
        if is_done:
            self._on_repaired()
            if was_receiving:  # the chunks that had arrived are gone, and saving the next one would fail
                raise MustRestart("the store was damaged, and has been written again from memory")

    def _finish(self, rewrite: Rewrite) -> bool:
        while not rewrite.step():
            self._store.database.feed_watchdog()
        return True

    def _abandon_rewrite(self) -> None:
        if self._rewrite:
            self._rewrite.abandon()
        self._rewrite = None

    def _on_repaired(self) -> None:
        self._logger.notice(f"damage repaired: {self._store.path} has been written again from memory")
        self._rewrite = self._repair_failure = self._record.position = None
        self._disk_verdict, self._is_memory_intact = Verdict.UNCHECKED, False
        self._rewrite_attempts = self._check_attempts = 0
        self._is_rewritten_for_restart = bool(self._memory.damage)
        self._disk_pace.begin_again(self._now_ms)  # read the new file back

    def _on_repair_failed(self, failure: CannotRewrite) -> None:
        if str(failure) != str(self._repair_failure):
            self._logger.error(f"damage not repaired: {self._store.path} cannot be written again: {failure}")
        self._rewrite, self._repair_failure, self._disk_verdict = None, failure, Verdict.REPAIR_FAILED
        self._rewrite_attempts = self._check_attempts = 0
        self._retry_ms = self._now_ms + REPAIR_RETRY_MS

    # --- Exits ---

    def _is_safe_to_exit(self, now_ms: int) -> bool:
        """Return whether the next process would get on without an operator.

        Of two members, only the process that is paired with a silent peer can continue alone once that is fenced.
        """
        awaits_fencing = self._replica.primary and self._replica.pair.silent_peer(now_ms)
        return now_ms - self._started_ms >= self._parts.restart_after_ms and not awaits_fencing

    def _exit_reason(self, action: Action) -> Exception:
        assert self._memory.damage
        damage = f"the data in memory is damaged ({self._memory.damage.text})"
        if action is Action.RELOAD:
            return MustRestart(f"{damage}: restarting, to load it from the disk")
        damage += f", and so is {self._store.path}"
        if action is Action.FETCH_FROM_PEER:
            return StoreUnusable(damage)
        assert self._repair_failure
        return StoreBroken(f"{damage}; {self._describe_loss(self._repair_failure)}")

    def _describe_loss(self, failure: CannotRewrite) -> str:
        """Return what is lost and how to save the rest, after writing the names of the lost keys to their file."""
        lost = str(failure)
        if failure.keys:
            where = self._record.save_names("no good copy", failure.keys)
            lost = f"this node has no good copy of {pluralize(len(failure.keys), 'key')}{where}"
        return f"{lost}; if no other node has the data, {salvage_advice(failure.rescued or self._store.path.parent)}"

    @contextlib.contextmanager
    def rescuing_memory(self) -> Iterator[None]:
        """Save the copy in memory if the store's files make the block fail, and raise the reason for the exit."""
        try:
            try:
                yield
            except (StoreCorrupt, StoreUnreadable) as error:
                raise self.rescue_after_failed_save(error) from error
        except DatabaseRemoved as error:
            raise self._rescue_after_removal(error) from error

    def _rescue_after_removal(self, error: DatabaseRemoved) -> StoreBroken:
        """Make sure that a complete store outlives this process, and return the reason for the exit.

        No new database takes the place of the removed one. That may only have been moved, even if it looks deleted,
        and two stores with one ID could both vote.
        """
        self._disk.close()
        self._abandon_rewrite()
        database, is_damaged = self._store.database, self._disk_verdict in DAMAGE_VERDICTS
        with feeding_watchdog(database):
            if self._local.needs_state_load or (not is_damaged and database.complete_moved_file()):
                return error
        try:
            copy = self._set_memory_aside(f"{error}; this is a complete copy of the store, written from memory")
        except CannotRewrite as failure:
            return StoreBroken(f"{error}; saving the data from memory failed: {self._describe_loss(failure)}")
        database.delete_wal()
        return StoreBroken(
            f"{error}; all data has been saved from memory in {copy}: if no other node has it, bring it back from"
            " there (handbook/guides/recovery.md)"
        )

    def _set_memory_aside(self, why: str) -> Path:
        """Write the copy in memory as a quarantined store, and return its directory. Raises CannotRewrite."""
        with contextlib.suppress(OSError):  # the rewrite reports that
            self._store.path.parent.mkdir(0o700, exist_ok=True)
        try:
            return Rewrite(self._store, self._local).set_aside(why)
        except CannotRewrite as failure:
            if failure.rescued:
                raise
        with feeding_watchdog(self._store.database):
            self._store.close()  # a deleted file keeps its space for as long as it is open
        return Rewrite(self._store, self._local, may_fill_disk=True).set_aside(why)

    def rescue_after_failed_save(self, error: StoreBroken) -> Exception:
        """Write the store again from memory, because damage has made a save fail. Return the reason for the exit.

        Memory has everything that the save was to write, unless a snapshot was being loaded from the disk.
        """
        self._write_watermark()
        self._record.add_finding(DISK, str(error))
        if self._local.needs_state_load:
            return error
        self._abandon_rewrite()  # it lacks the failed save's flush
        has_copy = self._replica.peer_has_copy(self._now_ms)
        try:
            self._rewrite_at_once()
        except CannotRewrite as failure:
            text = f"{error}; writing the store again from memory failed"
            if has_copy and isinstance(error, StoreCorrupt):
                return StoreUnusable(f"{text}: {failure}")
            return StoreBroken(f"{text}: {self._describe_loss(failure)}")
        return MustRestart(f"{error}; the store has been written again from memory")

    def _rewrite_at_once(self) -> None:
        """Repair the disk for a process that is about to exit. Raises CannotRewrite or StoreBroken."""
        self._disk.close()
        if self._rewrite and self._rewrite.is_outdated:
            self._abandon_rewrite()
        self._finish(self._rewrite or self._parts.rewrite(self._store, self._local))
        self._on_repaired()

    def check_before_stop(self) -> None:
        """Repair the disk if it is damaged, because a stop discards the copy in memory. Raises StoreBroken."""
        with contextlib.suppress(OSError):  # the checks below deal with a failing disk
            self._store.database.check_in_place()
        self._collect_findings()
        if self._disk.is_running and not self._check_attempts:
            self._record.position = self._disk.position
        if self._disk_verdict is Verdict.UNCHECKED and (damage := self._find_damage_before_stop()):
            self._on_disk_damage(damage)
        if self._disk_verdict in DAMAGE_VERDICTS:
            self._write_watermark()  # there may have been saves since the finding
            try:
                self._rewrite_at_once()
            except CannotRewrite as failure:
                self._on_repair_failed(failure)

    def _find_damage_before_stop(self) -> str:
        """Checkpoint the database, and return the damage that this reveals, or "".

        Closing would checkpoint too, but ignores a failure. The only member first checks a small store once more,
        because no other node could supply the data afterward.
        """
        is_last_copy = self._local.voters == (self._local.store,)
        try:
            if is_last_copy and self._store.path.stat().st_size <= STOP_CHECK_BYTES_MAX:
                outcome = self._disk.run(BEFORE_STOP, STOP_CHECK_MS)
                if outcome and outcome.damage:
                    return outcome.damage
            self._store.database.checkpoint()
        except (StoreCorrupt, StoreUnreadable) as error:
            return str(error)
        except (StoreBroken, OSError):
            pass  # a full disk, for example: the write-ahead log still has everything
        return ""

    def close(self) -> None:
        self._disk.close()
        self._abandon_rewrite()
        self._record.save()
