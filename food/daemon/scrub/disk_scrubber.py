"""Directs the scrubber process (process.py) through the checks of the store's files, without blocking the loop.

That process reads while the daemon writes. A healthy store must never be reported as damaged, so:

- Checkpoints, the only writes to the database file, wait for a running step. If one cannot, the step is repeated.
- A step that finds damage is repeated once the daemon's current save has ended, and must find the same again.
- A history file counts only if the store still uses it.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

from food.core.memory_budget import MIB
from food.core.raft.replica_state import ReplicaState
from food.daemon.clock import monotonic_ms
from food.daemon.storage.database import CHECKPOINT_BYTES
from food.daemon.storage.history_files import PREFIX, File
from food.daemon.storage.store import Store

PASS = ("blocks", "wal", "log", "segments", "tables", "history")  # the checks in food/daemon/storage/checks.py
# What a restart depends on. "tables" comes first, because it begins with a checkpoint. The history is expendable.
BEFORE_RESTART = ("tables", "blocks", "start")
BEFORE_STOP = PASS[:-1]
HISTORY_STEP_FILES = 4
REPLY_BYTES_MAX = 64 * 1024
STEP_MS_MAX = 600_000  # then the process counts as hung
START_CHECK_DELAY_BYTES = 1024 * MIB  # how long checkpoints wait for the check "start", which cannot be split
WAIT_MS = 50  # between two heartbeats
EXIT_S_MAX = 0.5


class Outcome(NamedTuple):
    """How a pass over the disk has ended. All fields are empty if the disk is intact."""

    damage: str = ""
    is_history_only: bool = False
    error: str = ""  # why the disk could not be checked


class DiskScrubber:
    """One pass at a time over the store's files. Call `request_step` and `poll` in turn, between saves."""

    def __init__(self, store: Store, local: ReplicaState):
        self._store, self._local = store, local
        self.cpu_s = 0.0  # used by scrubber processes; the caller may reset it
        self._checks: list[str] = []  # what remains of the pass
        self._cursor: int | None = None  # of the first of them
        self._process: subprocess.Popen[bytes] | None = None
        self._process_cpu_s = 0.0
        self._reply = b""
        self._requested_ms: int | None = None  # None unless a step is running
        self._is_step_obsolete = False  # it belongs to an abandoned pass
        self._checkpoints = 0  # the database's count when the step began
        self._history_files: list[File] = []  # those that the step reads
        self._suspicion = ""  # what the last step has found, if this one repeats it

    @property
    def is_running(self) -> bool:
        return bool(self._checks)

    @property
    def is_waiting(self) -> bool:
        """Whether a step has been requested, and its reply has not been handled yet."""
        return self._requested_ms is not None

    @property
    def position(self) -> tuple[str, int | None] | None:
        return (self._checks[0], self._cursor) if self._checks else None

    def begin(self, checks: tuple[str, ...] = PASS, position: tuple[str, int | None] | None = None) -> None:
        """Begin a pass, or continue an earlier process's from `position`. This abandons any running pass."""
        name, self._cursor = position if position and position[0] in checks else ("", None)
        self._checks = [*checks[checks.index(name) if name else 0 :]]
        self._suspicion, self._is_step_obsolete = "", self.is_waiting

    def run(self, checks: tuple[str, ...], within_ms: int) -> Outcome | None:
        """Run a pass at full speed and wait for it. Return None if it takes longer than `within_ms`."""
        self.begin(checks)
        deadline_ms, outcome = monotonic_ms() + within_ms, None
        while not outcome and monotonic_ms() < deadline_ms:
            self._store.database.feed_watchdog()
            outcome = self.poll(wait_ms=WAIT_MS) if self.is_waiting else self.request_step()
        return outcome

    def request_step(self) -> Outcome | None:
        """Have the scrubber process run the next step. Return an outcome only if it cannot be started."""
        assert self._checks and not self.is_waiting
        name, db = self._checks[0], self._store.database
        if name == "tables" and not db.has_room_for_checkpoint():  # a failed checkpoint would end the daemon
            self._checks = []
            return Outcome(error=f"there is too little free space in {db.path.parent}: free disk space")
        request = json.dumps([name, self._cursor, *self._prepare(name)]).encode() + b"\n"
        try:
            self._process = self._process or self._start_process()
            assert self._process.stdin
            os.write(self._process.stdin.fileno(), request)  # never blocks: the pipe is empty, and a request is short
        except OSError as error:
            return self._fail(f"its process cannot be started or has exited: {error}")
        self._requested_ms, self._checkpoints = monotonic_ms(), db.checkpoints
        db.checkpoint_delay_bytes = START_CHECK_DELAY_BYTES if name == "start" else CHECKPOINT_BYTES
        return None

    def _prepare(self, name: str) -> list[Any]:
        """Return the arguments of a check, which say what the files must contain. Raises StoreBroken."""
        store = self._store
        if name == "tables":
            store.database.checkpoint()  # so the next pass also verifies the rows that only the write-ahead log had
            numbers = store.segments.numbers
            return [store.flushed_index, self._local.log.last.index, [numbers[0], numbers[-1]] if numbers else []]
        if name == "history":
            files = [file for file in store.history.files if self._cursor is None or _number(file) < self._cursor]
            self._history_files = files[-HISTORY_STEP_FILES:]
            return [[(file.path.name, file.size, file.checksum) for file in self._history_files]]
        return []

    def _start_process(self) -> subprocess.Popen[bytes]:
        root = str(Path(__file__).resolve().parents[3])
        code = f"import sys; sys.path.insert(0, {root!r}); from food.scrubber import main; sys.exit(main())"
        options = ["-E"] * sys.flags.ignore_environment + ["-s"] * sys.flags.no_user_site
        argv = [sys.executable, *options, "-P", "-c", code, str(self._store.path.parent)]
        self._process_cpu_s, self._reply = 0.0, b""
        return subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)

    def poll(self, wait_ms: int = 0) -> Outcome | None:
        """Handle the running step's reply if it has arrived, and return the outcome if that ends the pass."""
        assert self._process and self._process.stdout and self._requested_ms is not None
        poller = select.poll()
        poller.register(self._process.stdout, select.POLLIN)
        if not poller.poll(wait_ms):
            is_hung = monotonic_ms() - self._requested_ms >= STEP_MS_MAX
            return self._fail(f"its process has not answered for {STEP_MS_MAX // 1000} s") if is_hung else None
        if not (data := os.read(self._process.stdout.fileno(), REPLY_BYTES_MAX)):
            return self._fail("its process has exited")
        self._reply += data
        if not self._reply.endswith(b"\n"):
            return None
        try:
            reply, self._reply = json.loads(self._reply), b""
        except ValueError:
            return self._fail("its process has sent an invalid reply")
        self.cpu_s, self._process_cpu_s = self.cpu_s + reply["cpu_s"] - self._process_cpu_s, reply["cpu_s"]
        is_obsolete = self._is_step_obsolete
        self._end_step()
        return None if is_obsolete or self._were_files_changed() else self._on_reply(reply)

    def _were_files_changed(self) -> bool:
        """Return whether the daemon has changed what the step was reading, other than by appending."""
        if self._checks[0] == "history":
            return not {*map(_number, self._history_files)} <= {*map(_number, self._store.history.files)}
        return self._checks[0] != "wal" and self._store.database.checkpoints != self._checkpoints

    def _on_reply(self, reply: dict[str, Any]) -> Outcome | None:
        name, damage = self._checks[0], reply.get("damage", "")
        if "error" in reply or (damage and damage == self._suspicion):
            self._checks = []
            return Outcome(damage, name == "history", reply.get("error", ""))
        self._suspicion = damage
        if damage:
            return None
        self._cursor = reply["cursor"]
        if name == "history" and len(self._history_files) == HISTORY_STEP_FILES:
            self._cursor = _number(self._history_files[0])
        if self._cursor is None:
            del self._checks[0]
        return None if self._checks else Outcome()

    def _end_step(self) -> None:
        self._requested_ms, self._is_step_obsolete = None, False
        self._store.database.checkpoint_delay_bytes = 0

    def _fail(self, error: str) -> Outcome:
        self.close()
        return Outcome(error=error)

    def close(self) -> None:
        """Abandon the pass, and end the scrubber process so that it keeps no file of the store open."""
        self._end_step()
        self._checks = []
        if process := self._process:
            self._process = None
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):  # a hung disk can delay its exit
                process.communicate(timeout=EXIT_S_MAX)


def _number(file: File) -> int:
    return int(file.path.name.removeprefix(PREFIX))
