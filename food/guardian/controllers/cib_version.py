"""Poll the CIB's version, so that everything else is read from the CIB only after it has changed.

Invariant: a reading counts as current only if the CIB's version has not changed since before the reading began, a
poll has confirmed that, and the next poll is not overdue. While the polls fail or hang, each reader therefore polls at
its own interval. A quiet cluster is polled less often (quiet_period.py).

This module does no I/O; base.py explains how controllers are driven.
"""

from __future__ import annotations

from collections.abc import Iterator

from food.guardian.controllers.base import Controller, Job, JobResult, Outbox
from food.guardian.controllers.quiet_period import QuietPeriod
from food.pacemaker.tools import Argv, Fields, Instance, parse_xml_tree

POLL_S = 2.0  # a lost promotion score is noticed within this time
POLL_S_MAX = 10.0
POLL_PAUSE_FACTOR = 4  # pause for this multiple of a poll's duration, to leave a slow machine time for other work
OVERDUE_S = 2.0  # a poll that is this late confirms nothing any more
# A CIB that was replaced can have the same version by chance, and the readers' tools can change.
READING_AGE_S_MAX = 600.0


def get_cib_version(instance: Instance) -> Argv:
    return ["cibadmin", "--query", "--no-children", "--xpath", "/cib"]


def parse_cib_version(status: int, output: str) -> tuple[bool, Fields | None]:
    """Parse cibadmin's output into (success, the attributes of the CIB's root). Each change raises one of them."""
    _, root = parse_xml_tree(status, output)
    if root is None or "num_updates" not in root.attrib:
        return False, None
    return True, root.attrib


class CibVersionController(Controller):
    def __init__(self, outbox: Outbox, quiet: QuietPeriod) -> None:
        super().__init__(outbox)
        self._quiet = quiet
        self.generation = 0  # rises whenever the CIB may have changed
        self._has_succeeded = False  # the last poll
        self._version: object = None
        self._expires_at = 0.0
        self._started_at = 0.0
        self._finished_poll_started_at = 0.0
        self._due_at = 0.0  # of the next poll, unless the cluster is quiet

    @property
    def _poll_at(self) -> float:
        if not self._has_succeeded:
            return self._due_at
        return self._quiet.postpone(self._due_at, self._finished_poll_started_at)

    def is_confirmed(self, now: float) -> bool:
        """Return whether `generation` is up to date."""
        return self._has_succeeded and now < self._poll_at + OVERDUE_S

    def jobs(self, now: float) -> Iterator[Job]:
        if now >= self._poll_at:
            yield Job("get_cib_version")

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "get_cib_version":
            self._started_at = now

    def on_result(self, job: Job, result: JobResult, now: float) -> None:
        """Record the CIB's version. A failure is not logged, because the readers report their own."""
        has_changed = result.value != self._version
        is_comparable = result.succeeded and self._has_succeeded
        if has_changed and is_comparable:
            self._quiet.on_change_found(self._finished_poll_started_at, now)
        if not result.succeeded or has_changed or now >= self._expires_at:
            self.generation += 1
            self._expires_at = now + READING_AGE_S_MAX
        self._version = result.value
        pause_s = min(POLL_PAUSE_FACTOR * (now - self._started_at), POLL_S_MAX)
        self._due_at = max(self._started_at + POLL_S, now + pause_s)
        self._finished_poll_started_at = self._started_at
        self._has_succeeded = result.succeeded

    def wake_times(self) -> Iterator[float]:
        yield self._poll_at


class CibReading:
    """Tells one reader whether the CIB may have changed since it last began to read."""

    def __init__(self, version: CibVersionController) -> None:
        self._version = version
        self._generation: int | None = None

    def is_outdated(self, now: float) -> bool:
        return self._generation != self._version.generation or not self._version.is_confirmed(now)

    def begin(self) -> None:
        self._generation = self._version.generation

    def discard(self) -> None:
        """Forget the last reading, because it has failed, or because the reader now expects something else."""
        self._generation = None
