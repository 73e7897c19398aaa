"""Decide whether killing a stalled daemon would let the other nodes continue.

If not, the kill would turn a stall into an outage, for example when all nodes wait for the same storage. A peer's
promotion score alone does not show that it could continue, because a stalled daemon keeps its score. So each guardian
marks its score when the heartbeats stop (`Watchdog.stalls_at`), and after half of `watchdog_ms` it reads the scores of
the other members. The watchdog kills at `watchdog_ms` only if enough of them have an unmarked score. A primary is also
spared if Pacemaker's scheduler would promote none of them. An isolated primary judges its peers by the same rules
(score.py). A backup node is spared if the primary continues without it anyway, because a kill would then help nobody.

So when all nodes stall together, writes merely pause. But a daemon can still be killed if it stalls earlier than the
others, by more than half of `watchdog_ms`.

All this decides only when a daemon is killed: no acknowledged write depends on it.

This module does no I/O; base.py explains how controllers are driven.
"""

from collections.abc import Iterator

from food.guardian.controllers.base import Controller, Job, JobResult, Outbox
from food.guardian.controllers.corosync import NodeListController
from food.guardian.controllers.scheduler import may_have_successor, successor_job
from food.guardian.controllers.score import ScoreController, has_stall_mark, is_healthy_score
from food.guardian.controllers.watchdog import EXTENDED_TIMEOUT_S, Watchdog
from food.pacemaker.tools import Instance

QUERY_INTERVAL_S = 0.2  # interval between two rounds of score queries
FRESH_S = 0.4  # a kill requires a round that began at most this long before the kill was due
RESUME_GRACE_S = 1.5  # daemons that stalled together do not resume at the same moment
ASSUMED_PEER_SCORE = 100  # that of a backup node in sync; the real scores are read again in each round
NEVER = float("-inf")


class StallController(Controller):
    def __init__(
        self, outbox: Outbox, instance: Instance, nodes: NodeListController, score: ScoreController, watchdog: Watchdog
    ) -> None:
        super().__init__(outbox)
        self._instance = instance
        self._nodes = nodes
        self._score = score
        self._watchdog = watchdog
        self._voters: list[str] = []  # the nodes of the other voting members
        self._voters_needed = 1  # how many of them are needed to continue without this node
        self.is_primary = False
        self.is_indispensable = False  # whatever their scores say, the others could not continue without this node
        self.is_bypassable = False  # the primary continues without this backup node, even if it is not killed
        self.stalled = False
        self._reset_queries(0.0)

    def _reset_queries(self, now: float) -> None:
        # The peers' marks take as long to reach the CIB as ours, however busy the cluster is. Until ours is there, a
        # score without a mark means nothing.
        self._own_mark_in_cib = False
        self._peers_unpromotable: bool | None = None  # Pacemaker would promote no other member; None until queried
        self._running_query: Job | None = None
        self._next_query_at = self._round_started_at = now
        self._peers_to_query: list[str] = []
        self._healthy_peers = 0  # in this round: nodes that show a score without a mark
        self._enough_healthy_at = NEVER  # start of the last round that found enough healthy nodes
        self._too_few_healthy_at = NEVER  # end of the last round that found too few
        self._kill_deferred = False

    def members_changed(self, voters: list[str], needed: int) -> None:
        self._voters, self._voters_needed = voters, max(1, needed)

    def set_stalled(self, stalled: bool, now: float) -> None:
        """Record whether the daemon is stalled, and lower its promotion score by one while it is, to tell the peers.

        Call this in every loop iteration.
        """
        if stalled != self.stalled:
            if self._kill_deferred and not self._watchdog.stalled(now):
                self._outbox.log("notice", "the daemon has recovered from its stall")
            self.stalled = stalled
            self._reset_queries(max(now, self._watchdog.half_limit_at()))
        self._score.set_stall_mark(stalled)

    def may_kill(self, now: float) -> bool:
        """Return whether the kill of the stalled daemon is due and enough other nodes could continue without it."""
        due_at = self._kill_due_at()
        enough_are_healthy = self._enough_healthy_at > self._too_few_healthy_at
        is_fresh = self._enough_healthy_at >= due_at - FRESH_S
        return now >= due_at and enough_are_healthy and is_fresh

    def _kill_due_at(self) -> float:
        return max(self._watchdog.limit_at(), self._too_few_healthy_at + RESUME_GRACE_S)

    # Jobs

    def jobs(self, now: float) -> Iterator[Job]:
        """Yield the next query that helps decide whether other nodes could replace the stalled daemon.

        A primary asks the scheduler first. Then this node's promotion score is read until the CIB shows it marked as
        stalled (lowered by one), and then each peer's score. If too few peers can take over, the kill is postponed.
        """
        if self._watchdog.heartbeat_limit_ms >= EXTENDED_TIMEOUT_S * 1000:
            return  # the answer could not postpone the kill
        if not self.stalled or self._running_query or now < self._next_query_at:
            return
        voters = self._other_voters()
        if self.is_bypassable and not self.is_primary:
            self._postpone_kill(now, "the primary can continue without it")
        elif len(voters) < self._voters_needed or self._peers_unpromotable or self.is_indispensable:
            self._postpone_kill(now)
        elif self.is_primary and self._peers_unpromotable is None:
            yield successor_job("get_stall_successor", self._instance, dict.fromkeys(voters, ASSUMED_PEER_SCORE))
        elif has_stall_mark(self._score.desired) and not self._own_mark_in_cib:
            if self._score.observed == self._score.desired:  # the marked score has been written
                yield Job("get_stall_score", self._instance.node)
        else:
            if not self._peers_to_query:  # begin a new round
                self._peers_to_query, self._healthy_peers, self._round_started_at = voters, 0, now
            yield Job("get_stall_score", self._peers_to_query[0])

    def _other_voters(self) -> list[str]:
        return [node for node in self._nodes.peer_names() if node in self._voters]

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind in ("get_stall_successor", "get_stall_score"):
            self._running_query = job

    def on_job_cancelled(self, job: Job) -> None:
        if job is self._running_query:
            self._running_query = None

    def wake_times(self) -> Iterator[float]:
        if self.stalled:
            yield from (self._next_query_at, self._kill_due_at())

    # Job results

    def on_successor_plan(self, job: Job, result: JobResult, now: float) -> None:
        """Record whether Pacemaker would promote none of the peers.

        A query that has timed out is repeated, until the watchdog's extended timeout. The load that stalls the daemon
        also slows the scheduler, and in maintenance mode nobody would start a killed primary again.
        """
        if job is not self._running_query:
            return
        self._running_query = None
        if result.status >= 0:
            self._peers_unpromotable = not may_have_successor(result, self._instance)

    def on_checked(self, job: Job, result: JobResult, now: float) -> None:
        """Handle a node's promotion score, read to decide whether other nodes could replace the stalled daemon.

        After a failed query, a peer does not count. This node's own score only shows whether its stall mark has reached
        the CIB. A round of queries ends as soon as it shows that enough peers are healthy (see `may_kill`), or too few.
        """
        if job is not self._running_query:
            return  # the query belongs to an earlier stall
        self._running_query = None
        score = result.value if result.succeeded else None
        if job.name == self._instance.node:  # `job.name` is the node whose score was read
            self._own_mark_in_cib = has_stall_mark(score)
            self._next_query_at = now if self._own_mark_in_cib else now + QUERY_INTERVAL_S
            return
        self._peers_to_query.pop(0)
        if is_healthy_score(score):
            self._healthy_peers += 1
        if self._healthy_peers >= self._voters_needed:
            self._enough_healthy_at = self._round_started_at
            self._peers_to_query, self._next_query_at = [], self._round_started_at + QUERY_INTERVAL_S
        elif self._healthy_peers + len(self._peers_to_query) < self._voters_needed:
            self._postpone_kill(now)

    def _postpone_kill(self, now: float, reason: str = "the other nodes could not continue without it") -> None:
        self._too_few_healthy_at = now
        self._peers_to_query, self._next_query_at = [], now + QUERY_INTERVAL_S
        if now >= self._watchdog.limit_at() and not self._kill_deferred:
            self._kill_deferred = True
            text = f"{reason}, so it is killed only after {EXTENDED_TIMEOUT_S:.0f} s"
            self._outbox.log("warning", f"the daemon has stalled; {text}")
