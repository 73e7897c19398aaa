"""Derives the attributes food-state, food-health, food-problems and food-writes from a node's conditions and status.

Each write of an attribute aborts Pacemaker's transition. So the level changes only together with the text, and a
conclusion from the status (food/shared/health.py) is added only once the trouble has lasted. A start, a move or a
failover of normal length therefore adds no occasion for a write.

Conclusions are not sent to the peers, nor listed in the status: whoever reads a status can draw them.
"""

from __future__ import annotations

from collections.abc import Sequence

from food.conditions.catalog import Code, Condition
from food.conditions.entry import Severity
from food.conditions.problems import Report, combine
from food.core.replica import Replica
from food.daemon.health.food_state import TEXT_CHARS_MAX, NodeHealth, format_food_state
from food.daemon.health.status import health_status
from food.shared.health import Writes, blocker_reports, draw_conclusions, health_level, judge_writes, member_reports
from food.shared.wire.roles import Role
from food.shared.wire.status import NodeStatus

JUDGE_INTERVAL_MS = 1_000
# A conclusion is shown once it has lasted for this long. Every failover is critical while it lasts.
LASTING_MS = {Severity.WARNING: 10_000, Severity.CRITICAL: 30_000}


class HealthSummary:
    """The current values of food-state (`text`), food-health (`level`), food-problems (`codes`) and food-writes."""

    def __init__(self, replica: Replica, health: NodeHealth, now_ms: int) -> None:
        self.text = ""
        self.level = Severity.OK
        self.codes = ""
        self.writes = Writes.ELSEWHERE
        self.changed_ms = now_ms
        self._replica = replica
        self._health = health
        self._conditions: Sequence[Condition] = ()
        self._judged_ms = now_ms
        self._drawn_since_ms: dict[Code, int] = {}  # since when each conclusion has held

    def update(self, conditions: Sequence[Condition], now_ms: int) -> None:
        """Judge the node again if its `conditions` have changed, or if JUDGE_INTERVAL_MS have passed."""
        if conditions == self._conditions and now_ms - self._judged_ms < JUDGE_INTERVAL_MS:
            return
        self._conditions = conditions
        self._judged_ms = now_ms
        is_primary = self._replica.role == Role.PRIMARY
        status = health_status(self._replica, self._health, now_ms)
        conclusions = self._draw_conclusions(status, is_primary, now_ms)
        self._drawn_since_ms = {one.code: self._drawn_since_ms.get(one.code, now_ms) for one in conclusions}
        shown = [one for one in conclusions if now_ms - self._drawn_since_ms[one.code] >= self._lasting_ms(one)]
        text = format_food_state(_combine(conditions, shown, status) if shown else conditions)
        level = health_level(conditions, shown, is_primary=is_primary)
        codes = _list_codes([*conditions, *shown], status)
        writes = judge_writes(conditions, is_primary=self._replica.primary is not None)
        if (text, level, codes, writes) != (self.text, self.level, self.codes, self.writes):
            self.text = text
            self.level = level
            self.codes = codes
            self.writes = writes
            self.changed_ms = now_ms

    def _lasting_ms(self, conclusion: Condition) -> int:
        """Return how long a conclusion must have held to be shown.

        It does not wait if another stage of its problem is shown. Otherwise a node would look healthy just when its
        certificate has expired, and a new primary with a full disk would seem to accept all writes.
        """
        stages = [*map(Code.parse, self.codes.split()), *(condition.code for condition in self._conditions)]
        is_shown = any(code.whole is conclusion.code.whole for code in stages)
        return 0 if is_shown else LASTING_MS[conclusion.severity]

    def _draw_conclusions(self, status: NodeStatus, is_primary: bool, now_ms: int) -> list[Condition]:
        now_s = (now_ms + self._replica.primary_tracker.wall_clock_offset_ms) / 1000
        conclusions = draw_conclusions(status, now_s, is_primary=is_primary)
        if not is_primary and not _hears_primary(self._replica, now_ms):
            conclusions.append(Code.NO_PRIMARY())
        return conclusions


def _combine(conditions: Sequence[Condition], conclusions: Sequence[Condition], status: NodeStatus) -> list[Condition]:
    """Return the node's conditions and conclusions, with one for each cause.

    Of another node whose problem has no effect here, only the name is given: its own food-state has the details.
    """
    here = status.node or ""
    combined = []
    needing_attention = set()
    for problem in combine(_reports(conditions, conclusions, status), here):
        node, code = problem.reports[0].node, problem.cause.code
        if node == here:
            combined.append(Condition(code, problem.text(here)))
        elif problem.blocks_failover or code is Code.PEER_DOWN:  # a silent node has no food-state
            combined.append(Condition(code, problem.text(here)[:TEXT_CHARS_MAX]))
        else:
            needing_attention |= {report.node for report in problem.reports}
    if needing_attention:
        combined.append(Code.PEERS_NEED_ATTENTION(nodes=", ".join(sorted(needing_attention))))
    return combined


def _reports(conditions: Sequence[Condition], conclusions: Sequence[Condition], status: NodeStatus) -> list[Report]:
    """Return the node's conditions and conclusions, with the reports behind a conclusion in place of that."""
    here = status.node or ""
    reports = [Report(here, condition) for condition in conditions]
    for conclusion in conclusions:
        if conclusion.code is Code.PEERS_NEED_ATTENTION:
            relayed = (Report(node, one) for node, found in status.conditions.items() for one in found)
            reports += (report for report in (*member_reports(status), *relayed) if report.node != here)
        elif conclusion.code is Code.FAILOVER_BLOCKED:
            reports += blocker_reports(status.failover_blockers, [member.node for member in status.stores])
        else:
            reports.append(Report(here, conclusion))
    return reports


def _list_codes(conditions: Sequence[Condition], status: NodeStatus) -> str:
    """List the codes of the problems among `conditions`, with the causes in place of a blocked failover."""
    codes = {one.code for one in conditions if one.severity is not Severity.OK}
    if Code.FAILOVER_BLOCKED in codes:
        codes.remove(Code.FAILOVER_BLOCKED)
        codes |= {blocker.code for blocker in status.failover_blockers.values()}
    return " ".join(sorted(map(str, codes))) or "none"


def _hears_primary(replica: Replica, now_ms: int) -> bool:
    isolation_ms = replica.environment.isolation_ms
    if replica.backup and now_ms - replica.backup.received_ms <= isolation_ms:
        return True
    return any(peer.reply.role == Role.PRIMARY for peer in replica.peers.recent(now_ms, isolation_ms).values())
