"""What the guardian decides: which tool to run next, when to kill the daemon, and when to end.

Pure: events and the time go in; jobs, answers and log lines come out. It knows no processes and no files.

What food desires of Pacemaker and Corosync is kept by keepers/. To add another one, create it in
`__init__`, add its kinds of jobs to the table in `_all_kinds`, and give it a place in `_due_jobs`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from food.guardian import node_state, pacemaker
from food.guardian.keepers import corosync, survey
from food.guardian.keepers.attributes import AttributeKeeper
from food.guardian.keepers.base import RETRY_S_MAX, Answer, Job, Outbox
from food.guardian.keepers.corosync import NodeList
from food.guardian.keepers.failure_report import FailureReport
from food.guardian.keepers.floor import FloorKeeper
from food.guardian.keepers.look import LookKeeper
from food.guardian.keepers.score import ScoreKeeper
from food.guardian.keepers.stall import StallKeeper
from food.guardian.keepers.survey import SurveyKeeper
from food.guardian.keepers.watchdog import Watchdog
from food.guardian.pacemaker import Argv, Instance
from food.guardian.patience import USUAL_S, Patience

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.guardian_packets import Moment

WITHDRAW_LIMIT_S = 2.0  # how long a stop or a release waits for Pacemaker's tools, unless they were seen to be slow
# With `external`, whoever started the daemon must start it again after it died, even if Pacemaker asks for no stop (in
# maintenance, for example). So the guardian ends by itself, but only after it has reported the failure.
LEAVE_S = 15.0
LOOK_FOR_DEMOTE_S = 0.05
SLEEP_S_MAX = 1.0

SETS, DELETES, ASKS = "sets", "deletes", "asks"
# Kinds of jobs that run at the same time as any other job, and so delay none. A failover may wait for the last five.
RUN_BESIDE = (
    "resolve",
    "get_overview",
    "get_floor",
    "set_floor",
    "get_bans",
    "get_mark",
    "get_fencing",
    "get_node_state",
    "get_membership",
)
# Two writes of the same thing never run at once: nobody could tell which one came last.
OPPOSITES = {"set_score": "delete_score", "set_attribute": "delete_attribute"}
OPPOSITES |= {delete: write for write, delete in OPPOSITES.items()}


class Kind:
    """A kind of job."""

    __slots__ = ("command", "effect", "read", "take")

    def __init__(
        self,
        effect: str,
        command: Callable[..., Argv],
        read: Callable[[int, str], tuple[bool, object]],
        take: Callable[[Job, Answer, float], None],
    ) -> None:
        self.effect = effect  # whether the tool sets, deletes or only asks
        self.command = command  # its command line, from the instance and the job's arguments
        self.read = read  # its exit status and output as (whether it did its work, what it found out)
        self.take = take  # who gets the answer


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
        self.daemon_lives = True
        self.reason = ""  # why the daemon died
        self._last_words = ""  # why it exits, in the daemon's own words
        self._killed = False
        self._role_moved = False  # Pacemaker has demoted the dead primary
        self._leave_at: float | None = None
        self._release: int | None = None  # the daemon's order to release it, until it is answered
        self._give_up_at = 0.0  # when the stop or the release ends in any case
        self._running: dict[Job, float] = {}  # and since when
        self.patience = Patience()
        self.watchdog = Watchdog(now, watchdog_ms)
        self.outbox = Outbox()
        self.nodes = NodeList(self.outbox, instance, address)
        self.attributes = AttributeKeeper(self.outbox)
        self.score = ScoreKeeper(self.outbox, instance, self.nodes, self.attributes)
        self.report = FailureReport(self.outbox)
        self.looks = LookKeeper(self.outbox, instance, external=external)
        self.surveys = SurveyKeeper(self.outbox, instance)
        self.floor = FloorKeeper(self.outbox, instance, self.nodes, self.attributes)
        self.stalls = StallKeeper(self.outbox, instance, self.nodes, self.score, self.watchdog)
        self._keepers = (
            self.nodes,
            self.attributes,
            self.score,
            self.report,
            self.looks,
            self.surveys,
            self.floor,
            self.stalls,
        )
        self._other_members: list[str] = []  # their nodes, also of those that are away
        self._kinds = self._all_kinds()

    def _all_kinds(self) -> dict[str, Kind]:
        """The one place that says what a kind of job is."""
        score, attributes, report, nodes, looks = self.score, self.attributes, self.report, self.nodes, self.looks
        return {
            "set_score": Kind(SETS, pacemaker.set_score, pacemaker.read_change, score.written),
            "delete_score": Kind(DELETES, pacemaker.delete_score, pacemaker.read_deletion, score.written),
            "get_score": Kind(ASKS, pacemaker.get_score, pacemaker.read_score, score.checked),
            "get_other_score": Kind(ASKS, pacemaker.get_score, pacemaker.read_score, score.other_checked),
            "get_other_ban": Kind(ASKS, survey.get_overview, survey.read_overview, score.other_ban_read),
            "get_mark": Kind(ASKS, pacemaker.get_score, pacemaker.read_score, self.stalls.checked),
            "get_bans": Kind(ASKS, survey.get_overview, survey.read_overview, self.stalls.bans_read),
            "set_floor": Kind(SETS, pacemaker.set_floor, pacemaker.read_change, self.floor.written),
            "get_floor": Kind(ASKS, pacemaker.get_floor, pacemaker.read_score, self.floor.checked),
            "set_attribute": Kind(SETS, pacemaker.set_attribute, pacemaker.read_change, attributes.written),
            "delete_attribute": Kind(DELETES, pacemaker.delete_attribute, pacemaker.read_deletion, attributes.written),
            "get_attribute": Kind(ASKS, pacemaker.get_attribute, pacemaker.read_attribute, attributes.checked),
            "fail": Kind(SETS, pacemaker.fail, pacemaker.read_change, report.reported),
            "get_history": Kind(ASKS, pacemaker.get_history, pacemaker.read_history, report.history_read),
            "get_fencing": Kind(ASKS, node_state.get_fencing, node_state.read_fencing, looks.take),
            "get_node_state": Kind(ASKS, node_state.get_node_state, node_state.read_node_state, looks.take),
            "get_membership": Kind(ASKS, node_state.get_membership, node_state.read_membership, looks.take),
            "get_overview": Kind(ASKS, survey.get_overview, survey.read_overview, self.surveys.take),
            "list_nodes": Kind(ASKS, corosync.list_nodes, corosync.read_nodes, nodes.listed),
            "resolve": Kind(ASKS, corosync.resolve, corosync.read_resolved, nodes.resolved),
        }

    # What the daemon sends

    def role_changed(self, role: str, now: float) -> None:
        self.role = role
        self.attributes.wait(now)
        if role != "starting" and self.phase == "starting":
            self.phase = "up"
        self.stalls.leads = role == "primary"
        self.floor.keep_for(self._other_members if role == "primary" else [])

    def members_changed(self, voters: list[str], needed: int, away: list[str]) -> None:
        """The other members' nodes, and how many of the voters can go on without this one."""
        self.stalls.members_changed(voters, needed)
        self._other_members = [*voters, *away]
        self.floor.keep_for(self._other_members if self.role == "primary" else [])

    def daemon_exits(self, why: str) -> None:
        self._last_words = why

    def order_score(self, order: int, score: int | None, why: str, if_replaceable: bool, now: float) -> None:
        if not self._accepts(order):
            return
        if score is None and if_replaceable:
            self.score.order_if_replaceable(order, why, now)
            return
        if score is not None:
            self.report.cancel("the daemon may be promoted again")
        self.score.order(order, score, why, now)

    def order_attributes(
        self, order: int, attributes: dict[str, str | None], will: dict[str, str] | None = None
    ) -> None:
        """`will` is what the attributes shall say once the daemon has died."""
        if self._accepts(order):
            self.attributes.order(order, attributes, will or {})

    def order_report(self, order: int, why: str, now: float) -> None:
        if self._accepts(order):
            self.report.order(order, why, now)

    def order_look(self, order: int, node: str, began: Moment | None = None) -> None:
        if self._accepts(order):
            self.looks.order(order, node, began)

    def order_survey(self, order: int) -> None:
        if self._accepts(order):
            self.surveys.order(order)

    def order_release(self, order: int, now: float) -> None:
        """Answered when score and attributes are gone, or when that took too long."""
        if not self.adopted or self.phase == "stopping":
            self.outbox.answer(order)
            return
        self._release = order
        self._withdraw(now)

    def _accepts(self, order: int) -> bool:
        """Whether Pacemaker may be told anything of this daemon. An order that is refused is answered here.

        The daemon may send an order before it learns of a stop or a release. Nobody would delete what it sets then.
        """
        if not self.adopted:
            self.outbox.answer(order, "no resource has adopted this daemon")
        elif self._killed or not self.daemon_lives:
            self.outbox.answer(order, "the daemon is gone")
        elif self.withdrawing:
            self.outbox.answer(order, "a stop or a release is under way")
        else:
            return True
        return False

    def unreported(self) -> str:
        """Why Pacemaker lacks this node's score or attributes; empty unless that lasts."""
        return self.score.trouble or self.attributes.trouble

    # Adoption, release and stop

    def adopt(self) -> None:
        """A resource takes the daemon over. What is desired of Pacemaker follows from the daemon's next orders."""
        self.adopted = True
        self.score.forget()
        self.floor.forget()

    def release_ended(self, now: float) -> bool:
        """Whether a release has just ended well, so that the resource's name is not needed any more."""
        if self._release is None:
            return False
        done = self.withdrawn(now)
        if not done and now < self._give_up_at:
            return False
        self.outbox.answer(self._release, None if done else "score and attributes could not be deleted in time")
        self._release = None
        if done:
            self.adopted = False
            self.score.forget()
            self.attributes.forget()
        return done

    def stop(self, now: float, limit_s: float = 0.0) -> None:
        """It waits for Pacemaker's tools for `limit_s` at least."""
        if self.phase == "stopping":
            return
        self.phase = "stopping"
        self.watchdog.stop(now)
        self._withdraw(now, limit_s)

    def stopped(self, now: float) -> bool:
        """Whether the guardian may end."""
        if self.phase != "stopping" or self.daemon_lives:
            return False
        return now >= self._give_up_at or self.withdrawn(now)

    @property
    def withdrawing(self) -> bool:
        """Whether nothing of this node shall remain in Pacemaker."""
        return self.phase == "stopping" or self._release is not None

    def withdrawn(self, now: float) -> bool:
        """Whether nothing of this node remains in Pacemaker, and no tool that runs could change that."""
        writing = any(self._kinds[job.kind].effect != ASKS for job in self._running)
        later = now + RETRY_S_MAX  # what waits for its next try is not done
        return not writing and not [*self.score.writes(later), *self.attributes.writes(later)]

    def _withdraw(self, now: float, limit_s: float = 0.0) -> None:
        self._give_up_at = now + max(limit_s, WITHDRAW_LIMIT_S, self.patience.withdrawal_s)
        if self.adopted:
            self.looks.forget()
            self.surveys.forget()
            self.report.withdraw()
            self.score.withdraw()
            self.attributes.withdraw()

    # The daemon's death

    def must_kill(self, now: float) -> bool:
        """Whether the daemon must be killed now. True only once."""
        lives = self.daemon_lives and not self._killed
        watched = lives and self.phase == "up" and self.adopted  # else Pacemaker can tell nothing of the other nodes
        self.stalls.watch(watched and self.watchdog.stalled(now), now)
        if not lives:
            return False
        self.watchdog.patient = watched and not self.stalls.replaceable(now)
        if self.nodes.refusal and not self.nodes.addresses:
            self._last_words = self.nodes.refusal
        else:
            self.reason = self.watchdog.reason_to_kill(now, self.nodes.waits_for())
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
        self.daemon_lives = False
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
        self.report.daemon_died(self.role, self.reason, now)
        if releasing:
            self.report.cancel("the daemon is being released")
        self._leave_at = now + LEAVE_S if self.external else None

    def awaits_role_move(self) -> bool:
        """Whether a primary died, and Pacemaker has not demoted it yet."""
        return self.phase == "dead" and self.role == "primary" and not self._role_moved

    def role_moved(self, now: float) -> None:
        """Pacemaker has demoted the dead primary."""
        if self.awaits_role_move():
            self._role_moved = True
            self.report.role_moved(now)

    def leave_if_due(self, now: float) -> None:
        if self._leave_at is not None and now >= self._leave_at and self.phase == "dead":
            self.stop(now)

    # Jobs

    def next_job(self, now: float) -> Job | None:
        """The most pressing job that may run now. The caller must run it, and then call `done` or `dropped`.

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
            for keeper in self._keepers:
                keeper.started(job, now)
            return job
        return None

    def _is_overdue(self, job: Job, now: float) -> bool:
        return now >= self._running[job] + USUAL_S

    def _overtakes(self, job: Job) -> bool:
        return self.stalls.stalled if job.kind == "set_score" else job.kind == "delete_score" and not self.daemon_lives

    def _due_jobs(self, now: float) -> Iterator[Job]:
        """The most pressing first."""
        if self.withdrawing:
            yield from self.score.writes(now)
            yield from self.attributes.writes(now)
            return
        if self.daemon_lives:
            yield from self.nodes.lookups(now)
            yield from self.looks.jobs(now)
            yield from self.surveys.jobs(now)
        if self.daemon_lives and not self._killed:
            yield from self.stalls.jobs(now)
        yield from self.score.writes(now)
        urgent = [self.attributes.urgent_writes(now), self.report.jobs(now)]
        if self.role == "primary":  # its report is due late: if the will is not written by then, attrd hangs
            urgent.reverse()
        for jobs in urgent:
            yield from jobs
        if self.daemon_lives:
            yield from self.nodes.jobs(now)
        yield from self.score.jobs(now)
        yield from self.attributes.jobs(now)
        if self.phase == "up" and self.adopted and not self._killed:
            yield from self.floor.jobs(now)

    def command(self, job: Job) -> Argv:
        return self._kinds[job.kind].command(self._instance, *job.arguments())

    def done(self, job: Job, status: int, output: str, error: str, now: float) -> None:
        """The job's tool ended with this exit status. `error` says what went wrong, if it did."""
        kind = self._kinds[job.kind]
        worked, value = kind.read(status, output)
        self.patience.ended(job.kind, now - self._running.pop(job), worked=worked and status >= 0)
        kind.take(job, Answer(worked, value, status, error), now)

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

    def dropped(self, job: Job) -> None:
        """The job's tool was killed."""
        del self._running[job]
        for keeper in self._keepers:
            keeper.dropped(job)

    # Time

    def wake_at(self, now: float) -> float:
        """When to look again although nothing happened. A job that is due may wait for a tool, whose end wakes us."""
        times = [now + SLEEP_S_MAX, *(since + USUAL_S for since in self._running.values())]
        for keeper in self._keepers:
            times += keeper.wake_times()
        if self.daemon_lives:
            times += [self.watchdog.deadline(), self.watchdog.stalls_at()]
        if self.withdrawing:
            times.append(self._give_up_at)
        if self._leave_at is not None:
            times.append(self._leave_at)
        if self.awaits_role_move():
            times.append(now + LOOK_FOR_DEMOTE_S)
        return min(time for time in times if time > now)
