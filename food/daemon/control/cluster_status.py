"""Explains to operators why Pacemaker would not promote this backup, or why it is promoting no node at all.

The daemon alone cannot distinguish a constraint from a slow failover or slow fencing. A backup that has a promotion
score therefore asks the guardian to poll the cluster status (food/guardian/controllers/cluster_status.py), and polls
more often while it could be primary and no node is. Each of these polls has a question for the scheduler
(promotion_outlook.py). A primary polls in three cases only. While a node that is no member does not answer, it learns
whether food is meant to run there. While it is cut off from its only peer, it learns whether that has taken over.
After a demote or a stop, it learns the reason for the timeline.

This module does no I/O: the time is passed in, and the core is only read.
"""

from __future__ import annotations

from food.conditions.catalog import Code, Condition
from food.core.raft.membership import RESPONSIVE_MS
from food.core.replica import Replica
from food.daemon.control.promotion_outlook import (
    PromotionOutlook,
    leadership_question,
    may_be_replaced,
    offer_question,
    reasons_question,
    successor_question,
)
from food.daemon.health.food_state import NodeHealth
from food.shared.cluster.deliberate_bans import is_deliberate_ban
from food.shared.wire.guardian_packets import ClusterStatus, Question, Scenario
from food.shared.wire.roles import Role

IDLE_INTERVAL_MS = 10_000  # measured from the end of a poll, so that a slow crm_mon does not run continuously
# The interval while there is no primary. The first poll is delayed by it too, so a normal failover causes none. It also
# applies while promotion is blocked, so that the warning clears soon after a move or a short maintenance.
FAST_INTERVAL_MS = 2_000
FAST_POLLING_MS = 60_000  # after this long, polling slows to IDLE_INTERVAL_MS again
TAKEOVER_INTERVAL_MS = 500  # while the last answer is missing or refers to another scenario
CALM_MS = 300  # without activity in Corosync, after which a new answer is likely to stay current


class ClusterStatusPoller:
    """Decides when to query Pacemaker's cluster status, and derives from it why this node would not be promoted."""

    def __init__(self, replica: Replica, health: NodeHealth, now_ms: int):
        # Why Pacemaker would not promote this node if the primary were lost.
        self.promotion_blocker: Condition | None = None
        self.unpromoted: Condition | None = None  # why Pacemaker promotes nobody although this node is ready
        # The lost nodes that Pacemaker has failed to fence, and no longer tries to. `foodctl drill` relies on this.
        self.unfenced: tuple[str, ...] = ()
        self._last_unfenced: dict[str, str] = {}  # as the last poll has found them
        # The nodes that are no members and do not answer this primary, although Pacemaker runs food there.
        self.unreachable_nodes: tuple[str, ...] = ()
        self._last_unreachable: set[str] = set()  # as the last poll has found them
        self._replica = replica
        self._health = health
        self._polled_ms = now_ms
        self._no_primary_since_ms: int | None = None  # since when this node has been ready while there is no primary
        # Since when promotion has been blocked by something that an operator may lift.
        self._blocked_since_ms: int | None = None
        self._last_unpromoted: Condition | None = None  # the value of `unpromoted` according to the last poll alone
        self.outlook = PromotionOutlook(replica, now_ms)
        self.question: Question | None = None  # for the scheduler, in the poll that was started last
        self._asked_scenario: Scenario | None = None  # the last one since this node became a backup with a score
        self._is_poll_running = False
        self._has_poll_failed = False  # fast polling may be what overloads the machine
        self._was_takeover_near = False

    def start_poll_if_due(self, now_ms: int) -> bool:
        """Return whether to query Pacemaker's cluster status now; if so, restart the polling interval.

        This also clears the results that no longer apply. Call it every tick, send `question` with the query, and pass
        each query's result to `on_result`.
        """
        replica = self._replica
        # An isolated interim primary has no score. It must ask anyway, or it would serve again without its ticket.
        is_eligible = _is_backup_with_score(replica, self._health) or replica.takeover.is_interim
        is_ready = is_eligible and _has_termination_proof_if_needed(replica, now_ms)
        if not is_ready or _has_primary_or_candidate(replica, now_ms):
            self.unpromoted, self._last_unpromoted, self._no_primary_since_ms = None, None, None
        elif self._no_primary_since_ms is None:
            self._no_primary_since_ms = self._polled_ms = now_ms
        silent = _silent_non_members(replica, now_ms)
        self._last_unreachable &= silent
        self.unreachable_nodes = tuple(node for node in self.unreachable_nodes if node in silent)
        if not is_eligible:
            self.promotion_blocker, self._blocked_since_ms = None, None
            self.unfenced, self._last_unfenced = (), {}
            self._asked_scenario = None
        self.outlook.tick(is_eligible, now_ms)
        if not is_eligible and not silent and not may_be_replaced(replica):
            self._polled_ms = now_ms  # restarting the interval at every tick keeps it from polling
        if replica.handover.start_due_query():
            self.question = offer_question(replica, now_ms)
        elif not is_eligible and not may_be_replaced(replica) and self._health.timeline.start_due_question():
            self.question = reasons_question(now_ms)
        elif replica.handover.offering_node or not self._is_poll_due(is_eligible, now_ms):
            return False  # another question could replace the offer's before the guardian has begun with that
        elif may_be_replaced(replica):
            self.question = successor_question(replica, now_ms)
        else:
            self.question = leadership_question(replica, now_ms) if is_eligible else None
            self._asked_scenario = self.question["scenario"] if self.question else None
        self._polled_ms = now_ms
        self._is_poll_running = True
        return True

    def _is_poll_due(self, is_eligible: bool, now_ms: int) -> bool:
        was_near = self._was_takeover_near
        self._was_takeover_near = is_eligible and self._replica.takeover.is_near(now_ms)
        if self._was_takeover_near and not was_near:
            return True  # the last answer may be 10 s old, and an operator may have banned this node since
        waited_ms = now_ms - self._polled_ms
        return waited_ms >= TAKEOVER_INTERVAL_MS and waited_ms >= self._interval_ms(is_eligible, now_ms)

    def _interval_ms(self, is_eligible: bool, now_ms: int) -> int:
        replica = self._replica
        if self._is_poll_running:
            return IDLE_INTERVAL_MS
        if not is_eligible:
            return FAST_INTERVAL_MS if may_be_replaced(replica) else IDLE_INTERVAL_MS
        if replica.takeover.is_interim:
            return FAST_INTERVAL_MS  # it must stop serving within seconds of a change in the configuration
        if replica.environment.takeover_ms and leadership_question(replica, now_ms)["scenario"] != self._asked_scenario:
            return TAKEOVER_INTERVAL_MS
        if replica.environment.takeover_ms and self.outlook.has_unseen_activity and not self._has_poll_failed:
            # Until the next answer, a takeover has to wait for the timers (protocol.md, O17).
            has_calmed = now_ms - self.outlook.activity_ms >= CALM_MS
            return TAKEOVER_INTERVAL_MS if has_calmed else FAST_INTERVAL_MS
        starts = self._no_primary_since_ms, self._blocked_since_ms
        is_urgent = any(since is not None and now_ms - since < FAST_POLLING_MS for since in starts)
        return FAST_INTERVAL_MS if is_urgent else IDLE_INTERVAL_MS

    def on_result(self, status: ClusterStatus | None, now_ms: int) -> None:
        """Update the reasons why Pacemaker would not promote this node, from a newly polled cluster status.

        `status` is None if the poll failed. `promotion_blocker` then stays, or a failing tool would make a failover
        look ready. It follows each other poll, but `unpromoted` (why no node is promoted) only two equal ones in a row.
        """
        node = self._replica.local.member.node
        self._polled_ms = now_ms
        self._is_poll_running = False
        self._has_poll_failed = status is None or "scheduler_error" in status
        self.outlook.on_status(status, now_ms)
        if status and (plan := status.get("plan")):
            self._health.timeline.on_reasons(plan.get("reasons", {}), now_ms)
        # Require two equal results: a daemon that has just started may not have answered yet.
        running = {name.lower() for name in status.get("running", ())} if status else set()
        unreachable = {name for name in _silent_non_members(self._replica, now_ms) if name.lower() in running}
        self.unreachable_nodes, self._last_unreachable = (
            tuple(sorted(unreachable & self._last_unreachable)),
            unreachable,
        )
        if status:
            self.promotion_blocker = _promotion_blocker(status, node)
        if not self.promotion_blocker and self.outlook.is_refused:
            self.promotion_blocker = Code.BLOCKED_BY_SCHEDULER(node=node)
        # Require two equal results: no fencing is pending between two attempts, either.
        unfenced = status.get("unfenced", {}) if status else {}
        self.unfenced = tuple(sorted(node for node, _ in unfenced.items() & self._last_unfenced.items()))
        self._last_unfenced = unfenced
        if status:  # a failed poll must not restart fast polling, which may be what overloads the machine
            if not self.promotion_blocker or (status["managed"] and is_deliberate_ban(status["ban"])):
                self._blocked_since_ms = None  # a deliberate ban (its ID ends in -never-leads) is meant to stay
            elif self._blocked_since_ms is None:
                self._blocked_since_ms = now_ms
        if self._no_primary_since_ms is not None:
            unpromoted = _unpromoted_reason(status, node) if status else None
            # Require two equal results: Pacemaker also looks idle between failover steps.
            if unpromoted == self._last_unpromoted:
                self.unpromoted = unpromoted
            self._last_unpromoted = unpromoted


def _is_backup_with_score(replica: Replica, health: NodeHealth) -> bool:
    """Return whether Pacemaker sees this node as a backup that has a promotion score."""
    backup = replica.leadership.pacemaker_role == Role.BACKUP and not replica.leadership.promoted
    return backup and replica.desired_score.score is not None and not health.cib_update_error


def _silent_non_members(replica: Replica, now_ms: int) -> set[str]:
    """Return the nodes in Corosync's list that are no members and do not answer; none unless this node is primary."""
    local, members = replica.local, replica.local.log.members
    if replica.primary is None or members is None:
        return set()
    others = {*local.nodes} - {local.member.node, *members.away, *(member.node for member in members.members)}
    return others and others - {peer.member.node for peer in replica.peers.recent(now_ms, IDLE_INTERVAL_MS).values()}


def _has_termination_proof_if_needed(replica: Replica, now_ms: int) -> bool:
    """Return False while a backup of a two-node cluster waits for proof that its silent peer terminated.

    It keeps its promotion score meanwhile, but cannot become primary.
    """
    silent = replica.pair.silent_peer(now_ms)
    return (
        silent is None or bool(replica.pair.termination_cause(silent)) or replica.survivor.forced_membership is not None
    )


def _has_primary_or_candidate(replica: Replica, now_ms: int) -> bool:
    if replica.takeover.is_interim:
        return True
    if replica.backup and now_ms - replica.backup.received_ms <= RESPONSIVE_MS:
        return True
    return any(peer.reply.role != Role.BACKUP for peer in replica.peers.recent(now_ms, RESPONSIVE_MS).values())


def _promotion_blocker(status: ClusterStatus, node: str) -> Condition | None:
    """Return the reason that crm_mon shows why Pacemaker would not promote `node`: maintenance or a ban. Else None."""
    if not status["clone"]:  # the agent reports this misconfiguration itself
        return None
    if not status["managed"]:
        return Code.BLOCKED_UNMANAGED(clone=status["clone"])
    if not status["ban"]:
        return None
    if is_deliberate_ban(status["ban"]):
        return Code.BLOCKED_NEVER_LEADS(node=node)
    return Code.BLOCKED_BANNED(constraint=status["ban"], node=node, command=_ban_remedy(status, node))


def _ban_remedy(status: ClusterStatus, node: str) -> str:
    ban = status["ban"]
    if ban.startswith("cli-"):  # left by a move. Any other constraint may also apply to other nodes and resources
        return f"pcs constraint delete {ban}"
    if attributes := status.get("ban_attributes"):
        return f"find out why the node attribute {attributes} on {node}"
    return "change or delete that constraint"


def _unpromoted_reason(status: ClusterStatus, node: str) -> Condition | None:
    """Return the reason why Pacemaker is promoting no node, or None if there is nothing to report.

    `node` is the node that could be promoted. An unmanaged clone is examined even if the status shows a promoted
    instance or pending actions, because Pacemaker neither notices that its promoted instance has died nor fences for
    it.
    """
    if not status["clone"] or (status["managed"] and (status["busy"] or status["promoted"])):
        return None
    if status["managed"] and not status["quorum"]:
        return Code.UNPROMOTED_NO_QUORUM()
    if status["managed"] and is_deliberate_ban(status["ban"]):  # the promotable nodes report their own reasons
        return None
    cause = _promotion_blocker(status, node)
    return Code.UNPROMOTED_BLOCKED(cause=cause) if cause else Code.UNPROMOTED(clone=status["clone"])
