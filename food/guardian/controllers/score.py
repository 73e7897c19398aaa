"""Maintain the promotion score, which tells Pacemaker whether it may promote this node.

This module does no I/O; base.py explains how controllers are driven.
"""

from collections.abc import Iterator

from food.guardian.controllers.attributes import AttributeController
from food.guardian.controllers.base import UNKNOWN, Backoff, Controller, Job, JobResult, Outbox
from food.guardian.controllers.cib_version import CibReading
from food.guardian.controllers.corosync import NodeListController
from food.guardian.controllers.refresh import RefreshController
from food.guardian.controllers.scheduler import may_have_successor, successor_job
from food.pacemaker.tools import EXIT_NOT_FOUND, Instance

CHECK_S = 2.0  # while the CIB keeps changing
CHECK_AFTER_WRITE_S = 0.5
CHECK_IDLE_S = 10.0  # the check interval while there is no score, and the maximum interval
CHECK_PAUSE_FACTOR = 4  # pause for this multiple of a check's duration, to leave a slow machine time for other work
CIB_LAG_S = 5.0  # on a busy cluster the CIB may show an older score than attrd for this long
PEER_POLL_S = 0.5


def has_stall_mark(score: object) -> bool:
    """Return whether a promotion score marks its daemon as stalled.

    Normal scores are multiples of ten. The guardian subtracts one while the daemon is stalled (see stall.py).
    """
    return isinstance(score, int) and score > 0 and score % 10 == 9


def is_healthy_score(score: object) -> bool:
    """Return whether a promotion score allows a promotion, and does not mark its daemon as stalled."""
    return isinstance(score, int) and score >= 0 and not has_stall_mark(score)


class ScoreController(Controller):
    """Controller that writes the daemon's promotion score and restores it if the CIB loses it.

    A score of None means that there is none, so that Pacemaker does not promote this node.
    """

    def __init__(
        self,
        outbox: Outbox,
        instance: Instance,
        nodes: NodeListController,
        attributes: AttributeController,
        reading: CibReading,
        refresh: RefreshController,
    ) -> None:
        super().__init__(outbox)
        self._reading = reading
        self._refresh = refresh
        self._instance = instance
        self._nodes = nodes
        self._attributes = attributes
        self.desired: object = UNKNOWN  # the score to have, or None for no score; UNKNOWN until the first request
        self.observed: object = UNKNOWN  # what Pacemaker has: a score, None, or UNKNOWN
        self._why = ""  # the reason for the desired score, for the log
        self._pending_request: int | None = None  # ID of the daemon's request that awaits a reply
        self._backoff = Backoff("writing the promotion score", outbox)
        self._unmarked_score: int | None = None  # the daemon's score, while `desired` is one less to mark a stall
        self._written_at = 0.0
        self._kept_until = 0.0  # the score of a dead daemon is not deleted before then, except by a stop
        self._check_started_at = 0.0
        self._check_at = 0.0  # when to read the score back from the CIB next
        self._mismatches = 0  # consecutive checks that found a score other than the one written
        # An isolated primary clears its score only if another node can take over, and Pacemaker would promote it.
        self._clear_if_replaceable = False
        self._peer_query_at = 0.0
        self._peers_to_query: list[str] = []
        # The score of the first peer in `_peers_to_query`, while the scheduler is being asked.
        self._peer_score: int | None = None

    # Requests

    def request(self, request_id: int, score: int | None, why: str, now: float) -> None:
        """Set the desired promotion score (None deletes it), and reply to the daemon's request `request_id` later.

        The reply is sent once the score is written or a newer request replaces it, or as an error if writes keep
        failing.
        """
        self._reply_to_pending(None)  # the previous request is superseded, which counts as success
        self._attributes.defer_writes(now)
        if score != self.desired:
            # Debug level, because the daemon logs its own requests.
            self._outbox.log("debug", f"this node's promotion score {score if score is not None else 'deleted'}: {why}")
        self._pending_request = request_id
        self._set_desired(score, why)
        if self._is_converged():
            self._reply_to_pending(None)
            # The daemon repeats its request when Pacemaker probes the node, because the score may have been lost then.
            self._check_at = min(self._check_at, max(now, self._written_at + CHECK_AFTER_WRITE_S))
            self._reading.discard()

    def request_clear_if_replaceable(self, request_id: int, why: str, now: float) -> None:
        """Start polling the peers, and delete this node's promotion score once a peer could take over.

        The daemon's request `request_id` is acknowledged at once.
        """
        self._reply_to_pending(None)
        self._attributes.defer_writes(now)
        self._clear_if_replaceable = True
        self._peer_query_at, self._peers_to_query, self._peer_score = now, [], None
        self._why = why
        self._outbox.reply(request_id)

    def set_stall_mark(self, stalled: bool) -> None:
        """Lower the desired promotion score by one while the daemon is stalled, and restore it afterwards.

        This mark tells other nodes of the stall, but is too small to make Pacemaker promote another node.
        """
        if stalled and isinstance(self.desired, int) and has_stall_mark(self.desired - 1):
            self._unmarked_score = self.desired
            self.desired -= 1
            self._mismatches = 0
        elif not stalled and self._unmarked_score is not None:
            self.desired = self._unmarked_score
            self._unmarked_score = None
            self._mismatches = 0

    @property
    def persistent_error(self) -> str:
        """The error that keeps the desired score out of Pacemaker; empty unless writes keep failing or time out."""
        return "" if self._is_converged() else self._backoff.persistent_error

    def clear(self) -> None:
        self._kept_until = 0.0
        self._set_desired(None, self._why)

    def daemon_died(self, keep_until: float = 0.0) -> None:
        """Schedule the deletion of the score, even if none was observed: a tool killed now may still have set it."""
        self._pending_request, self._kept_until = None, keep_until
        self._set_desired(None, "the daemon has exited")
        self.observed = UNKNOWN

    def reset(self) -> None:
        """Forget the desired and observed promotion score, and leave the score alone until the daemon's next request.

        Call this when a daemon that systemd started is attached to a resource or detached from it.
        """
        self.desired = self.observed = UNKNOWN
        self._unmarked_score = None
        self._backoff.reset()

    def _set_desired(self, score: int | None, why: str) -> None:
        self._clear_if_replaceable, self._unmarked_score = False, None
        self.desired, self._why = score, why
        self._backoff.start_series()
        self._mismatches = 0  # the CIB may still show the previous score, which does not mean a loss

    def _is_converged(self) -> bool:
        return self.desired is UNKNOWN or self.desired == self.observed

    def _reply_to_pending(self, error: str | None) -> None:
        if self._pending_request is not None:
            self._outbox.reply(self._pending_request, error)
            self._pending_request = None

    # Jobs

    def writes(self, now: float) -> Iterator[Job]:
        if self._is_converged() or now < max(self._backoff.retry_at, self._kept_until):
            return
        if isinstance(self.desired, int):
            yield Job("set_score", value=self.desired)
        else:
            yield Job("delete_score", why=self._why)

    def jobs(self, now: float) -> Iterator[Job]:
        """Yield the next query of whether a peer could take over, if requested, and the periodic check of the score."""
        if self._clear_if_replaceable and isinstance(self.desired, int):
            if not self._peers_to_query and now >= self._peer_query_at:
                self._peers_to_query = self._nodes.peer_names()
                self._peer_query_at = now + PEER_POLL_S
            if self._peers_to_query and self._peer_score is None:
                yield Job("get_other_score", self._peers_to_query[0])
            elif self._peers_to_query:
                yield successor_job("get_successor", self._instance, {})
        is_check_due = now >= self._check_at and self._reading.is_outdated(now)
        if self.desired is not UNKNOWN and self._is_converged() and is_check_due:
            yield Job("get_score")

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "get_score":
            self._check_started_at = now
            self._reading.begin()

    def on_job_cancelled(self, job: Job) -> None:
        if job.kind == "set_score":
            self.observed = UNKNOWN

    def wake_times(self) -> Iterator[float]:
        yield max(self._backoff.retry_at, self._kept_until)
        if self._clear_if_replaceable:
            yield self._peer_query_at
        if self.desired is not UNKNOWN:
            yield self._check_at

    # Job results

    def on_written(self, job: Job, result: JobResult, now: float) -> None:
        """Handle the result of setting or deleting the score: retry a failure, or record the value and reply."""
        if result.status == EXIT_NOT_FOUND and self._instance.has_crm_master:
            self._outbox.log("notice", "crm_master is missing: setting promotion scores with crm_attribute instead")
            self._instance.has_crm_master = False
        if not result.succeeded:
            self.observed = UNKNOWN
            self._backoff.on_failure(now, result.error, is_slow=result.status < 0)  # negative: killed, as on a timeout
            if self._backoff.keeps_failing:
                self._reply_to_pending(result.error)
            return
        self._backoff.on_success()
        self.observed = job.value if job.kind == "set_score" else None
        self._written_at, self._check_at = now, now + CHECK_AFTER_WRITE_S
        self._reading.discard()  # attrd may have accepted the score without changing the CIB
        self._attributes.defer_writes(now)
        if self._is_converged():
            self._reply_to_pending(None)

    def on_checked(self, job: Job, result: JobResult, now: float) -> None:
        """Compare the score read from the CIB with the desired one, and schedule a rewrite if they differ."""
        if self.desired is UNKNOWN:
            return  # the daemon was detached from its resource in the meantime
        interval_s = CHECK_IDLE_S if self.desired is None else CHECK_S
        check_duration_s = now - self._check_started_at
        self._check_at = now + min(max(interval_s, CHECK_PAUSE_FACTOR * check_duration_s), CHECK_IDLE_S)
        # Ignore a failed read, and one that overlapped a change of the score, such as a stall mark.
        if not result.succeeded or not self._is_converged() or self._check_started_at < self._written_at:
            self._reading.discard()
            return
        if result.value == self.desired:
            self._mismatches = 0
            return
        self._reading.discard()
        is_missing = result.value is None
        if self._mismatches and not is_missing and now - self._written_at < CIB_LAG_S:
            self._check_at = now + CHECK_AFTER_WRITE_S  # the last correction may not have reached the CIB yet
            return
        expected = "deleted" if self.desired is None else f"set to {self.desired}"
        actual = "missing" if is_missing else result.value
        self._outbox.log(
            "warning",
            f"this node's promotion score is {actual} in the CIB, but should be {expected}: correcting the CIB",
        )
        if is_missing:
            self._attributes.schedule_check(now)  # whatever lost the score has probably lost the attributes, too
        # Writing the score helps only if attrd has another value. If somebody has changed it, that is the likely case.
        if is_missing or self._mismatches:
            self._refresh.request(essential=True)
        self.observed = result.value
        self._mismatches += 1

    def on_peer_score(self, job: Job, result: JobResult, now: float) -> None:
        if self._peers_to_query[:1] != [job.name]:
            return  # the query belongs to an earlier request
        if result.succeeded and isinstance(result.value, int) and is_healthy_score(result.value):
            self._peer_score = result.value
        else:
            self._peers_to_query.pop(0)

    def on_successor_plan(self, job: Job, result: JobResult, now: float) -> None:
        """Schedule the deletion of this isolated primary's score if Pacemaker would then promote another node."""
        if not self._clear_if_replaceable or self._peer_score is None:
            return
        node, peer_score = self._peers_to_query.pop(0), self._peer_score
        self._peer_score = None
        if may_have_successor(result, self._instance):
            self._outbox.log(
                "warning", f"promotion score deleted, {node} can take over (score {peer_score}); reason: {self._why}"
            )
            self._set_desired(None, self._why)
