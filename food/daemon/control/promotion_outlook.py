"""The questions that a node asks Pacemaker's scheduler before it leads without a promote, and what the answers mean.

Invariant: a node leads without a promote only where the scheduler would promote it (protocol.md, O12). food interprets
no constraint. cluster_status.py decides when to ask, and the guardian runs crm_simulate.

This module does no I/O: the time is passed in.
"""

from __future__ import annotations

from enum import StrEnum

from food.conditions.catalog import Code, Condition
from food.core.environment import Promotability
from food.core.failover.handover import Outlook
from food.core.failover.promotion_score import SCORE_IN_SYNC, SCORE_INTERIM, SCORE_PRIMARY
from food.core.replica import Replica
from food.core.roles.transitions import Mandate
from food.shared.cluster.cluster_options import INFINITY
from food.shared.wire.guardian_packets import ClusterStatus, Plan, Question, Scenario

ANSWER_AGE_MS_MAX = 30_000  # a late or failed run leaves the last answer in force for this long
REFUSALS_MAX = 2  # in a row, because one CIB may show a change that is only half done
FAILURES_MAX = 2  # in a row, after which operators are warned
BUSY_MS_MAX = 30_000  # a transition that lasts longer no longer holds back the news about the primary's followers


class Purpose(StrEnum):
    FAILOVER = "failover"  # would this backup node be promoted if the primary's node were lost?
    OFFER = "offer"  # will it be promoted in place of the primary that offers its role?
    INTERIM = "interim"  # may it go on leading?
    SUCCESSOR = "successor"  # has the peer of this isolated primary taken over, and would it be promoted?
    REASONS = "reasons"  # why has Pacemaker demoted or stopped a node? Only the timeline uses the answer


def offer_question(replica: Replica, now_ms: int) -> Question:
    """Return the question whether this node may accept the pending offer."""
    # The source keeps its score during the demote. After a failure, the plan would restart and promote it.
    scores = {replica.handover.offering_node: -INFINITY, replica.local.member.node: _real_score(replica)}
    return Question(scenario={"scores": scores}, ignores_bans=False, purpose=Purpose.OFFER, asked_ms=now_ms)


def may_be_replaced(replica: Replica) -> bool:
    """Return whether this promoted primary is cut off from a peer that may have taken over."""
    return replica.score.is_isolated_and_indispensable and replica.leadership.promoted and replica.takeover.is_in_effect


def successor_question(replica: Replica, now_ms: int) -> Question:
    """Return the question which node Pacemaker would promote if this primary withdrew its score."""
    scores = {replica.local.member.node: -INFINITY}
    return Question(scenario={"scores": scores}, ignores_bans=False, purpose=Purpose.SUCCESSOR, asked_ms=now_ms)


def reasons_question(now_ms: int) -> Question:
    return Question(scenario={"scores": {}}, ignores_bans=False, purpose=Purpose.REASONS, asked_ms=now_ms)


def interim_successor(plan: Plan | None) -> str:
    """Return the node that the answer to a `successor_question` promotes, if it is an interim primary, or else ""."""
    if plan is None:
        return ""
    scores = plan.get("scores", {})
    return next((node for node in plan["promoted"] if scores.get(node) == SCORE_INTERIM), "")


def leadership_question(replica: Replica, now_ms: int) -> Question:
    """Return the question whether this node may take over, or go on leading if it has."""
    is_interim = _serves_if_allowed(replica)
    # Another node's better score is no obstacle, because any node that Pacemaker could promote may serve meanwhile.
    scores = dict.fromkeys(replica.local.nodes, -INFINITY)
    scores[replica.local.member.node] = _assumed_score(replica)
    lost = sorted(replica.silence.nodes_assumed_lost(now_ms))
    # An interim primary has a majority or the witness's claim, while Corosync's votes may still be on their way.
    # Later, no-quorum-policy must apply to it as to a promoted node.
    scenario = Scenario(scores=scores, lost=lost, assumes_quorum=is_interim and bool(lost))
    return Question(
        scenario=scenario,
        ignores_bans=is_interim and replica.rejoin.needs_this_node(now_ms),  # O5
        purpose=Purpose.INTERIM if is_interim else Purpose.FAILOVER,
        asked_ms=now_ms,
    )


def _serves_if_allowed(replica: Replica) -> bool:
    """Return whether this node leads without a promote, and the scheduler's answers decide whether it serves.

    A node that leads only to readmit its peer asks like a backup node. An answer that ignores bans would otherwise let
    it take over once it has stepped down.
    """
    state = replica.leadership.state
    return state.is_interim and state.mandate is not Mandate.READMITTING


def _assumed_score(replica: Replica) -> int:
    """Return the lowest score with which Pacemaker must promote this node, and then keep it promoted."""
    if replica.leadership.state.mandate is Mandate.PLANNED:
        return SCORE_IN_SYNC
    if _serves_if_allowed(replica) or replica.takeover.is_in_effect:
        return SCORE_PRIMARY  # not the interim primary's higher score, which ends with the promote
    return _real_score(replica)


def _real_score(replica: Replica) -> int:
    score = replica.desired_score.score
    return -INFINITY if score is None else score


def offer_outlook(question: Question, plan: Plan | None, node: str) -> Outlook:
    """Return what the answer to an `offer_question` means for `node`. Without a plan, the offer is declined."""
    if plan is None:
        return Outlook(question["asked_ms"], is_promotable=False)
    # A node that went on alone and was then stopped would lock its peer out.
    is_promotable = _has_node(plan["promoted"], node) and not _has_node(plan["stopped"], node)
    return Outlook(question["asked_ms"], is_promotable, is_forbidden=not plan["promoted"])


def _has_node(nodes: list[str], node: str) -> bool:
    return node.lower() in map(str.lower, nodes)


class PromotionOutlook:
    """The scheduler's recent answers to one node."""

    def __init__(self, replica: Replica, now_ms: int) -> None:
        self._replica = replica
        self._is_promoted: bool | None = None  # in the last plan; None without one
        self._stranded: tuple[str, ...] = ()  # in the last plan for a failover that counts
        self._down: tuple[str, ...] = ()  # the followers that had failed, and ran nowhere, at that time
        self._idle_ms = now_ms  # when the cluster was last seen idle, or this node began to ask
        self._answered_ms = now_ms
        self._valid_from_ms = now_ms  # the answers to older questions do not count
        self._refusals = 0  # in a row, of this node as an interim primary
        self._failures = 0  # in a row
        self._error = ""
        self._has_epoch_ended = False  # at the last tick
        self._is_watching = False  # the guardian would learn from Corosync of a change of the CIB
        self.activity_ms = now_ms  # when it last did
        self.outdated_ms: int | None = now_ms  # since when the CIB may have differed from the last answer's

    def on_activity(self, is_watching: bool, now_ms: int) -> None:
        """Record that the CIB may have changed, and whether the guardian would report the next change, too."""
        self._is_watching = is_watching
        self.activity_ms = now_ms
        if self.outdated_ms is None:
            self.outdated_ms = now_ms

    @property
    def has_unseen_activity(self) -> bool:
        """Whether a new answer would be current, although the last one is not."""
        return self._is_watching and self.outdated_ms is not None

    def tick(self, is_eligible: bool, now_ms: int) -> None:
        """Forget what no longer applies. `is_eligible` says whether this node has a reason to ask the scheduler."""
        takeover = self._replica.takeover
        has_epoch_ended = self._replica.silence.has_epoch_ended
        has_just_ended = has_epoch_ended and not self._has_epoch_ended
        self._has_epoch_ended = has_epoch_ended
        # An answer from before a demote may lack its reason, such as a revoked ticket. An offer is its first sign.
        if not is_eligible or has_just_ended or self._replica.handover.offering_node:
            self._is_promoted = None
            self._stranded = ()
            self._down = ()
            self._idle_ms = now_ms
            self._valid_from_ms = now_ms
        if not is_eligible:
            self._failures = 0
        if not takeover.is_interim:
            self._refusals = 0

    def on_status(self, status: ClusterStatus | None, now_ms: int) -> None:
        """Record the answer in a poll's result, which is None if crm_mon has failed."""
        replica = self._replica
        if status is None:
            replica.handover.on_outlook(None)
            return
        question, plan = status.get("question"), status.get("plan")
        if question is None or question["purpose"] == Purpose.REASONS:
            return
        if not status["managed"] and question["purpose"] != Purpose.INTERIM:
            plan = None  # no node begins to lead while an instance is blocked
        self._error = status.get("scheduler_error", "")
        self._failures = self._failures + 1 if self._error else 0
        if question["purpose"] == Purpose.OFFER:
            replica.handover.on_outlook(offer_outlook(question, plan, replica.local.member.node))
            return
        if question["purpose"] == Purpose.SUCCESSOR:
            if successor := interim_successor(plan):
                replica.score.on_replaced(successor, now_ms)
            return
        if self._error or question["asked_ms"] < self._valid_from_ms:
            return
        self._is_promoted = _has_node(plan["promoted"], replica.local.member.node) if plan else None
        self._answered_ms = now_ms
        is_current = self._is_watching and self.activity_ms < question["asked_ms"]
        self.outdated_ms = None if is_current else question["asked_ms"]
        if not status["busy"]:
            self._idle_ms = now_ms
        # During a transition, a follower may only be waiting for another action. But a cluster can stay busy for good.
        if not status["busy"] or now_ms - self._idle_ms > BUSY_MS_MAX:
            is_failover = question["purpose"] == Purpose.FAILOVER
            self._stranded = tuple(plan.get("stranded", ())) if plan and is_failover else ()
            self._down = tuple(plan.get("down", ())) if plan and is_failover else ()
        # The refusal of a failover says nothing about a node that has accepted an offer since.
        is_refusal = self._is_promoted is False and question["purpose"] == Purpose.INTERIM
        self._refusals = self._refusals + 1 if is_refusal else 0

    def _recent_answer(self, now_ms: int) -> bool | None:
        return self._is_promoted if now_ms - self._answered_ms <= ANSWER_AGE_MS_MAX else None

    def promotability(self, now_ms: int) -> Promotability:
        answer = self._recent_answer(now_ms)
        if answer:
            return Promotability.ALLOWED
        if answer is False and self._refusals >= REFUSALS_MAX:
            return Promotability.REFUSED
        return Promotability.UNKNOWN

    @property
    def is_refused(self) -> bool:
        """Whether the scheduler's last answer was that it would not promote this node. Only a permission expires."""
        return self._is_promoted is False

    def stranded_followers(self, now_ms: int) -> tuple[str, ...]:
        """Return the resources that would stay stopped if this node replaced the primary."""
        return self._stranded if self._recent_answer(now_ms) else ()

    def follower_fault(self, now_ms: int) -> Condition | None:
        """Return the condition for resources that should follow the primary, but have failed and run nowhere."""
        is_known = self._down and self._recent_answer(now_ms) is not None
        return Code.FOLLOWER_DOWN(resources=", ".join(self._down)) if is_known else None

    @property
    def scheduler_fault(self) -> Condition | None:
        return Code.SCHEDULER_UNUSABLE(detail=self._error) if self._failures >= FAILURES_MAX else None
