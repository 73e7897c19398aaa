"""The report of a failure: `crm_resource --fail` makes Pacemaker recover an instance at once, not at its next monitor.

It takes no reason: crm_mon shows "Simulated failure". So after the restart the reason is a node attribute, which
`request_attributes` in guardian.py adds. A degraded monitor could carry it, too, but at the cost of a failover:
Pacemaker 2.1.5 waits in vain when it cancels such a monitor under a new coordinator.

Pure: see base.py.
"""

from collections.abc import Iterator

from food.guardian.controllers.base import Backoff, Controller, Job, JobResult, Outbox

# Pacemaker moves the role of a dead primary within 0.15 to 0.2 s after its score is gone. If the failure were reported
# before that, Pacemaker would restart the instance first and promote another one only then. So wait, but not for ever.
ROLE_MOVE_LIMIT_S = 3.0
# The promote of a dead candidate fails by itself when the agent sees the daemon's lock free. A report at the same time
# would count as a second failure.
CANDIDATE_DELAY_S = 0.5
# A report that leads to no stop is repeated if Pacemaker has lost it.
REPEAT_FIRST_S = 10.0
REPEAT_S_MAX = 300.0
HISTORY_AGAIN_S = 1.0


class FailureReportController(Controller):
    def __init__(self, outbox: Outbox) -> None:
        super().__init__(outbox)
        self.at: float | None = None  # when to report, None for nothing to report
        self.why = ""
        self._orders: list[int] = []  # the daemon's orders that are not answered yet
        self._tries = Backoff("reporting the failure", outbox)
        self._daemon_died = False
        self._withdrawn = False  # what a running tool reports does not matter any more
        self._repeats = 0
        self._in_history = False  # Pacemaker remembers actions of this instance, and not yet its failure
        self._failed_at = 0.0
        self.time_of_day_s = 0.0  # how far it is ahead of the time that is passed in

    # Orders

    def request(self, number: int, why: str, now: float) -> None:
        """The daemon itself asks to be recovered."""
        self._orders.append(number)
        self._report(why, now, 0.0)

    def daemon_died(self, role: str, why: str, now: float) -> None:
        self._daemon_died = True
        self._report(why, now, {"primary": ROLE_MOVE_LIMIT_S, "candidate": CANDIDATE_DELAY_S}.get(role, 0.0))

    def role_moved(self, now: float) -> None:
        """Pacemaker has demoted the dead primary, and promotes another one.

        Usually a monitor finds the failure meanwhile. One that runs before the promote leaves it to this report.
        """
        self.at = now + ROLE_MOVE_LIMIT_S

    def cancel(self, why: str) -> None:
        """The reason for the report is gone."""
        self.at, self._in_history = None, False
        self._reply(why)

    def clear(self) -> None:
        self.at, self._withdrawn = None, True

    def _report(self, why: str, now: float, wait_s: float) -> None:
        self.why, self._failed_at, self.at, self._withdrawn = why, now, now + wait_s, False
        self._outbox.failures += 1  # here, because a monitor of Pacemaker's may find the failure before it is reported

    def _reply(self, error: str | None) -> None:
        for number in self._orders:
            self._outbox.reply(number, error)
        self._orders.clear()

    # Jobs

    def jobs(self, now: float) -> Iterator[Job]:
        """Before each report, look whether Pacemaker still takes this instance for healthy.

        A failure that a monitor has found would count twice. And after its own restart or `pcs resource cleanup`,
        Pacemaker remembers nothing until it has probed the node again. A failure that is reported in between gets the
        call number 999999999, and so stays newer than every later start.
        """
        if self.at is not None and now >= max(self.at, self._tries.at):
            since = int(self._failed_at + self.time_of_day_s)
            yield Job("fail", why=self.why) if self._in_history else Job("get_history", value=since)

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "get_history":
            self.at = now + HISTORY_AGAIN_S
        elif job.kind == "fail":
            self.at, self._in_history = None, False

    def on_job_cancelled(self, job: Job) -> None:
        if job.kind == "fail" and self.at is None and not self._withdrawn:
            self.at = 0.0

    def wake_times(self) -> Iterator[float]:
        yield self._tries.at
        if self.at is not None:
            yield max(self.at, self._tries.at)

    # Answers

    def on_history_read(self, job: Job, answer: JobResult, now: float) -> None:
        if self.at is None:
            return
        if not answer.succeeded:
            self._failed(answer, now)
        elif answer.value:
            self.at, self._in_history = now, True

    def on_reported(self, job: Job, answer: JobResult, now: float) -> None:
        if self._withdrawn:
            return
        if not answer.succeeded:
            self._failed(answer, now)
            return
        self._outbox.log("warning", f"failure reported to Pacemaker: {job.why}")
        self._tries.on_success()
        self._reply(None)
        if self._daemon_died:
            self.at = now + min(REPEAT_FIRST_S * 2 ** min(self._repeats, 10), REPEAT_S_MAX)
            self._repeats += 1

    def _failed(self, answer: JobResult, now: float) -> None:
        self._tries.on_failure(now, answer.error)
        self.at = now
        if self._tries.is_persistent:
            self._reply(answer.error)
