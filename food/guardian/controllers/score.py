"""The promotion score, with which food tells Pacemaker whether it may promote this node.

Pure: see base.py.
"""

from collections.abc import Iterator

from food.guardian.controllers.attributes import AttributeController
from food.guardian.controllers.base import LOST, UNKNOWN, Backoff, Controller, Job, JobResult, Outbox
from food.guardian.controllers.cluster_status import summarize_status
from food.guardian.controllers.corosync import NodeListController
from food.guardian.pacemaker import EXIT_NOT_FOUND, Instance

CHECK_S = 2.0
CHECK_FIRST_S = 0.5
CHECK_CALM_S = 10.0  # between two checks while there is no score; no pause is longer
RESTS = 4  # the pause after a check is this many times its duration, so that a slow machine has time for other work
CIB_LAG_S = 5.0  # on a busy cluster the CIB may show an older score than attrd for this long
PEER_POLL_S = 0.5


def has_stall_mark(score: object) -> bool:
    """The daemon's scores are multiples of ten. While it stands still, its score is lower by one (stall.py)."""
    return isinstance(score, int) and score > 0 and score % 10 == 9


class ScoreController(Controller):
    """`desired` and `observed` are a number, None for no score (Pacemaker does not promote this node), or UNKNOWN."""

    def __init__(
        self, outbox: Outbox, instance: Instance, nodes: NodeListController, attributes: AttributeController
    ) -> None:
        super().__init__(outbox)
        self._instance = instance
        self._nodes = nodes
        self._attributes = attributes
        self.desired: object = UNKNOWN  # until the daemon's first order
        self.observed: object = UNKNOWN
        self._why = ""
        self._order: int | None = None  # the daemon's order that is not answered yet
        self._tries = Backoff("writing the promotion score", outbox)
        self._unmarked: int | None = None  # the daemon's own score, while `desired` is the marked one
        self._written_at = 0.0
        self._check_began_at = 0.0
        self._check_at = 0.0
        self._mismatches = 0  # checks in a row that found another score than the one written
        # An isolated primary gives its score up only for a node that can take over: it shows one, and is not banned.
        self._gives_up = False
        self._ask_at = 0.0
        self._to_ask: list[str] = []
        self._shown: int | None = None  # the score of the first of these, until its bans are known

    # Orders

    def request(self, number: int, score: int | None, why: str, now: float) -> None:
        """The daemon wants this score, or none."""
        self._reply(None)  # the order before this one is superseded
        self._attributes.defer_writes(now)
        if score != self.desired:
            # At level debug, because the daemon logs its orders itself.
            self._outbox.log("debug", f"promotion score {score if score is not None else 'deleted'}: {why}")
        self._order = number
        self._desire(score, why)
        if self._settled():
            self._reply(None)
            # The daemon repeats an order when Pacemaker probes the node, because that may have lost the score.
            self._check_at = min(self._check_at, max(now, self._written_at + CHECK_FIRST_S))

    def request_clear_if_replaceable(self, number: int, why: str, now: float) -> None:
        """The daemon wants no score any more, but only once another node shows one."""
        self._reply(None)
        self._attributes.defer_writes(now)
        self._gives_up, self._ask_at, self._to_ask, self._shown = True, now, [], None
        self._why = why
        self._outbox.reply(number)

    def set_stall_mark(self, stalled: bool) -> None:
        """The mark moves no role, and the other guardians can see it."""
        if stalled and isinstance(self.desired, int) and has_stall_mark(self.desired - 1):
            self._unmarked, self.desired, self._mismatches = self.desired, self.desired - 1, 0
        elif not stalled and self._unmarked is not None:
            self._unmarked, self.desired, self._mismatches = None, self._unmarked, 0

    @property
    def persistent_error(self) -> str:
        """Why Pacemaker lacks the score that is desired; empty unless that has failed several times, or is slow."""
        return "" if self._settled() else self._tries.persistent_error

    def clear(self) -> None:
        self._desire(None, self._why)

    def daemon_died(self) -> None:
        """Delete the score even if we believe that there is none: a tool that is killed now may still have set it."""
        self._order = None
        self._desire(None, "the daemon is gone")
        self.observed = UNKNOWN

    def reset(self) -> None:
        """No resource has the daemon: nothing is desired of Pacemaker until the next order."""
        self.desired = self.observed = UNKNOWN
        self._unmarked = None

    def _desire(self, score: int | None, why: str) -> None:
        self._gives_up, self._unmarked = False, None
        self.desired, self._why = score, why
        self._tries.reset()
        self._mismatches = 0  # the CIB may still show the score before this one, which is no loss

    def _settled(self) -> bool:
        return self.desired is UNKNOWN or self.desired == self.observed

    def _reply(self, error: str | None) -> None:
        if self._order is not None:
            self._outbox.reply(self._order, error)
            self._order = None

    # Jobs

    def writes(self, now: float) -> Iterator[Job]:
        if self._settled() or now < self._tries.at:
            return
        if isinstance(self.desired, int) and self.observed is not LOST:
            yield Job("set_score", value=self.desired)
        else:
            yield Job("delete_score", why=self._why)

    def jobs(self, now: float) -> Iterator[Job]:
        if self._gives_up and isinstance(self.desired, int):
            if not self._to_ask and now >= self._ask_at:
                self._to_ask, self._ask_at = self._nodes.peer_names(), now + PEER_POLL_S
            if self._to_ask:
                yield Job("get_other_score", self._to_ask[0]) if self._shown is None else Job("get_other_ban")
        if self.desired is not UNKNOWN and self._settled() and now >= self._check_at:
            yield Job("get_score")

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "get_score":
            self._check_began_at = now

    def on_job_cancelled(self, job: Job) -> None:
        if job.kind == "set_score":
            self.observed = UNKNOWN

    def wake_times(self) -> Iterator[float]:
        yield self._tries.at
        if self._gives_up:
            yield self._ask_at
        if self.desired is not UNKNOWN:
            yield self._check_at

    # Answers

    def on_written(self, job: Job, answer: JobResult, now: float) -> None:
        if answer.status == EXIT_NOT_FOUND and self._instance.has_crm_master:
            self._outbox.log("notice", "crm_master is missing: using crm_attribute --promotion")
            self._instance.has_crm_master = False
        if not answer.succeeded:
            if self.observed is not LOST:
                self.observed = UNKNOWN
            self._tries.on_failure(now, answer.error, is_slow=answer.status < 0)
            if self._tries.is_persistent:
                self._reply(answer.error)
            return
        self._tries.on_success()
        self.observed = job.value if job.kind == "set_score" else None
        self._written_at, self._check_at = now, now + CHECK_FIRST_S
        self._attributes.defer_writes(now)
        if self._settled():
            self._reply(None)

    def on_checked(self, job: Job, answer: JobResult, now: float) -> None:
        """Restores a score that the CIB shows differently than it was written."""
        if self.desired is UNKNOWN:
            return  # the daemon was released in the meantime
        pause_s = max(CHECK_CALM_S if self.desired is None else CHECK_S, RESTS * (now - self._check_began_at))
        self._check_at = now + min(pause_s, CHECK_CALM_S)
        if not answer.succeeded or not self._settled() or self._check_began_at < self._written_at:  # a mark overtook it
            return
        if answer.value == self.desired:
            self._mismatches = 0
            return
        lost = answer.value is None
        if self._mismatches and not lost and now - self._written_at < CIB_LAG_S:
            self._check_at = now + CHECK_FIRST_S
            return
        was = "deleted" if self.desired is None else f"set to {self.desired}"
        found = "gone" if lost else answer.value
        self._outbox.log("warning", f"the promotion score was {was}, and is {found} in the CIB: restoring it")
        if lost:
            self._attributes.check(now)  # whatever lost the score has probably lost the attributes, too
        # LOST deletes the score before it is set, which would take the role from a healthy primary. So only where there
        # is nothing left to delete, or where setting it did not help: attrd does not write a value that it believes to
        # be in the CIB already.
        self.observed = LOST if lost or self._mismatches else answer.value
        self._mismatches += 1

    def on_peer_score(self, job: Job, answer: JobResult, now: float) -> None:
        if self._to_ask[:1] != [job.name]:
            return  # asked for an earlier order
        if answer.succeeded and isinstance(answer.value, int) and answer.value >= 0:
            self._shown = answer.value
        else:
            self._to_ask.pop(0)

    def on_peer_ban(self, job: Job, answer: JobResult, now: float) -> None:
        """If the tool fails, the score alone decides."""
        if not self._gives_up or self._shown is None:
            return
        node, shown, self._shown = self._to_ask.pop(0), self._shown, None
        if (
            not isinstance(answer.value, list)
            or not summarize_status(answer.value, Instance(self._instance.resource, node))["ban"]
        ):
            self._outbox.log("warning", f"promotion score deleted, {node} shows {shown}: {self._why}")
            self._desire(None, self._why)
