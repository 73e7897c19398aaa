"""A single member with a real store and a real scrubber process, but without sockets, and on a virtual clock."""

from __future__ import annotations

import select
from types import SimpleNamespace

from support.commands import command
from support.waiting import HANG_TIMEOUT_S

from food.core.environment import Environment
from food.core.iteration import finish_iteration
from food.core.raft.replica_state import FLUSH_MS, ReplicaState
from food.core.replica import Replica
from food.core.state.commands import LOG_VERSION
from food.daemon.scrub.record import ScrubRecord
from food.daemon.scrub.scrubber import Scrubber
from food.daemon.storage.store import Store

STEP_MS = 300
STEPS_MAX = 5_000


class ScrubbedNode:
    """The daemon's loop for a cluster of one. `errors` has what it logged as errors."""

    def __init__(self, directory):
        self.now_ms, self.errors, self.warnings = 0, [], []
        self.logger = SimpleNamespace(error=self.errors.append, warning=self.warnings.append, notice=lambda text: None)
        self.record = ScrubRecord(directory, self.logger.error)
        self.store, environment = self.open(directory), Environment(("n1",), 1_500, log_version=LOG_VERSION)
        self.local = ReplicaState(self.store.recovered, "nonce", environment)
        self.replica = Replica(self.local, 0)
        self.scrubber = Scrubber(self.replica, self.store, self.record, self.logger, 0)
        self.begin()

    def open(self, directory):
        return Store(directory, "n1")

    def begin(self):
        self.iterate()
        self.replica.leadership.promote(self.now_ms, self.now_ms + 10_000)
        self.run_until(lambda: self.replica.primary and self.local.state.log_version > 1)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.scrubber.close()
        self.store.close()

    def iterate(self, step_ms=STEP_MS):
        self.now_ms += step_ms
        self.replica.environment = self.replica.environment._replace(sweep_due=self.store.sweep_due)
        self.replica.tick(self.now_ms)
        finish_iteration(self.replica, self, self.now_ms)
        self.scrubber.step(self.now_ms, may_exit=True)
        self.store.checkpoint_if_due()
        if self.store.defragmenting:
            self.store.defragment_step()

    def run_until(self, condition, each=lambda: None):
        """Run the loop until the condition holds. The clock stands still while the scrubber process works."""
        for _ in range(STEPS_MAX):
            if condition():
                return
            each()
            self.iterate()
            if self.scrubber._disk.is_waiting:
                select.select([self.scrubber._disk._process.stdout], [], [], HANG_TIMEOUT_S)
        raise AssertionError(f"it did not happen in {STEPS_MAX} steps: {self.errors} {self.warnings}")

    def scrub(self, each=lambda: None):
        """Run until a pass over the disk that has not begun yet finds nothing."""
        self.run_until(lambda: not self.scrubber._disk.is_running, each)
        before = self.scrubber._disk_checked_s
        self.run_until(lambda: self.scrubber._disk_checked_s != before, each)

    def write(self, op, *arguments):
        self.replica.propose("request", command(op, *arguments))
        self.iterate(1)

    def flush(self):
        """Move all writes into the tables of the database file."""
        self.iterate(FLUSH_MS)
        self.store.database.checkpoint()

    @property
    def values(self):
        return {key: row.value for key, row in self.local.state.rows.items()}

    # The core's shell

    def save(self, save):
        self.store.save(save)
        if save.changes:
            self.scrubber.on_flush(save.changes)

    def reply(self, request, result):
        self.result = result

    def publish(self, message):
        pass

    def log_line(self, severity, text):
        pass
