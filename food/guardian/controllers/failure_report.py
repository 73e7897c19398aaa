"""Report a failure with `crm_resource --fail`, so that Pacemaker recovers the instance without waiting for a monitor.

That command accepts no reason: crm_mon shows "Simulated failure". So after the restart, daemon_link.py
publishes the reason as a node attribute. A degraded monitor could carry it, too, but that can delay a failover:
Pacemaker 2.1.5 waits in vain when it cancels such a monitor under a new DC.

This module does no I/O; base.py explains how controllers are driven.
"""

from collections.abc import Iterator

from food.guardian.controllers.base import Backoff, Controller, Job, JobResult, Outbox

# Pacemaker moves the role of a dead primary within 0.15 to 0.2 s after its score is deleted. If a failure were reported
# before that, Pacemaker would restart the instance first and promote another one only then. So wait, up to this limit.
ROLE_MOVE_LIMIT_S = 3.0
# The promote of a dead candidate fails by itself when the agent sees the daemon's lock free. A report at the same time
# would count as a second failure.
CANDIDATE_DELAY_S = 0.5
# A report that leads to no stop is repeated if Pacemaker has lost it.
REPEAT_FIRST_S = 10.0
REPEAT_S_MAX = 300.0
HISTORY_RETRY_S = 1.0


class FailureReportController(Controller):
    """Controller that runs `crm_resource --fail`, each time after checking that Pacemaker has not seen the failure."""

    def __init__(self, outbox: Outbox) -> None:
        super().__init__(outbox)
        self.report_at: float | None = None  # when the next job is due; None if there is nothing to report
        self.why = ""
        self._pending_requests: list[int] = []  # IDs of the daemon's requests that await a reply
        self._backoff = Backoff("reporting the failure", outbox)
        self._daemon_died = False
        self._canceled = False  # a stop or release has made the result of a running report irrelevant
        self._repeats = 0
        self._cib_shows_healthy = False  # it has operation history for this instance, but no record of this failure
        self._failed_at = 0.0
        self.wall_clock_offset_s = 0.0  # offset of the wall clock from the monotonic time that is passed in

    # Requests

    def request(self, request_id: int, why: str, now: float) -> None:
        """Schedule an immediate `crm_resource --fail` for this instance, for the daemon's request `request_id`."""
        self._pending_requests.append(request_id)
        self._schedule_report(why, now, delay_s=0.0)

    def daemon_died(self, role: str, why: str, now: float, *, restart_first: bool = False) -> None:
        self._daemon_died = True
        delay_s = {"primary": ROLE_MOVE_LIMIT_S, "candidate": CANDIDATE_DELAY_S}.get(role, 0.0)
        self._schedule_report(why, now, 0.0 if restart_first else delay_s)

    def on_demoted(self, now: float) -> None:
        """Postpone `crm_resource --fail` after Pacemaker demoted the dead primary, so it can promote another node.

        Usually Pacemaker's next monitor action detects the dead daemon meanwhile. A monitor that runs before the other
        node's promote does not report the failure, so the postponed command is still needed for that case.
        """
        self.report_at = now + ROLE_MOVE_LIMIT_S

    def cancel(self, why: str) -> None:
        """Cancel the pending `crm_resource --fail`, and reply to the daemon's waiting requests with the error `why`."""
        self.report_at, self._cib_shows_healthy = None, False
        self._reply_to_all(why)

    def clear(self) -> None:
        """Drop the pending report for a stop or release, and ignore the result of a running one."""
        self.report_at, self._canceled = None, True

    def _schedule_report(self, why: str, now: float, delay_s: float) -> None:
        self.why, self._failed_at = why, now
        self.report_at = now + delay_s
        self._canceled = False
        self._outbox.new_failures += 1  # count it now, because a monitor may find the failure before it is reported

    def _reply_to_all(self, error: str | None) -> None:
        for request_id in self._pending_requests:
            self._outbox.reply(request_id, error)
        self._pending_requests.clear()

    # Jobs

    def jobs(self, now: float) -> Iterator[Job]:
        """Yield the due `crm_resource --fail` job, or first a query whether Pacemaker considers the instance healthy.

        A failure that a monitor has found would count twice. And after its own restart or `pcs resource cleanup`,
        Pacemaker remembers nothing until it has probed the node again. A failure that is reported in between gets the
        call ID 999999999, and so stays newer than every later start.
        """
        if self.report_at is None or now < max(self.report_at, self._backoff.retry_at):
            return
        if self._cib_shows_healthy:
            yield Job("fail", why=self.why)
        else:
            yield Job("get_history", value=int(self._failed_at + self.wall_clock_offset_s))

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "get_history":
            self.report_at = now + HISTORY_RETRY_S  # query again, unless the result makes the report due
        elif job.kind == "fail":
            self.report_at, self._cib_shows_healthy = None, False

    def on_job_cancelled(self, job: Job) -> None:
        if job.kind == "fail" and self.report_at is None and not self._canceled:
            self.report_at = 0.0  # the tool may not have reported yet: start over at once

    def wake_times(self) -> Iterator[float]:
        yield self._backoff.retry_at
        if self.report_at is not None:
            yield max(self.report_at, self._backoff.retry_at)

    # Job results

    def on_history_read(self, job: Job, result: JobResult, now: float) -> None:
        if self.report_at is None:
            return
        if not result.succeeded:
            self._retry_after_error(result, now)
        elif result.value:  # the CIB shows the instance as healthy
            self.report_at, self._cib_shows_healthy = now, True

    def on_reported(self, job: Job, result: JobResult, now: float) -> None:
        if self._canceled:
            return
        if not result.succeeded:
            self._retry_after_error(result, now)
            return
        self._outbox.log("warning", f"resource failure reported to Pacemaker: {job.why}")
        self._backoff.on_success()
        self._reply_to_all(None)
        if self._daemon_died:  # repeat the report until Pacemaker stops the instance
            self.report_at = now + min(REPEAT_FIRST_S * 2 ** min(self._repeats, 10), REPEAT_S_MAX)
            self._repeats += 1

    def _retry_after_error(self, result: JobResult, now: float) -> None:
        self._backoff.on_failure(now, result.error)
        self.report_at = now
        if self._backoff.keeps_failing:
            self._reply_to_all(result.error)
