"""The node attributes that crm_mon shows, such as food-state. They are for people.

Only `food-store` and `food-ended` are read by food itself: they tell one of two members that the other one's daemon
has ended.

Pure: see base.py.
"""

from collections.abc import Iterable, Iterator

from food.guardian.controllers.base import LOST, UNKNOWN, Backoff, Controller, Job, JobResult, Outbox

ATTRIBUTES_MAX = 64
CHECK_S = 15.0
# Each write of an attribute makes Pacemaker compute a new transition, which delays a role that is just moving.
QUIET_S = 1.5
WAIT_S_MAX = 10.0


def prefixes(*names: str) -> tuple[str, ...]:
    """How the names of food's own attributes begin, for a resource of any of these names. All others are not food's."""
    return tuple(f"{name}-" for name in names if name)


class AttributeController(Controller):
    def __init__(self, outbox: Outbox) -> None:
        super().__init__(outbox)
        self._desired: dict[str, str | None] = {}  # None: there must be no such attribute
        self.exit_attributes: dict[str, str] = {}  # what the daemon wants to be written once it has died
        self._urgent: dict[str, str] = {}  # the part of `_desired` that somebody waits for
        self._believed: dict[str, object] = {}
        self._tries = Backoff("writing node attributes", outbox)
        self._unnoted: set[str] = set()  # not in the run directory, and so not set yet: no stop would know them
        self._noting = Backoff("noting the node attributes", outbox)
        self._check_at = 0.0
        self._to_check: list[str] = []
        self._checking = ""  # the attribute that is being read, unless a write has overtaken that
        self.quiet_until = 0.0
        self._waiting_since: float | None = None  # since when there has been something to write

    # Orders

    def has_capacity(self, names: Iterable[str]) -> bool:
        return len({*self._desired, *names}) <= ATTRIBUTES_MAX

    def request(self, number: int, attributes: dict[str, str | None], will: dict[str, str]) -> None:
        """Answered at once, because nothing waits for attributes, except for those in the will."""
        if not self.has_capacity(attributes | will):
            self._outbox.reply(number, f"more than {ATTRIBUTES_MAX} attributes")
            return
        self._desired.update(attributes)
        self.exit_attributes = will
        self._outbox.reply(number)

    @property
    def names(self) -> list[str]:
        """Those that may get set. The guardian notes them in the run directory before that."""
        return [*{name: text for name, text in (self._desired | self.exit_attributes).items() if text is not None}]

    def on_names_persisted(self) -> None:
        self._unnoted = set()
        self._noting.on_success()

    def on_persist_failed(self, names: Iterable[str], error: str, now: float) -> None:
        self._unnoted = {*names}
        self._noting.on_failure(now, error)

    def must_retry_persist(self, now: float) -> bool:
        return bool(self._unnoted) and now >= self._noting.at

    @property
    def persistent_error(self) -> str:
        """Why Pacemaker lacks attributes that are desired; empty unless that has failed several times."""
        return self._noting.persistent_error or self._tries.persistent_error

    def daemon_died(self) -> None:
        """Writes the will at once: the other one of two members may wait for this proof that the daemon has ended."""
        self._desired.update(self.exit_attributes)
        self._urgent = self.exit_attributes

    def restore_names(self, names: Iterable[str]) -> None:
        """A guardian that was killed may have left these in Pacemaker."""
        self._believed = dict.fromkeys(names, UNKNOWN)

    def clear(self) -> None:
        """The proof of a backup's death stays, for a primary that has not looked yet. The next daemon deletes it."""
        proofs = {name for name in self._urgent if name.endswith("-ended")}
        self._desired = dict.fromkeys(name for name in [*self._desired, *self._believed] if name not in proofs)
        self._urgent = {}
        self._tries.reset()

    def reset(self) -> None:
        self._desired.clear()
        self._believed.clear()
        self._to_check.clear()
        self.exit_attributes = {}
        self._unnoted = set()
        self._noting.reset()

    def defer_writes(self, now: float) -> None:
        """Delays writes and checks, because the role may be moving."""
        self.quiet_until = now + QUIET_S

    def check(self, now: float) -> None:
        self._check_at = now

    # Jobs

    def writes(self, now: float) -> Iterator[Job]:
        if now < self._tries.at:
            return
        for name, value in self._desired.items():
            believed = self._believed.get(name, UNKNOWN)
            if believed == value:
                continue
            if value is None or believed is LOST:
                yield Job("delete_attribute", name)
            elif name not in self._unnoted or name in self._urgent:  # a failover must not wait for room in /run
                yield Job("set_attribute", name, value)

    def urgent_writes(self, now: float) -> Iterator[Job]:
        """The writes that do not wait until the role has settled."""
        yield from (job for job in self.writes(now) if job.name in self._urgent)

    def jobs(self, now: float) -> Iterator[Job]:
        """Writes, once the role has settled or they have waited long enough. Then checks, one attribute at a time."""
        if now < self._tries.at:
            return
        pending = list(self.writes(now))
        if pending:
            if self._waiting_since is None:
                self._waiting_since = now
            if now >= self._write_at(self._waiting_since):
                yield from pending
            return
        self._waiting_since = None
        self._tries.reset()  # what failed is not desired any more
        if not self._to_check and now >= self._check_at:
            self._check_at = now + CHECK_S
            self._to_check = [name for name, value in self._desired.items() if value is not None]
        if self._to_check and now >= self.quiet_until:
            yield Job("get_attribute", self._to_check[0])

    def _write_at(self, waiting_since: float) -> float:
        return min(self.quiet_until, waiting_since + WAIT_S_MAX)

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "get_attribute":
            self._checking = job.name
        elif job.kind in ("set_attribute", "delete_attribute") and job.name == self._checking:
            self._checking = ""

    def on_job_cancelled(self, job: Job) -> None:
        if job.kind == "set_attribute":
            self._believed[job.name] = UNKNOWN

    def wake_times(self) -> Iterator[float]:
        yield self._tries.at
        yield self._noting.at
        if self._waiting_since is not None:
            yield self._write_at(self._waiting_since)

    # Answers

    def on_written(self, job: Job, answer: JobResult, now: float) -> None:
        if not answer.succeeded:
            self._believed[job.name] = UNKNOWN
            if job.name in self._desired:  # to the end of the line: one that always fails must not hold up the others
                self._desired[job.name] = self._desired.pop(job.name)
            self._tries.on_failure(now, answer.error)
            return
        self._tries.on_success()
        self._believed[job.name] = job.value if job.kind == "set_attribute" else None
        self._check_at = max(self._check_at, now + QUIET_S)

    def on_checked(self, job: Job, answer: JobResult, now: float) -> None:
        if self._to_check and self._to_check[0] == job.name:
            self._to_check.pop(0)
        desired = self._desired.get(job.name)
        if (
            not answer.succeeded
            or desired is None
            or self._believed.get(job.name) != desired
            or job.name != self._checking
        ):
            return
        if answer.value != desired:
            text = f"node attribute {job.name} was {desired!r}, and is {answer.value!r} in the CIB: restoring it"
            self._outbox.log("warning", text)
            self._believed[job.name] = LOST
