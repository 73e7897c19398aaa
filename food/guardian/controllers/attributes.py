"""Maintain the node attributes that crm_mon shows to operators, such as food-state.

The guardian acts only on `food-store` and `food-ended`. In a two-member cluster, they tell a node that its peer's
daemon has exited.

This module does no I/O; base.py explains how controllers are driven.
"""

from collections.abc import Iterable, Iterator

from food.guardian.controllers.base import RETRY_S_MAX, UNKNOWN, Backoff, Controller, Job, JobResult, Outbox
from food.guardian.controllers.cib_version import CibReading
from food.guardian.controllers.refresh import RefreshController

ATTRIBUTES_MAX = 64
CHECK_S = 15.0  # while the CIB keeps changing
# Each write of an attribute makes Pacemaker compute a new transition, which delays a promotion in progress.
QUIET_S = 1.5
DEFER_S_MAX = 10.0
# A dead daemon's food-health is deleted after this long, unless Pacemaker has stopped the instance. A failover is over
# by then, so the deletion does not delay it.
STALE_HEALTH_S = 30.0
# A takeover needs only these attributes. The others inform operators, and must neither block nor delay it.
ESSENTIAL_SUFFIXES = ("-store", "-ended")


def attribute_prefixes(*names: str) -> tuple[str, ...]:
    """Return the name prefixes of the node attributes that food owns, for the given resource names.

    crm_mon does not show the attributes whose names begin with "#".
    """
    return tuple(f"{mark}{name}-" for name in names if name for mark in ("", "#"))


class AttributeController(Controller):
    def __init__(self, outbox: Outbox, reading: CibReading, refresh: RefreshController) -> None:
        super().__init__(outbox)
        self._reading = reading
        self._refresh = refresh
        self._desired: dict[str, str | None] = {}  # values by name; None: there must be no such attribute
        self.exit_attributes: dict[str, str] = {}  # attributes to write after the daemon has died
        self._urgent: dict[str, str] = {}  # `exit_attributes` once the daemon is dead; written without delay
        self._observed: dict[str, object] = {}  # in Pacemaker: a value, None, or UNKNOWN
        self._essential_backoff = Backoff("writing node attributes", outbox)
        self._informative_backoff = Backoff("writing informative node attributes", outbox)
        # Names not yet recorded in the run directory; not set until then, or a stop would miss them.
        self._unrecorded: set[str] = set()
        self._persist_backoff = Backoff("recording the node attribute names", outbox)
        self._check_at = 0.0  # when to read the attributes back from the CIB next
        self._names_to_check: list[str] = []
        self._name_being_read = ""  # reset if a write to it starts meanwhile, so that the read is ignored
        self.deferred_until = 0.0  # writes and checks wait until then, because the promoted role may be moving
        self._pending_since: float | None = None  # since when writes have been pending
        self._health_stale_at: float | None = None  # when to delete the food-health of a dead daemon

    # Requests

    def request(self, request_id: int, attributes: dict[str, str | None], exit_attributes: dict[str, str]) -> None:
        """Store the node attributes that the daemon wants, and reply to its request before they are written.

        A value of None deletes the attribute. `exit_attributes` are written only after the daemon has died, to tell the
        peer so. The reply is an error if there are too many attributes.
        """
        if len(self._desired | attributes | exit_attributes) > ATTRIBUTES_MAX:
            self._outbox.reply(request_id, f"the daemon requested more than {ATTRIBUTES_MAX} node attributes")
            return
        self._desired.update(attributes)
        self.exit_attributes = exit_attributes
        self._outbox.reply(request_id)

    def set_own(self, name: str, value: str) -> bool:
        """Store an attribute that the guardian itself wants, and return whether that is a change."""
        is_new = self._desired.get(name) != value
        self._desired[name] = value
        return is_new

    @property
    def names(self) -> list[str]:
        """The names of all node attributes that may be set, now or after the daemon's death."""
        return [name for name, value in (self._desired | self.exit_attributes).items() if value is not None]

    def on_names_persisted(self) -> None:
        self._unrecorded = set()
        self._persist_backoff.on_success()

    def on_persist_failed(self, names: Iterable[str], error: str, now: float) -> None:
        self._unrecorded = {*names}
        self._persist_backoff.on_failure(now, error)

    def must_retry_persist(self, now: float) -> bool:
        return bool(self._unrecorded) and now >= self._persist_backoff.retry_at

    def _backoff_of(self, name: str) -> Backoff:
        return self._essential_backoff if name.endswith(ESSENTIAL_SUFFIXES) else self._informative_backoff

    def persistent_error(self, *, essential: bool) -> str:
        """Return the error that keeps the essential attributes, or the others, out of Pacemaker.

        It is empty unless writing has failed repeatedly.
        """
        backoff = self._essential_backoff if essential else self._informative_backoff
        if backoff in map(self._backoff_of, self._unrecorded) and self._persist_backoff.persistent_error:
            return self._persist_backoff.persistent_error
        return backoff.persistent_error or self._refresh.persistent_error(essential=essential)

    def daemon_died(self, now: float) -> None:
        """Schedule urgent writes of the node attributes that announce the daemon's death, which the peer may await."""
        self._desired.update(self.exit_attributes)
        self._urgent = self.exit_attributes
        self._health_stale_at = now + STALE_HEALTH_S

    def mark_unknown(self, names: Iterable[str]) -> None:
        """Mark attributes that a killed guardian may have left in Pacemaker as having an unknown value."""
        self._observed = dict.fromkeys(names, UNKNOWN)

    def clear(self) -> None:
        """Schedule the deletion of all node attributes except `food-ended`, which shows that the daemon has exited.

        That one stays for a primary on the other node that has not read it yet. The next daemon deletes it.
        """
        kept_names = {name for name in self._urgent if name.endswith("-ended")}
        self._desired = dict.fromkeys(name for name in [*self._desired, *self._observed] if name not in kept_names)
        self._urgent = {}
        self._essential_backoff.reset()
        self._informative_backoff.reset()

    def reset(self) -> None:
        self._desired.clear()
        self._observed.clear()
        self._names_to_check.clear()
        self.exit_attributes = {}
        self._health_stale_at = None
        self._unrecorded = set()
        self._persist_backoff.reset()

    def defer_writes(self, now: float) -> None:
        """Delay attribute writes and checks briefly, because Pacemaker may be moving the promoted role."""
        self.deferred_until = now + QUIET_S

    def schedule_check(self, now: float) -> None:
        self._check_at = now

    # Jobs

    def writes(self, now: float) -> Iterator[Job]:
        for name, value in self._desired.items():
            if self._observed.get(name, UNKNOWN) == value or now < self._backoff_of(name).retry_at:
                continue
            if value is None:
                yield Job("delete_attribute", name)
            elif name not in self._unrecorded or name in self._urgent:  # a failover must not wait for space in /run
                yield Job("set_attribute", name, value)

    def urgent_writes(self, now: float) -> Iterator[Job]:
        """Yield the pending writes of the node attributes that announce the daemon's death.

        Unlike other attribute writes, these are not delayed while Pacemaker may be promoting or demoting.
        """
        yield from (job for job in self.writes(now) if job.name in self._urgent)

    def jobs(self, now: float) -> Iterator[Job]:
        """Yield pending attribute writes, or else the next check of an attribute against the CIB.

        Writes are delayed while Pacemaker may be promoting or demoting, but for at most DEFER_S_MAX seconds.
        """
        if self._health_stale_at is not None and now >= self._health_stale_at:
            self._health_stale_at = None
            self._desired |= dict.fromkeys(name for name in self._desired if name.endswith("-health"))
        pending = list(self.writes(now))
        if pending:
            if self._pending_since is None:
                self._pending_since = now
            if now >= self._writes_due_at(self._pending_since):
                yield from pending
            return
        retried = {self._backoff_of(job.name) for job in self.writes(now + RETRY_S_MAX)}
        self._pending_since = None
        for backoff in {self._essential_backoff, self._informative_backoff} - retried:
            backoff.reset()  # none of its failed writes is pending any more
        if self._essential_backoff in retried:
            return
        if not self._names_to_check and now >= self._check_at and self._reading.is_outdated(now):
            self._reading.begin()
            self._check_at = now + CHECK_S
            self._names_to_check = [name for name, value in self._desired.items() if value is not None]
        if self._names_to_check and now >= self.deferred_until:
            yield Job("get_attribute", self._names_to_check[0])

    def _writes_due_at(self, pending_since: float) -> float:
        return min(self.deferred_until, pending_since + DEFER_S_MAX)

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "get_attribute":
            self._name_being_read = job.name
        elif job.kind in ("set_attribute", "delete_attribute") and job.name == self._name_being_read:
            self._name_being_read = ""

    def on_job_cancelled(self, job: Job) -> None:
        if job.kind == "set_attribute":
            self._observed[job.name] = UNKNOWN

    def wake_times(self) -> Iterator[float]:
        yield self._essential_backoff.retry_at
        yield self._informative_backoff.retry_at
        yield self._persist_backoff.retry_at
        if self._health_stale_at is not None:
            yield self._health_stale_at
        if self._pending_since is not None:
            yield self._writes_due_at(self._pending_since)

    # Job results

    def on_written(self, job: Job, result: JobResult, now: float) -> None:
        if not result.succeeded:
            self._observed[job.name] = UNKNOWN
            # Move it to the end, so that a write that always fails cannot block the others.
            if job.name in self._desired:
                self._desired[job.name] = self._desired.pop(job.name)
            self._backoff_of(job.name).on_failure(now, result.error)
            return
        self._backoff_of(job.name).on_success()
        self._observed[job.name] = job.value if job.kind == "set_attribute" else None
        self._check_at = max(self._check_at, now + QUIET_S)
        self._reading.discard()  # attrd may have accepted the value without changing the CIB

    def on_checked(self, job: Job, result: JobResult, now: float) -> None:
        """Compare an attribute read from the CIB with the written value, and schedule a rewrite if they differ."""
        if self._names_to_check and self._names_to_check[0] == job.name:
            self._names_to_check.pop(0)
        desired = self._desired.get(job.name)
        is_written = desired is not None and self._observed.get(job.name) == desired
        overlapped_write = job.name != self._name_being_read
        if not result.succeeded:
            self._reading.discard()
        if result.succeeded and is_written and not overlapped_write and result.value != desired:
            text = f"node attribute {job.name} was {desired!r}, and is {result.value!r} in the CIB: restoring it"
            self._outbox.log("warning", text)
            self._observed[job.name] = UNKNOWN  # attrd may have lost it as well
            self._refresh.request(essential=job.name.endswith(ESSENTIAL_SUFFIXES))
