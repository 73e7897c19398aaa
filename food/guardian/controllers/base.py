"""What the reconciler's keepers have in common.

A keeper looks after one thing: the promotion score, its floor, the node attributes, the report of a failure, Corosync's
node list, the look at another node, or a daemon that stands still. It compares what food desires with what it believes
to be true, and names the jobs that close the difference. So a new order, a tool that failed and a value that Pacemaker
lost are all the same case.

Pure: the time is passed in, and nothing here runs a tool or writes a log.
"""

from __future__ import annotations

from collections.abc import Iterable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.guardian_packets import PeerCheck

RETRY_FIRST_S = 0.2
RETRY_S_MAX = 10.0
ORDER_TRIES = 3  # after this many failed tries the daemon gets an error as its answer; the tries go on
ORDER_S = 8.0  # or after failing for so long: a tool that hangs gets more time with each try

UNKNOWN = object()  # we do not know what Pacemaker has
LOST = object()  # the CIB has lost what attrd still believes: setting it again does nothing, unless it is deleted first


class Job:
    """One call of a tool. `kind` is a row of the reconciler's table."""

    __slots__ = ("kind", "name", "value", "why")

    def __init__(self, kind: str, name: str = "", value: int | str | None = None, *, why: str = "") -> None:
        self.kind = kind
        self.name = name  # of an attribute, a node or a host
        self.value = value  # to be set
        self.why = why

    def arguments(self) -> list[int | str]:
        """What the tool must be told, beside the resource and the node."""
        return [*([self.name] if self.name else []), *([self.value] if self.value is not None else [])]

    def __repr__(self) -> str:
        return f"Job({' '.join(map(str, [self.kind, *self.arguments(), *([self.why] if self.why else [])]))})"


class JobResult:
    """What came of a job. `value` is what a question found out, `error` says what went wrong."""

    __slots__ = ("error", "status", "succeeded", "value")

    def __init__(self, worked: bool, value: object, status: int, error: str) -> None:
        self.succeeded = worked
        self.value = value
        self.status = status
        self.error = error


class Outbox:
    """What the keepers and the reconciler have to say. The guardian sends and logs it."""

    __slots__ = ("failures", "lines", "peer_checks", "reason", "replies")

    def __init__(self) -> None:
        self.replies: list[tuple[int, str | None]] = []  # (number of the daemon's order, error or None)
        self.lines: list[tuple[str, str]] = []  # (log level, text)
        self.peer_checks: list[PeerCheck | None] = []  # what the daemon wanted to know; None if a tool failed
        self.reason = ""  # why the daemon is not up yet, for an agent whose start runs out of time
        self.failures = 0  # how many there were, for the operators' metrics

    def reply(self, order: int, error: str | None = None) -> None:
        self.replies.append((order, error))

    def log(self, level: str, text: str) -> None:
        self.lines.append((level, text))

    def clear(self) -> None:
        self.replies.clear()
        self.lines.clear()
        self.peer_checks.clear()
        self.reason, self.failures = "", 0


class Backoff:
    """When something that failed may be tried again. Logs the first failure and the success after it, not every try."""

    __slots__ = ("_error", "_is_slow", "_outbox", "_since", "_what", "at", "failures", "is_persistent")

    def __init__(self, what: str, outbox: Outbox) -> None:
        self._what = what
        self._outbox = outbox
        self.at = 0.0
        self.failures = 0
        self.is_persistent = False  # a single failure is nothing unusual
        self._is_slow = False  # its tool was killed: the next tries may take half a minute
        self._since = 0.0
        self._error = ""

    @property
    def persistent_error(self) -> str:
        """What keeps failing, and why."""
        return f"{self._what} fails: {self._error}" if self.is_persistent or self._is_slow else ""

    def on_failure(self, now: float, error: str, *, is_slow: bool = False) -> None:
        self._error, self._is_slow = error, is_slow
        self.at = now + min(RETRY_FIRST_S * 2 ** min(self.failures, 10), RETRY_S_MAX)
        self.failures += 1
        if self.failures == 1:
            self._since = now
            self._outbox.log("warning", f"{self._what} failed: {error}; will be tried again")
        self.is_persistent = self.failures >= ORDER_TRIES or now - self._since >= ORDER_S

    def on_success(self) -> None:
        if self.failures:
            self._outbox.log("notice", f"{self._what} works again after {self.failures} failed tries")
        self.reset()

    def reset(self) -> None:
        """Something else is to be done now, which has not failed yet."""
        self.at, self.failures, self.is_persistent, self._is_slow = 0.0, 0, False, False


class Controller:
    """The shape of a keeper. Each kind of job has, in the reconciler's table, a method that takes its answer."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox

    def writes(self, now: float) -> Iterable[Job]:
        """Due jobs that make Pacemaker have what is desired. Only these run while food withdraws from Pacemaker."""
        return ()

    def jobs(self, now: float) -> Iterable[Job]:
        """All other jobs that are due, the most pressing first. Asked only while nothing more pressing is due."""
        return ()

    def on_job_started(self, job: Job, now: float) -> None:
        """The tool of this job, which may be another keeper's, is about to run."""

    def on_job_cancelled(self, job: Job) -> None:
        """The tool was killed because of something more pressing. It may have done its work all the same."""

    def wake_times(self) -> Iterable[float]:
        """When there may be something to do. Times in the past do not count."""
        return ()
