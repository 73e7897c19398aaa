"""Maintain the clone's meta attribute which records that its cluster has had data (protocol.md, M10).

A node's own record (startup/bootstrap_record.py) is lost with that node. This one lasts as long as the clone, so it
also keeps new and reinstalled nodes from bootstrapping an empty cluster.

Pacemaker leaves meta attributes out of a resource's digests, so writing one restarts and reloads nothing. Like every
change of the configuration, it makes Pacemaker plan again. So this writes only a missing record, and not while the role
may be moving.

This module does no I/O; base.py explains how controllers are driven.

Stored format: the clone's meta attribute `clone-state=food-had-data`.
"""

from collections.abc import Iterator

from food.guardian.controllers.attributes import AttributeController
from food.guardian.controllers.base import Backoff, Controller, Job, JobResult, Outbox
from food.guardian.controllers.cib_version import CibReading
from food.pacemaker.tools import EXIT_NO_SUCH, Argv, Instance, parse_xml_tree, xpath_literal
from food.shared.cluster.cluster_options import HAD_DATA, HAD_DATA_NAME, HAD_DATA_VALUE

CHECK_S = 15.0  # while the CIB keeps changing: an operator may push a configuration that lacks the record


def get_clone(instance: Instance) -> Argv:
    clone = "/cib/configuration/resources/*[self::clone or self::master]"
    return ["cibadmin", "--query", "--xpath", f"{clone}[.//primitive[@id={xpath_literal(instance.resource)}]]"]


def parse_clone(status: int, output: str) -> tuple[bool, tuple[str, bool] | None]:
    """Parse cibadmin's output into (success, (the clone's ID or "", whether it has the record))."""
    if status == EXIT_NO_SUCH:
        return True, ("", False)
    _, clone = parse_xml_tree(status, output)
    if clone is None:
        return False, None
    has_record = clone.find(f"meta_attributes/nvpair[@name='{HAD_DATA_NAME}'][@value='{HAD_DATA_VALUE}']") is not None
    return True, (clone.get("id", ""), has_record)


def set_clone_record(instance: Instance, clone: str) -> Argv:
    change = f"--set-parameter={HAD_DATA_NAME}", f"--parameter-value={HAD_DATA_VALUE}"
    return ["crm_resource", "--resource", clone, "--meta", *change]


class CloneRecordController(Controller):
    """Controller that reads the record, and writes it if it is missing although the cluster has had data."""

    def __init__(self, outbox: Outbox, attributes: AttributeController, reading: CibReading) -> None:
        super().__init__(outbox)
        self._attributes = attributes
        self._reading = reading
        self._backoff = Backoff(f"maintaining the clone's meta attribute {HAD_DATA}", outbox)
        self.reset()

    def reset(self) -> None:
        """Forget the clone, because another resource may have adopted the daemon."""
        # Whether the record was seen or this node has been the primary. None until the first reading.
        self.had_data: bool | None = None
        self._read_again()

    def _read_again(self) -> None:
        self._clone_without_record = ""  # as of the last reading
        self._check_at = 0.0
        self._reading.discard()

    def on_primary(self) -> None:
        """Note that the cluster has data, because this node has committed entries as its primary."""
        if not self.had_data:
            self.had_data = True
            self._read_again()  # an earlier primary may have written the record since the last reading

    # Jobs

    def jobs(self, now: float) -> Iterator[Job]:
        if now < self._due_at():
            return
        if self.had_data and self._clone_without_record:
            yield Job("set_clone_record", self._clone_without_record)
        elif now >= self._check_at and self._reading.is_outdated(now):
            yield Job("get_clone")

    def _due_at(self) -> float:
        if self.had_data is None:  # a first start waits for this reading
            return self._backoff.retry_at
        return max(self._backoff.retry_at, self._attributes.deferred_until)

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "get_clone":
            self._reading.begin()

    def on_job_cancelled(self, job: Job) -> None:
        if job.kind == "get_clone":
            self._reading.discard()

    def wake_times(self) -> Iterator[float]:
        yield self._due_at()

    # Job results

    def on_read(self, job: Job, result: JobResult, now: float) -> None:
        if not isinstance(result.value, tuple):
            self._on_failure(result, now)
            return
        clone, has_record = result.value
        self.had_data = self.had_data or has_record
        self._clone_without_record = "" if has_record else clone
        self._check_at = now + CHECK_S
        if not (self.had_data and self._clone_without_record):  # otherwise a write that keeps failing must back off
            self._backoff.on_success()

    def on_written(self, job: Job, result: JobResult, now: float) -> None:
        self._clone_without_record = ""
        if not result.succeeded:
            self._on_failure(result, now)
            return
        self._backoff.on_success()
        self._outbox.log("notice", f"meta attribute {HAD_DATA} set on {job.name}, so that it never starts empty again")

    def _on_failure(self, result: JobResult, now: float) -> None:
        """Schedule a new reading, also after a failed write, because the clone may have been renamed."""
        self._backoff.on_failure(now, result.error)
        self._read_again()
