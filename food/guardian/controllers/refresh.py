"""Make attrd write its node attributes to the CIB again, after the CIB has lost some.

Pacemaker erases a node's attributes from the CIB when its controller exits, but attrd keeps them, and does not write a
value that has not changed. A refresh also restores the attributes of other resources, such as `pingd`, without which a
rule may ban the promotion. It deletes nothing that is set, so it demotes no primary, and proves no peer's termination.

Each refresh rewrites the attributes of all nodes, ends their dampening, and runs the alerts. Invariant: refreshes are
at least PAUSE_FIRST_S apart, and that pause doubles up to PAUSE_S_MAX while more are needed.

This module does no I/O; base.py explains how controllers are driven.
"""

from collections.abc import Iterator

from food.guardian.controllers.base import Backoff, Controller, Job, JobResult, Outbox

PAUSE_FIRST_S = 1.0  # the CIB can lose the attributes a second time, when the restarted controller joins
PAUSE_S_MAX = 30.0
CALM_S = 2 * PAUSE_S_MAX  # after this long without a refresh, the pause is short again


class RefreshController(Controller):
    def __init__(self, outbox: Outbox) -> None:
        super().__init__(outbox)
        self._backoff = Backoff("refreshing the node attributes", outbox)
        self._is_needed = False
        self._is_essential = False  # a takeover needs one of the lost attributes
        self._ended_at = -CALM_S
        self._pause_s = 0.0

    def request(self, *, essential: bool) -> None:
        self._is_needed = True
        self._is_essential |= essential

    def clear(self) -> None:
        self._is_needed = self._is_essential = False
        self._backoff.reset()

    def persistent_error(self, *, essential: bool) -> str:
        """Return the error that keeps the essential attributes, or only the others, from being restored."""
        return self._backoff.persistent_error if essential == self._is_essential else ""

    def jobs(self, now: float) -> Iterator[Job]:
        if self._is_needed and now >= self._ended_at + self._pause_s:
            yield Job("refresh_attributes")

    def wake_times(self) -> Iterator[float]:
        yield self._ended_at + self._pause_s

    def on_refreshed(self, job: Job, result: JobResult, now: float) -> None:
        """Begin the pause, even after a failure: a tool that timed out may have reached attrd."""
        if now - self._ended_at >= CALM_S:
            self._pause_s = PAUSE_FIRST_S
        else:
            self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)
        self._ended_at = now
        if not result.succeeded:
            self._backoff.on_failure(now, result.error)
            return
        self._backoff.on_success()
        self.clear()
