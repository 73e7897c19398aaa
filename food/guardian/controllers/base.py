"""The interface and the helper classes that all controllers share.

A controller manages one thing: the promotion score, the default score, the node attributes, their refresh, the clone's
record, the failure report, Corosync's node list, peer checks, cluster status polls, or a stalled daemon. It compares
the desired state with the observed state and yields the jobs that remove the difference. So a new request, a failed
tool and a value that Pacemaker lost are all handled in the same way.

Controllers do no I/O: they get the time as an argument, and neither run tools nor write to the log.
"""

from __future__ import annotations

from collections.abc import Iterable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.wire.guardian_packets import ClusterStatus, PeerCheck

RETRY_FIRST_S = 0.2
RETRY_S_MAX = 10.0
PERSISTENT_FAILURES = 3  # after this many failures the daemon gets an error reply; the retries continue
PERSISTENT_FAILURE_S = 8.0  # or after failing this long, because a hanging tool's timeout grows with each retry

UNKNOWN = object()  # the value in Pacemaker is unknown


class Job:
    """One invocation of a CLI tool. `kind` names the operation, such as "set_score"."""

    def __init__(self, kind: str, name: str = "", value: int | str | None = None, *, why: str = "") -> None:
        self.kind = kind
        self.name = name  # the attribute, node or host that the job is about
        self.value = value  # the value to set, or another argument
        self.why = why

    def arguments(self) -> list[int | str]:
        """Return the job's name and value, where set, as arguments for the function that builds its command line."""
        return [argument for argument in (self.name or None, self.value) if argument is not None]

    def __repr__(self) -> str:
        words = [self.kind, *map(str, self.arguments()), *([self.why] if self.why else [])]
        return f"Job({' '.join(words)})"


class JobResult:
    """The outcome of a job. `value` is the parsed output of a query, and `error` describes a failure."""

    def __init__(self, succeeded: bool, value: object, status: int, error: str) -> None:
        self.succeeded = succeeded
        self.value = value
        self.status = status  # the tool's exit status; negative if it was killed, as after a timeout
        self.error = error


class Outbox:
    """Replies, log lines and results that the controllers and the reconciler queue for the guardian to deliver."""

    def __init__(self) -> None:
        self.replies: list[tuple[int, str | None]] = []  # (ID of the daemon's request, error or None)
        self.lines: list[tuple[str, str]] = []  # (log level, text)
        self.peer_checks: list[PeerCheck | None] = []  # results for the daemon; None if a tool failed
        self.cluster_statuses: list[ClusterStatus | None] = []  # summaries of crm_mon; None if it failed
        self.startup_wait_reason = ""  # why the daemon is not up yet; the agent reports it if its start times out
        self.new_failures = 0  # number of new daemon failures, for the metrics

    def reply(self, request_id: int, error: str | None = None) -> None:
        self.replies.append((request_id, error))

    def log(self, level: str, text: str) -> None:
        self.lines.append((level, text))

    def clear(self) -> None:
        self.replies.clear()
        self.lines.clear()
        self.peer_checks.clear()
        self.cluster_statuses.clear()
        self.startup_wait_reason, self.new_failures = "", 0


class Backoff:
    """Exponential backoff for a failing operation. Logs the first failure and the recovery, not every retry."""

    def __init__(self, operation: str, outbox: Outbox) -> None:
        self._operation = operation
        self._outbox = outbox
        self.retry_at = 0.0
        self.failures = 0  # since the last success
        self.keeps_failing = False  # the current series of retries has failed for long enough to give an error reply
        self._retries = 0  # in the current series
        self._is_persistent = False  # a series kept failing, or the tool timed out and a retry may take half a minute
        self._series_started_at = 0.0
        self._error = ""

    @property
    def persistent_error(self) -> str:
        """A message with the operation and its last error, if it keeps failing or timed out; otherwise empty."""
        return f"{self._operation} fails: {self._error}" if self._is_persistent else ""

    def on_failure(self, now: float, error: str, *, is_slow: bool = False) -> None:
        self._error = error
        self.retry_at = now + min(RETRY_FIRST_S * 2 ** min(self._retries, 10), RETRY_S_MAX)
        if not self.failures:
            self._outbox.log("warning", f"{self._operation} failed: {error}; retrying")
        if not self._retries:
            self._series_started_at = now
        self.failures += 1
        self._retries += 1
        failing_s = now - self._series_started_at
        self.keeps_failing = self._retries >= PERSISTENT_FAILURES or failing_s >= PERSISTENT_FAILURE_S
        self._is_persistent |= self.keeps_failing or is_slow

    def on_success(self) -> None:
        if self.failures:
            self._outbox.log("notice", f"{self._operation} works again after {self.failures} failed attempts")
        self.reset()

    def start_series(self) -> None:
        """Start a new series of retries without delay. The operation counts as failing until an attempt succeeds."""
        self.retry_at, self._retries, self.keeps_failing = 0.0, 0, False

    def reset(self) -> None:
        """Forget the failures and the delay, so that the next attempt can run immediately."""
        self.start_series()
        self.failures, self._is_persistent = 0, False


class Controller:
    """Base class of controllers, which each yield the CLI jobs that maintain or query one part of the cluster.

    A controller's method `jobs` yields its due jobs, most urgent first. While the daemon is being stopped or detached
    from its resource, only the jobs from `writes` run, which the controllers of the score and the attributes have.
    The reconciler's table of job kinds names the method that handles each result.
    """

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox

    def on_job_started(self, job: Job, now: float) -> None:
        """Handle the start of a job, which may belong to another controller."""

    def on_job_cancelled(self, job: Job) -> None:
        """Handle a job whose tool was killed for something more urgent. Its change may still have taken effect."""

    def wake_times(self) -> Iterable[float]:
        """Return the monotonic times at which this controller may have work to do. Times in the past are ignored."""
        return ()
