"""What the guardian decides: which tool to run next, when to kill the daemon, and when to end.

Pure: events and the time go in; jobs, answers and log lines come out. It knows no processes and no files.

What food desires of Pacemaker and Corosync is kept by controllers/. To add another one, create it in
`__init__`, add its kinds of jobs to the table in `_all_kinds`, and give it a place in `_due_jobs`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from food.guardian import node_state, pacemaker
from food.guardian.adaptive_timeout import BASE_TIMEOUT_S, AdaptiveTimeout
from food.guardian.controllers import cluster_status, corosync
from food.guardian.controllers.attributes import AttributeController
from food.guardian.controllers.base import RETRY_S_MAX, Job, JobResult, Outbox
from food.guardian.controllers.cluster_status import ClusterStatusController
from food.guardian.controllers.corosync import NodeListController
from food.guardian.controllers.default_score import DefaultScoreController
from food.guardian.controllers.failure_report import FailureReportController
from food.guardian.controllers.peer_check import PeerCheckController
from food.guardian.controllers.score import ScoreController
from food.guardian.controllers.stall import StallController
from food.guardian.controllers.watchdog import Watchdog
from food.guardian.pacemaker import Argv, Instance

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.guardian_packets import Moment

CLEANUP_TIMEOUT_S = 2.0  # how long a stop or a release waits for Pacemaker's tools, unless they were seen to be slow
# With `external`, whoever started the daemon must start it again after it died, even if Pacemaker asks for no stop (in
# maintenance, for example). So the guardian ends by itself, but only after it has reported the failure.
EXIT_DELAY_S = 15.0
LOOK_FOR_DEMOTE_S = 0.05
SLEEP_S_MAX = 1.0

SETS, DELETES, QUERIES = "sets", "deletes", "asks"
# Kinds of jobs that run at the same time as any other job, and so delay none. A failover may wait for the last five.
RUN_BESIDE = (
    "resolve",
    "get_crm_mon",
    "get_default_score",
    "set_default_score",
    "get_bans",
    "get_mark",
    "get_fencing",
    "get_node_state",
    "get_membership",
)
# Two writes of the same thing never run at once: nobody could tell which one came last.
OPPOSITES = {"set_score": "delete_score", "set_attribute": "delete_attribute"}
OPPOSITES |= {delete: write for write, delete in OPPOSITES.items()}


class JobKind:
    """A kind of job."""

    __slots__ = ("command", "effect", "on_result", "parse")

    def __init__(
        self,
        effect: str,
        command: Callable[..., Argv],
        read: Callable[[int, str], tuple[bool, object]],
        take: Callable[[Job, JobResult, float], None],
    ) -> None:
        self.effect = effect  # whether the tool sets, deletes or only asks
        self.command = command  # its command line, from the instance and the job's arguments
        self.parse = read  # its exit status and output as (whether it did its work, what it found out)
        self.on_result = take  # who gets the answer


class Reconciler:
    """With `external`, the daemon was started outside Pacemaker. Then the guardian tells Pacemaker nothing, and reports
    no failure, except while a resource has adopted the daemon."""

    def __init__(
        self, now: float, watchdog_ms: int, instance: Instance, address: str = "", *, external: bool = False
    ) -> None:
        self._instance = instance
        self.external = external
        self.adopted = not external
        self.phase = "starting"  # then "up", then "dead"; "stopping" can follow each of them
        self.role = "starting"
        self.daemon_alive = True
        self.reason = ""  # why the daemon died
        self._last_words = ""  # why it exits, in the daemon's own words
        self._killed = False
        self._role_moved = False  # Pacemaker has demoted the dead primary
        self._leave_at: float | None = None
        self._release: int | None = None  # the daemon's order to release it, until it is answered
        self._give_up_at = 0.0  # when the stop or the release ends in any case
        self._running: dict[Job, float] = {}  # and since when
        self.timeouts = AdaptiveTimeout()
        self.watchdog = Watchdog(now, watchdog_ms)
        self.outbox = Outbox()
        self.nodes = NodeListController(self.outbox, instance, address)
        self.attributes = AttributeController(self.outbox)
        self.score = ScoreController(self.outbox, instance, self.nodes, self.attributes)
        self.failure_report = FailureReportController(self.outbox)
        self.peer_checks = PeerCheckController(self.outbox, instance, external=external)
        self.cluster_status = ClusterStatusController(self.outbox, instance)
        self.default_score = DefaultScoreController(self.outbox, instance, self.nodes, self.attributes)
        self.stalls = StallController(self.outbox, instance, self.nodes, self.score, self.watchdog)
        self._controllers = (
            self.nodes,
            self.attributes,
            self.score,
            self.failure_report,
            self.peer_checks,
            self.cluster_status,
            self.default_score,
            self.stalls,
        )
        self._other_members: list[str] = []  # their nodes, also of those that are away
        self._kinds = self._all_kinds()

    def _all_kinds(self) -> dict[str, JobKind]:
        """The one place that says what a kind of job is."""
        score, attributes, report, nodes, looks = (
            self.score,
            self.attributes,
            self.failure_report,
            self.nodes,
            self.peer_checks,
        )
        return {
            "set_score": JobKind(SETS, pacemaker.set_score, pacemaker.parse_change, score.on_written),
            "delete_score": JobKind(DELETES, pacemaker.delete_score, pacemaker.parse_deletion, score.on_written),
            "get_score": JobKind(QUERIES, pacemaker.get_score, pacemaker.parse_score, score.on_checked),
            "get_other_score": JobKind(QUERIES, pacemaker.get_score, pacemaker.parse_score, score.on_peer_score),
            "get_other_ban": JobKind(
                QUERIES, cluster_status.get_crm_mon, cluster_status.parse_crm_mon, score.on_peer_ban
            ),
            "get_mark": JobKind(QUERIES, pacemaker.get_score, pacemaker.parse_score, self.stalls.on_checked),
            "get_bans": JobKind(
                QUERIES, cluster_status.get_crm_mon, cluster_status.parse_crm_mon, self.stalls.on_bans_read
            ),
            "set_default_score": JobKind(
                SETS, pacemaker.set_default_score, pacemaker.parse_change, self.default_score.on_written
            ),
            "get_default_score": JobKind(
                QUERIES, pacemaker.get_default_score, pacemaker.parse_score, self.default_score.on_checked
            ),
            "set_attribute": JobKind(SETS, pacemaker.set_attribute, pacemaker.parse_change, attributes.on_written),
            "delete_attribute": JobKind(
                DELETES, pacemaker.delete_attribute, pacemaker.parse_deletion, attributes.on_written
            ),
            "get_attribute": JobKind(
                QUERIES, pacemaker.get_attribute, pacemaker.parse_attribute, attributes.on_checked
            ),
            "fail": JobKind(SETS, pacemaker.fail, pacemaker.parse_change, report.on_reported),
            "get_history": JobKind(QUERIES, pacemaker.get_history, pacemaker.parse_history, report.on_history_read),
            "get_fencing": JobKind(QUERIES, node_state.get_fencing, node_state.parse_fencing, looks.on_result),
            "get_node_state": JobKind(QUERIES, node_state.get_node_state, node_state.parse_node_state, looks.on_result),
            "get_membership": JobKind(QUERIES, node_state.get_membership, node_state.parse_membership, looks.on_result),
            "get_crm_mon": JobKind(
                QUERIES, cluster_status.get_crm_mon, cluster_status.parse_crm_mon, self.cluster_status.on_result
            ),
            "list_nodes": JobKind(QUERIES, corosync.list_nodes, corosync.parse_nodes, nodes.on_listed),
            "resolve": JobKind(QUERIES, corosync.resolve, corosync.parse_resolved, nodes.on_resolved),
        }

    # What the daemon sends

    def role_changed(self, role: str, now: float) -> None:
        self.role = role
        self.attributes.defer_writes(now)
        if role != "starting" and self.phase == "starting":
            self.phase = "up"
        self.stalls.leads = role == "primary"
        self.default_score.set_peers(self._other_members if role == "primary" else [])

    def members_changed(self, voters: list[str], needed: int, away: list[str]) -> None:
        """The other members' nodes, and how many of the voters can go on without this one."""
        self.stalls.members_changed(voters, needed)
        self._other_members = [*voters, *away]
        self.default_score.set_peers(self._other_members if self.role == "primary" else [])

    def on_daemon_exiting(self, why: str) -> None:
        self._last_words = why

    def request_score(self, order: int, score: int | None, why: str, if_replaceable: bool, now: float) -> None:
        if not self._accepts(order):
            return
        if score is None and if_replaceable:
            self.score.request_clear_if_replaceable(order, why, now)
            return
        if score is not None:
            self.failure_report.cancel("the daemon may be promoted again")
        self.score.request(order, score, why, now)

    def request_attributes(
        self, order: int, attributes: dict[str, str | None], will: dict[str, str] | None = None
    ) -> None:
        """`will` is what the attributes shall say once the daemon has died."""
        if self._accepts(order):
            self.attributes.request(order, attributes, will or {})

    def request_failure_report(self, order: int, why: str, now: float) -> None:
        if self._accepts(order):
            self.failure_report.request(order, why, now)

    def request_peer_check(self, order: int, node: str, began: Moment | None = None) -> None:
        if self._accepts(order):
            self.peer_checks.request(order, node, began)

    def request_cluster_status(self, order: int) -> None:
        if self._accepts(order):
            self.cluster_status.request(order)

    def request_release(self, order: int, now: float) -> None:
        """Answered when score and attributes are gone, or when that took too long."""
        if not self.adopted or self.phase == "stopping":
            self.outbox.reply(order)
            return
        self._release = order
        self._clear(now)

    def _accepts(self, order: int) -> bool:
        """Whether Pacemaker may be told anything of this daemon. An order that is refused is answered here.

        The daemon may send an order before it learns of a stop or a release. Nobody would delete what it sets then.
        """
        if not self.adopted:
            self.outbox.reply(order, "no resource has adopted this daemon")
        elif self._killed or not self.daemon_alive:
            self.outbox.reply(order, "the daemon is gone")
        elif self.withdrawing:
            self.outbox.reply(order, "a stop or a release is under way")
        else:
            return True
        return False

    def cib_update_error(self) -> str:
        """Why Pacemaker lacks this node's score or attributes; empty unless that lasts."""
        return self.score.persistent_error or self.attributes.persistent_error

    # Adoption, release and stop

    def adopt(self) -> None:
        """A resource takes the daemon over. What is desired of Pacemaker follows from the daemon's next orders."""
        self.adopted = True
        self.score.reset()
        self.default_score.reset()

    def release_completed(self, now: float) -> bool:
        """Whether a release has just ended well, so that the resource's name is not needed any more."""
        if self._release is None:
            return False
        done = self.is_cleared(now)
        if not done and now < self._give_up_at:
            return False
        self.outbox.reply(self._release, None if done else "score and attributes could not be deleted in time")
        self._release = None
        if done:
            self.adopted = False
            self.score.reset()
            self.attributes.reset()
        return done

    def stop(self, now: float, limit_s: float = 0.0) -> None:
        """It waits for Pacemaker's tools for `limit_s` at least."""
        if self.phase == "stopping":
            return
        self.phase = "stopping"
        self.watchdog.stop(now)
        self._clear(now, limit_s)

    def stopped(self, now: float) -> bool:
        """Whether the guardian may end."""
        if self.phase != "stopping" or self.daemon_alive:
            return False
        return now >= self._give_up_at or self.is_cleared(now)

    @property
    def withdrawing(self) -> bool:
        """Whether nothing of this node shall remain in Pacemaker."""
        return self.phase == "stopping" or self._release is not None

    def is_cleared(self, now: float) -> bool:
        """Whether nothing of this node remains in Pacemaker, and no tool that runs could change that."""
        writing = any(self._kinds[job.kind].effect != QUERIES for job in self._running)
        later = now + RETRY_S_MAX  # what waits for its next try is not done
        return not writing and not [*self.score.writes(later), *self.attributes.writes(later)]

    def _clear(self, now: float, limit_s: float = 0.0) -> None:
        self._give_up_at = now + max(limit_s, CLEANUP_TIMEOUT_S, self.timeouts.cleanup_timeout_s)
        if self.adopted:
            self.peer_checks.reset()
            self.cluster_status.reset()
            self.failure_report.clear()
            self.score.clear()
            self.attributes.clear()

    # The daemon's death

    def must_kill(self, now: float) -> bool:
        """Whether the daemon must be killed now. True only once."""
        lives = self.daemon_alive and not self._killed
        watched = lives and self.phase == "up" and self.adopted  # else Pacemaker can tell nothing of the other nodes
        self.stalls.update(watched and self.watchdog.stalled(now), now)
        if not lives:
            return False
        self.watchdog.timeout_extended = watched and not self.stalls.replaceable(now)
        if self.nodes.refusal and not self.nodes.addresses:
            self._last_words = self.nodes.refusal
        else:
            self.reason = self.watchdog.reason_to_kill(now, self.nodes.describe_wait())
            if not self.reason:
                return False
            self.outbox.log("error", f"{self.reason}: killing it")
        self._killed = True
        if self.phase == "up" and self.adopted:
            # Not only once it has died: with a dead disk, it may hang in the kernel. It does nothing any more, so its
            # role can move, and the other one of two members may go on alone.
            self.score.daemon_died()
            self.attributes.daemon_died()
        return True

    def daemon_died(self, text: str, now: float) -> None:
        self.daemon_alive = False
        releasing, self._release = self._release is not None, None
        if self.phase == "stopping":
            return
        came_up = self.phase == "up"
        self.phase = "dead"
        self.reason = self._last_words or self.reason or text
        self.outbox.log("error", f"the daemon is gone ({self.role}): {self.reason}")
        if not came_up or not self.adopted:
            # There is nothing to report. Either the agent's start is still waiting, finds the daemon's lock free and
            # fails with the reason, or Pacemaker does not know this daemon.
            self.stop(now)
            return
        self.score.daemon_died()
        self.attributes.daemon_died()
        self.failure_report.daemon_died(self.role, self.reason, now)
        if releasing:
            self.failure_report.cancel("the daemon is being released")
        self._leave_at = now + EXIT_DELAY_S if self.external else None

    def awaits_role_move(self) -> bool:
        """Whether a primary died, and Pacemaker has not demoted it yet."""
        return self.phase == "dead" and self.role == "primary" and not self._role_moved

    def role_moved(self, now: float) -> None:
        """Pacemaker has demoted the dead primary."""
        if self.awaits_role_move():
            self._role_moved = True
            self.failure_report.role_moved(now)

    def exit_if_due(self, now: float) -> None:
        if self._leave_at is not None and now >= self._leave_at and self.phase == "dead":
            self.stop(now)

    # Jobs

    def next_job(self, now: float) -> Job | None:
        """The most pressing job that may run now. The caller must run it, and then call `done` or `on_job_cancelled`.

        One tool runs at a time, with four exceptions: while food withdraws from Pacemaker, for the score of a daemon
        that died or stands still, for the kinds in RUN_BESIDE, and beside a tool that is overdue.
        """
        busy = any(job.kind not in RUN_BESIDE and not self._is_overdue(job, now) for job in self._running)
        for job in self._due_jobs(now):
            if busy and not self.withdrawing and not self._overtakes(job) and job.kind not in RUN_BESIDE:
                return None
            rivals = job.kind, OPPOSITES.get(job.kind)
            if any(other.kind in rivals and other.name == job.name for other in self._running):
                continue
            self._running[job] = now
            for keeper in self._controllers:
                keeper.on_job_started(job, now)
            return job
        return None

    def _is_overdue(self, job: Job, now: float) -> bool:
        return now >= self._running[job] + BASE_TIMEOUT_S

    def _overtakes(self, job: Job) -> bool:
        return self.stalls.stalled if job.kind == "set_score" else job.kind == "delete_score" and not self.daemon_alive

    def _due_jobs(self, now: float) -> Iterator[Job]:
        """The most pressing first."""
        if self.withdrawing:
            yield from self.score.writes(now)
            yield from self.attributes.writes(now)
            return
        if self.daemon_alive:
            yield from self.nodes.lookups(now)
            yield from self.peer_checks.jobs(now)
            yield from self.cluster_status.jobs(now)
        if self.daemon_alive and not self._killed:
            yield from self.stalls.jobs(now)
        yield from self.score.writes(now)
        urgent = [self.attributes.urgent_writes(now), self.failure_report.jobs(now)]
        if self.role == "primary":  # its report is due late: if the will is not written by then, attrd hangs
            urgent.reverse()
        for jobs in urgent:
            yield from jobs
        if self.daemon_alive:
            yield from self.nodes.jobs(now)
        yield from self.score.jobs(now)
        yield from self.attributes.jobs(now)
        if self.phase == "up" and self.adopted and not self._killed:
            yield from self.default_score.jobs(now)

    def command(self, job: Job) -> Argv:
        return self._kinds[job.kind].command(self._instance, *job.arguments())

    def on_job_done(self, job: Job, status: int, output: str, error: str, now: float) -> None:
        """The job's tool ended with this exit status. `error` says what went wrong, if it did."""
        kind = self._kinds[job.kind]
        worked, value = kind.parse(status, output)
        self.timeouts.record_duration(job.kind, now - self._running.pop(job), worked=worked and status >= 0)
        kind.on_result(job, JobResult(worked, value, status, error), now)

    def is_obsolete(self, job: Job, now: float) -> bool:
        """Whether the job's tool must be killed, because it is in the way of a deletion.

        It sets what is to be deleted, or it reports the failure of what is being stopped.
        """
        if job.kind == "set_score" and self.score.desired is None and self._is_overdue(job, now):
            return True
        return self.withdrawing and self._kinds[job.kind].effect == SETS

    def may_outlive_daemon(self, job: Job) -> bool:
        """When the daemon dies, all other tools are killed, so that they do not delay the deletion of its score."""
        return job.kind in ("delete_score", "fail")

    def on_job_cancelled(self, job: Job) -> None:
        """The job's tool was killed."""
        del self._running[job]
        for keeper in self._controllers:
            keeper.on_job_cancelled(job)

    # Time

    def wake_at(self, now: float) -> float:
        """When to look again although nothing happened. A job that is due may wait for a tool, whose end wakes us."""
        times = [now + SLEEP_S_MAX, *(since + BASE_TIMEOUT_S for since in self._running.values())]
        for keeper in self._controllers:
            times += keeper.wake_times()
        if self.daemon_alive:
            times += [self.watchdog.deadline(), self.watchdog.stalls_at()]
        if self.withdrawing:
            times.append(self._give_up_at)
        if self._leave_at is not None:
            times.append(self._leave_at)
        if self.awaits_role_move():
            times.append(now + LOOK_FOR_DEMOTE_S)
        return min(time for time in times if time > now)
