"""The guardian's decision logic: which CLI tool to run next, when to kill the daemon, and when to exit.

This module does no I/O. Events and the time go in; jobs, replies and log lines come out.

The desired state of Pacemaker and Corosync is held in controllers/. To add a controller, create it in `__init__`, add
its job kinds to the table in `_build_job_kinds`, and give it a priority in `_due_jobs`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from food.guardian.adaptive_timeout import BASE_TIMEOUT_S, AdaptiveTimeout
from food.guardian.controllers import corosync
from food.guardian.controllers.attributes import AttributeController
from food.guardian.controllers.base import RETRY_S_MAX, Job, JobResult, Outbox
from food.guardian.controllers.cib_version import CibReading, CibVersionController, get_cib_version, parse_cib_version
from food.guardian.controllers.clone_record import CloneRecordController, get_clone, parse_clone, set_clone_record
from food.guardian.controllers.cluster_status import ClusterStatusController, get_crm_mon
from food.guardian.controllers.corosync import NodeListController
from food.guardian.controllers.default_score import DefaultScoreController
from food.guardian.controllers.failure_report import ROLE_MOVE_LIMIT_S, FailureReportController
from food.guardian.controllers.peer_check import PeerCheckController
from food.guardian.controllers.quiet_period import QuietPeriod
from food.guardian.controllers.refresh import RefreshController
from food.guardian.controllers.scheduler import get_plan, parse_plan
from food.guardian.controllers.score import ScoreController
from food.guardian.controllers.stall import StallController
from food.guardian.controllers.watchdog import Watchdog
from food.pacemaker import node_state, tools
from food.pacemaker.fencing_history import get_fencing, parse_fencing
from food.pacemaker.tools import (
    Argv,
    Instance,
    parse_attribute,
    parse_change,
    parse_deletion,
    parse_history,
    parse_score,
    parse_xml,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.wire.guardian_packets import Moment, Question

CLEANUP_TIMEOUT_S = 2.0  # how long a stop or a release waits for Pacemaker's tools, unless they were seen to be slow
# With `external`, whoever started the daemon must start it again after it died, even if Pacemaker asks for no stop (in
# maintenance, for example). So the guardian exits by itself, but only after it has reported the failure.
EXIT_DELAY_S = 15.0
DEMOTE_POLL_S = 0.05
SLEEP_S_MAX = 1.0

SETS, DELETES, QUERIES = "sets", "deletes", "asks"
# Kinds of jobs that run at the same time as any other job, and so delay none. A failover may wait for the last five.
CONCURRENT_KINDS = (
    "resolve",
    "get_node_names",
    "get_cib_version",
    "get_crm_mon",
    "get_fence_events",
    "get_plan",
    "get_default_score",
    "set_default_score",
    "get_clone",
    "set_clone_record",
    "get_stall_successor",
    "get_stall_score",
    "get_fencing",
    "get_node_state",
    "get_membership",
)
# Two writes of the same thing never run at once: their order would be unknown.
OPPOSITE_WRITES = {"set_score": "delete_score", "set_attribute": "delete_attribute"}
OPPOSITE_WRITES |= {delete: write for write, delete in OPPOSITE_WRITES.items()}


class JobKind:
    """How to run one kind of job: its effect, command builder, output parser and result handler."""

    def __init__(
        self,
        effect: str,
        command: Callable[..., Argv],
        parse: Callable[[int, str], tuple[bool, object]],
        on_result: Callable[[Job, JobResult, float], None],
    ) -> None:
        self.effect = effect  # SETS, DELETES or QUERIES
        self.command = command  # builds the command line from the instance and the job's arguments
        self.parse = parse  # turns exit status and output into (success, value)
        self.on_result = on_result  # the controller method that handles the result


class Reconciler:
    """The state machine that schedules the controllers' jobs and tracks the daemon's life cycle.

    With `external`, the daemon was started outside Pacemaker. Then the guardian tells Pacemaker nothing, and reports no
    failure, except between a resource's start action (the adoption) and its stop action (the release).
    """

    def __init__(
        self, now: float, watchdog_ms: int, instance: Instance, address: str = "", *, external: bool = False
    ) -> None:
        self._instance = instance
        self.external = external  # systemd started the daemon, not Pacemaker
        self.adopted = not external  # a Pacemaker resource manages the daemon
        self.phase = "starting"  # then "up", then "dead"; "stopping" can follow each of them
        self.role = "starting"  # the role that the daemon reported last
        self.daemon_alive = True
        self.reason = ""  # why the daemon died
        self._exit_reason = ""  # a cause known before the exit, usually from the daemon; overrides `reason`
        self._killed = False  # `decide_kill` has returned True; the process may not have exited yet
        self._demoted = False  # Pacemaker has demoted the dead primary
        self._exit_at: float | None = None  # with `external`: when to exit after the daemon's death
        self._release_request: int | None = None  # ID of the daemon's release request, until the reply
        self._cleanup_deadline = 0.0  # the deadline of the stop or release
        self._running_jobs: dict[Job, float] = {}  # start time of each running job
        self.timeouts = AdaptiveTimeout()  # of the CLI tools
        self.watchdog = Watchdog(now, watchdog_ms)
        self.outbox = Outbox()
        self.quiet = QuietPeriod()
        self.nodes = NodeListController(self.outbox, instance, address, self.quiet, external=external)
        self.cib_version = CibVersionController(self.outbox, self.quiet)
        self.refresh = RefreshController(self.outbox)
        self.attributes = AttributeController(self.outbox, CibReading(self.cib_version), self.refresh)
        self.score = ScoreController(
            self.outbox, instance, self.nodes, self.attributes, CibReading(self.cib_version), self.refresh
        )
        self.failure_report = FailureReportController(self.outbox)
        self.peer_checks = PeerCheckController(self.outbox, instance, self.quiet, external=external)
        self.cluster_status = ClusterStatusController(self.outbox, instance, CibReading(self.cib_version))
        # Maintains the permanent score of -INFINITY, which applies to a node while it has no other.
        self.default_score = DefaultScoreController(self.outbox, instance, self.nodes, self.attributes)
        self.clone_record = CloneRecordController(self.outbox, self.attributes, CibReading(self.cib_version))
        self.stalls = StallController(self.outbox, instance, self.nodes, self.score, self.watchdog)
        self._controllers = (
            self.nodes,
            self.cib_version,
            self.refresh,
            self.attributes,
            self.score,
            self.failure_report,
            self.peer_checks,
            self.cluster_status,
            self.default_score,
            self.clone_record,
            self.stalls,
        )
        self.has_members = False  # the daemon has reported a membership
        self.other_members: list[str] = []  # node names, including members that were dropped while they are down
        self._job_kinds = self._build_job_kinds()

    def _build_job_kinds(self) -> dict[str, JobKind]:
        """Return every kind of CLI job by name: its effect on Pacemaker, command, output parser and result handler."""
        score, default_score, attributes, stalls = self.score, self.default_score, self.attributes, self.stalls
        report, nodes, on_peer_query = self.failure_report, self.nodes, self.peer_checks.on_result
        return {
            "get_cib_version": JobKind(QUERIES, get_cib_version, parse_cib_version, self._on_cib_version),
            "set_score": JobKind(SETS, tools.set_score, parse_change, score.on_written),
            "delete_score": JobKind(DELETES, tools.delete_score, parse_deletion, score.on_written),
            "get_score": JobKind(QUERIES, tools.get_score, parse_score, score.on_checked),
            "set_default_score": JobKind(SETS, tools.set_default_score, parse_change, default_score.on_written),
            "get_default_score": JobKind(QUERIES, tools.get_default_score, parse_score, default_score.on_checked),
            "get_clone": JobKind(QUERIES, get_clone, parse_clone, self.clone_record.on_read),
            "set_clone_record": JobKind(SETS, set_clone_record, parse_change, self.clone_record.on_written),
            "set_attribute": JobKind(SETS, tools.set_attribute, parse_change, attributes.on_written),
            "delete_attribute": JobKind(DELETES, tools.delete_attribute, parse_deletion, attributes.on_written),
            "get_attribute": JobKind(QUERIES, tools.get_attribute, parse_attribute, attributes.on_checked),
            "refresh_attributes": JobKind(SETS, tools.refresh_attributes, parse_change, self.refresh.on_refreshed),
            # `crm_resource --fail`, and before it, whether the operation history still lacks the failure:
            "fail": JobKind(SETS, tools.fail, parse_change, report.on_reported),
            "get_history": JobKind(QUERIES, tools.get_history, parse_history, report.on_history_read),
            "get_crm_mon": JobKind(QUERIES, get_crm_mon, parse_xml, self.cluster_status.on_result),
            "get_fence_events": JobKind(QUERIES, get_fencing, parse_fencing, self.cluster_status.on_fence_events),
            "get_plan": JobKind(QUERIES, get_plan, parse_plan, self.cluster_status.on_plan),
            # Whether a peer could replace an isolated primary:
            "get_other_score": JobKind(QUERIES, tools.get_score, parse_score, score.on_peer_score),
            "get_successor": JobKind(QUERIES, get_plan, parse_plan, score.on_successor_plan),
            # Whether the peers could replace a stalled daemon. A score shows the mark of a stall:
            "get_stall_score": JobKind(QUERIES, tools.get_score, parse_score, stalls.on_checked),
            "get_stall_successor": JobKind(QUERIES, get_plan, parse_plan, stalls.on_successor_plan),
            # Whether the peer's daemon has terminated, in a two-member cluster:
            "get_fencing": JobKind(QUERIES, get_fencing, parse_fencing, on_peer_query),
            "get_node_state": JobKind(QUERIES, node_state.get_node_state, node_state.parse_node_state, on_peer_query),
            "get_membership": JobKind(QUERIES, node_state.get_membership, node_state.parse_membership, on_peer_query),
            # Corosync's node list:
            "list_nodes": JobKind(QUERIES, corosync.list_nodes, corosync.parse_nodes, nodes.on_listed),
            "get_node_names": JobKind(QUERIES, corosync.get_node_names, corosync.parse_node_names, nodes.on_names_read),
            "resolve": JobKind(QUERIES, corosync.resolve, corosync.parse_resolved, nodes.on_resolved),
        }

    def _on_cib_version(self, job: Job, result: JobResult, now: float) -> None:
        self.cib_version.on_result(job, result, now)
        self.cluster_status.on_cib_version(now)

    # Messages from the daemon

    def role_changed(self, role: str, now: float) -> None:
        self.role = role
        self.attributes.defer_writes(now)
        if role != "starting" and self.phase == "starting":
            self.phase = "up"
        self.stalls.is_primary = role == "primary"
        if role == "primary":
            self.clone_record.on_primary()
        self.default_score.set_peers(self.other_members if role == "primary" else [])

    def members_changed(self, voters: list[str], needed: int, away: list[str]) -> None:
        """Record the other members' node names, and how many `voters` are needed to continue without this node.

        `away` names the remaining members, which do not count toward that number.
        """
        self.stalls.members_changed(voters, needed)
        self.has_members = True
        self.other_members = [*voters, *away]
        self.default_score.set_peers(self.other_members if self.role == "primary" else [])

    def set_exit_reason(self, why: str) -> None:
        self._exit_reason = why

    def request_score(self, request_id: int, score: int | None, why: str, if_replaceable: bool, now: float) -> None:
        if not self._accept_or_reject(request_id):
            return
        if score is None and if_replaceable:
            self.score.request_clear_if_replaceable(request_id, why, now)
            return
        if score is not None:
            self.failure_report.cancel("failure report canceled: the daemon can be promoted again")
        self.score.request(request_id, score, why, now)

    def request_attributes(
        self, request_id: int, attributes: dict[str, str | None], exit_attributes: dict[str, str] | None = None
    ) -> None:
        """Handle the daemon's request to set node attributes. `exit_attributes` are set only after it dies."""
        if self._accept_or_reject(request_id):
            self.attributes.request(request_id, attributes, exit_attributes or {})

    def request_failure_report(self, request_id: int, why: str, now: float) -> None:
        if self._accept_or_reject(request_id):
            self.failure_report.request(request_id, why, now)

    def request_peer_check(self, request_id: int, node: str, began: Moment | None = None) -> None:
        if self._accept_or_reject(request_id):
            self.peer_checks.request(request_id, node, began)

    def request_cluster_status(self, request_id: int, question: Question | None = None) -> None:
        if self._accept_or_reject(request_id):
            self.cluster_status.request(request_id, question)

    def request_release(self, request_id: int, now: float) -> None:
        """Start detaching a daemon that systemd started from its Pacemaker resource, leaving it running.

        The daemon's request `request_id` gets its reply once the promotion score and node attributes are deleted, or an
        error on timeout.
        """
        if not self.adopted or self.phase == "stopping":
            self.outbox.reply(request_id)
            return
        self._release_request = request_id
        self._clear(now)

    def _accept_or_reject(self, request_id: int) -> bool:
        """Return whether the daemon's request `request_id` may be passed on to Pacemaker. If not, reply with an error.

        It is rejected if the daemon belongs to no resource, is dead, or is being stopped or detached from its resource.
        The daemon may send a request before it learns of that, and nothing would delete what it sets then.
        """
        if not self.adopted:
            self.outbox.reply(request_id, "no resource has adopted this daemon: it runs outside Pacemaker")
        elif self._killed or not self.daemon_alive:
            self.outbox.reply(request_id, "the daemon has exited")
        elif self.is_stopping_or_releasing:
            self.outbox.reply(request_id, "the resource is being stopped")
        else:
            return True
        return False

    def cib_update_error(self) -> str:
        """Return the persistent error that keeps what a takeover needs out of Pacemaker, or ""."""
        return self.score.persistent_error or self.attributes.persistent_error(essential=True)

    # Adoption, release and stop

    def adopt(self) -> None:
        """Mark a daemon that systemd started as attached to a Pacemaker resource, so that its requests are accepted."""
        self.adopted = True
        self.score.reset()
        self.default_score.reset()
        self.clone_record.reset()

    def finish_release(self, now: float) -> bool:
        """Finish detaching the daemon from its resource, if that is pending, and return whether it has just succeeded.

        This replies to the daemon once the promotion score and node attributes are deleted, or that has timed out.
        """
        if self._release_request is None:
            return False
        is_cleared = self.is_cleared(now)
        if not is_cleared and now < self._cleanup_deadline:
            return False
        error = None if is_cleared else "timed out deleting the score and node attributes"
        self.outbox.reply(self._release_request, error)
        self._release_request = None
        if is_cleared:
            self.adopted = False
            self.score.reset()
            self.attributes.reset()
        return is_cleared

    def stop(self, now: float, limit_s: float = 0.0) -> None:
        """Begin shutting down: schedule the deletion of score and attributes, with a timeout of at least `limit_s`."""
        if self.phase == "stopping":
            return
        self.phase = "stopping"
        self.watchdog.stop(now)
        self._clear(now, limit_s)

    def may_exit(self, now: float) -> bool:
        """Return whether the guardian may exit: the daemon is dead, and the cleanup has finished or timed out."""
        if self.phase != "stopping" or self.daemon_alive:
            return False
        return now >= self._cleanup_deadline or self.is_cleared(now)

    @property
    def is_stopping_or_releasing(self) -> bool:
        """Whether score and attributes are being deleted, to stop the daemon or detach it from its resource."""
        return self.phase == "stopping" or self._release_request is not None

    def is_cleared(self, now: float) -> bool:
        """Return whether the score and attributes have no pending writes, and no running tool could change them."""
        writing = any(self._job_kinds[job.kind].effect != QUERIES for job in self._running_jobs)
        later = now + RETRY_S_MAX  # include the writes that are waiting for a retry
        return not writing and not [*self.score.writes(later), *self.attributes.writes(later)]

    def _clear(self, now: float, limit_s: float = 0.0) -> None:
        self._cleanup_deadline = now + max(limit_s, CLEANUP_TIMEOUT_S, self.timeouts.cleanup_timeout_s)
        if self.adopted:
            self.peer_checks.reset()
            self.cluster_status.reset()
            self.failure_report.clear()
            self.score.clear()
            self.attributes.clear()
            self.refresh.clear()

    # The daemon's death

    def decide_kill(self, now: float) -> bool:
        """Return whether the caller must kill the daemon now, because it stalled, cannot start or does not exit.

        Returns True only once. This also starts or ends the tracking of a stall. Before a running daemon is killed, it
        schedules the deletion of the promotion score and the attribute writes that announce the death.
        """
        is_alive = self.daemon_alive and not self._killed
        can_query_peers = is_alive and self.phase == "up" and self.adopted
        self.stalls.set_stalled(can_query_peers and self.watchdog.stalled(now), now)
        if not is_alive:
            return False
        # A stalled daemon gets more time if the other nodes could not continue without it.
        self.watchdog.timeout_extended = can_query_peers and not self.stalls.may_kill(now)
        if self.nodes.address_error and not self.nodes.addresses:  # it cannot start with Corosync's node list
            self._exit_reason = self.nodes.address_error
        else:
            self.reason = self.watchdog.reason_to_kill(now, self.nodes.describe_startup_wait())
            if not self.reason:
                return False
            remedy = (
                "; check the disk and the load, or raise watchdog_ms" if self.watchdog.is_checking_heartbeats() else ""
            )
            self.outbox.log("error", f"{self.reason}: killing the daemon{remedy}")
        self._killed = True
        if self.phase == "up" and self.adopted:
            # Do not wait for the exit: with a dead disk, the process may hang in the kernel. It runs no more code, so
            # its role can move, and the peer in a two-member cluster may continue alone.
            self._withdraw_score_and_announce_death(now)
        return True

    @property
    def must_restart_first(self) -> bool:
        """Whether the daemon is a primary that Pacemaker must restart, if it dies, before it promotes another node.

        That promotion would fail without this node's vote, and Pacemaker would then restart the healthy node too.
        """
        return self.role == "primary" and self.stalls.is_indispensable

    def _withdraw_score_and_announce_death(self, now: float) -> None:
        # Pacemaker promotes another node as soon as the score is gone, unless it has learned of the failure by then.
        self.score.daemon_died(keep_until=now + ROLE_MOVE_LIMIT_S if self.must_restart_first else 0.0)
        self.attributes.daemon_died(now)

    def daemon_died(self, exit_description: str, now: float) -> None:
        """Handle the daemon's exit: schedule deleting its score, writing its exit attributes and reporting the failure.

        During a stop, nothing remains to be done. If the daemon never came up, or no resource manages it, just stop.
        """
        self.daemon_alive = False
        was_releasing = self._release_request is not None
        self._release_request = None
        if self.phase == "stopping":
            return
        came_up = self.phase == "up"
        self.phase = "dead"
        self.reason = self._exit_reason or self.reason or exit_description
        hint = "; dmesg shows whether memory ran out" if "SIGKILL" in self.reason else ""
        self.outbox.log("error", f"the daemon exited (last role: {self.role}): {self.reason}{hint}")
        if not came_up or not self.adopted:
            # There is nothing to report. Either the agent's start is still waiting, finds the daemon's lock free and
            # fails with the reason, or Pacemaker does not know this daemon.
            self.stop(now)
            return
        self._withdraw_score_and_announce_death(now)
        self.failure_report.daemon_died(self.role, self.reason, now, restart_first=self.must_restart_first)
        if was_releasing:
            self.failure_report.cancel("failure report canceled: the resource is being stopped")
        self._exit_at = now + EXIT_DELAY_S if self.external else None

    def awaits_demote(self) -> bool:
        """Return whether the daemon died as the primary, and Pacemaker has yet to demote it to move the role."""
        return self.phase == "dead" and self.role == "primary" and not self._demoted and not self.must_restart_first

    def on_demoted(self, now: float) -> None:
        """Record that Pacemaker has demoted the dead primary, and delay `crm_resource --fail` for the promote."""
        if self.awaits_demote():
            self._demoted = True
            self.failure_report.on_demoted(now)

    def stop_if_exit_due(self, now: float) -> None:
        if self._exit_at is not None and now >= self._exit_at and self.phase == "dead":
            self.stop(now)

    # Jobs

    def next_job(self, now: float) -> Job | None:
        """Return the most urgent job that may run now, or None, and mark it as running.

        The caller must run it, and then call `on_job_done` or `on_job_cancelled`. One tool runs at a time, with four
        exceptions: while the score and attributes are being deleted for a stop, for the score of a dead or stalled
        daemon, for job kinds that delay no others (CONCURRENT_KINDS), and while the running tool is overdue.
        """
        is_busy = any(job.kind not in CONCURRENT_KINDS and not self._is_overdue(job, now) for job in self._running_jobs)
        for job in self._due_jobs(now):
            may_overlap = self.is_stopping_or_releasing or self._has_priority(job) or job.kind in CONCURRENT_KINDS
            if is_busy and not may_overlap:
                return None  # less urgent jobs must not overtake this one
            conflicting_kinds = job.kind, OPPOSITE_WRITES.get(job.kind)
            if any(other.kind in conflicting_kinds and other.name == job.name for other in self._running_jobs):
                continue
            self._running_jobs[job] = now
            for controller in self._controllers:
                controller.on_job_started(job, now)
            return job
        return None

    def _is_overdue(self, job: Job, now: float) -> bool:
        return now >= self._running_jobs[job] + BASE_TIMEOUT_S

    def _has_priority(self, job: Job) -> bool:
        """Return whether the job writes the score of a stalled daemon, or deletes that of a dead one."""
        if job.kind == "set_score":
            return self.stalls.stalled
        return job.kind == "delete_score" and not self.daemon_alive

    def _due_jobs(self, now: float) -> Iterator[Job]:
        """Yield the due jobs of all controllers, most urgent first."""
        if self.is_stopping_or_releasing:  # for a stop or release, only the deletions run
            yield from self.score.writes(now)
            yield from self.attributes.writes(now)
            return
        if self.daemon_alive:
            yield from self.nodes.lookup_jobs(now)
            yield from self.peer_checks.jobs(now)
            yield from self.cluster_status.jobs(now)
        if self.daemon_alive and not self._killed:
            yield from self.stalls.jobs(now)
        yield from self.score.writes(now)
        # The urgent writes announce the daemon's death. A primary's failure report is due only seconds later: if they
        # are still pending then, attrd is hanging, and the report must not wait for them.
        if self.role == "primary":
            yield from self.failure_report.jobs(now)
            yield from self.attributes.urgent_writes(now)
        else:
            yield from self.attributes.urgent_writes(now)
            yield from self.failure_report.jobs(now)
        yield from self.refresh.jobs(now)  # after the score's write, or it could restore a score that is outdated
        is_running = self.phase == "up" and self.adopted and not self._killed
        if is_running:
            yield from self.cib_version.jobs(now)
            yield from self.clone_record.jobs(now)
        if self.daemon_alive:
            yield from self.nodes.jobs(now)
        yield from self.score.jobs(now)  # only queries; the writes came above
        yield from self.attributes.jobs(now)
        if is_running:
            yield from self.default_score.jobs(now)

    def command(self, job: Job) -> Argv:
        return self._job_kinds[job.kind].command(self._instance, *job.arguments())

    def on_job_done(self, job: Job, status: int, output: str, error: str, now: float) -> None:
        """Parse the output of a job's finished tool, record its duration, and pass the result to its controller."""
        kind = self._job_kinds[job.kind]
        succeeded, value = kind.parse(status, output)
        self.timeouts.record_duration(job.kind, now - self._running_jobs.pop(job), succeeded=succeeded and status >= 0)
        kind.on_result(job, JobResult(succeeded, value, status, error), now)

    def is_obsolete(self, job: Job, now: float) -> bool:
        """Return whether a running CLI job must be killed because it would undo or delay a cleanup.

        That is any job that sets something or reports a failure while the daemon is being stopped or detached from its
        resource, and an overdue write of a promotion score that is now to be deleted.
        """
        if job.kind == "set_score" and self.score.desired is None and self._is_overdue(job, now):
            return True
        return self.is_stopping_or_releasing and self._job_kinds[job.kind].effect == SETS

    def may_outlive_daemon(self, job: Job) -> bool:
        """Return whether a job may keep running after the daemon's death.

        All other jobs are killed then, so that they do not delay the deletion of the score.
        """
        return job.kind in ("delete_score", "fail")

    def on_job_cancelled(self, job: Job) -> None:
        """Remove a job whose tool was killed from the running jobs, and notify the controllers."""
        del self._running_jobs[job]
        for controller in self._controllers:
            controller.on_job_cancelled(job)

    # Time

    def wake_at(self, now: float) -> float:
        """Return the monotonic time at which the main loop must wake up even without an event.

        Jobs that wait for a running tool need no timer, because that tool's exit wakes the loop.
        """
        times = [now + SLEEP_S_MAX]
        times += [started_at + BASE_TIMEOUT_S for started_at in self._running_jobs.values()]  # a job becomes overdue
        for controller in self._controllers:
            times += controller.wake_times()
        if self.daemon_alive:
            times += [self.watchdog.deadline(), self.watchdog.stalls_at()]
        if self.is_stopping_or_releasing:
            times.append(self._cleanup_deadline)
        if self._exit_at is not None:
            times.append(self._exit_at)
        if self.awaits_demote():
            times.append(now + DEMOTE_POLL_S)
        return min(time for time in times if time > now)
