"""Derives the node attributes food-state and food-health from a node's conditions and its status.

Each write of an attribute aborts Pacemaker's transition. So the level changes only together with the text, and a
conclusion from the status (food/shared/health.py) is added only once the trouble has lasted. A start, a move or a
failover of normal length therefore adds no occasion for a write.

Conclusions are not sent to the peers, nor listed in the status: whoever reads a status can draw them.
"""

from __future__ import annotations

from collections.abc import Sequence

from food.conditions.catalog import Code, Condition
from food.conditions.entry import Severity
from food.core.replica import Replica
from food.daemon.food_state import TEXT_CHARS_MAX, NodeHealth, format_food_state
from food.daemon.status import health_status
from food.shared.health import draw_conclusions, health_level
from food.shared.wire.roles import Role

JUDGE_INTERVAL_MS = 1_000
# A conclusion is shown once it has lasted for this long. Every failover is critical while it lasts.
LASTING_MS = {Severity.WARNING: 10_000, Severity.CRITICAL: 30_000}


class HealthSummary:
    """The current values of food-state (`text`) and food-health (`level`)."""

    def __init__(self, health: NodeHealth, now_ms: int) -> None:
        self.text = ""
        self.level = Severity.OK
        self.changed_ms = now_ms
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
        is_primary = self._health.replica.role == Role.PRIMARY
        conclusions = self._draw_conclusions(is_primary, now_ms)
        self._drawn_since_ms = {one.code: self._drawn_since_ms.get(one.code, now_ms) for one in conclusions}
        shown = [one for one in conclusions if now_ms - self._drawn_since_ms[one.code] >= LASTING_MS[one.severity]]
        text = "; ".join([format_food_state(conditions), *(one.text[:TEXT_CHARS_MAX] for one in shown)])
        level = health_level(conditions, shown, is_primary=is_primary)
        if (text, level) != (self.text, self.level):
            self.text = text
            self.level = level
            self.changed_ms = now_ms

    def _draw_conclusions(self, is_primary: bool, now_ms: int) -> list[Condition]:
        replica = self._health.replica
        now_s = (now_ms + replica.primary_tracker.wall_clock_offset_ms) / 1000
        conclusions = draw_conclusions(health_status(self._health, now_ms), now_s, is_primary=is_primary)
        if not is_primary and not _hears_primary(replica, now_ms):
            conclusions.append(Code.NO_PRIMARY())
        return conclusions


def _hears_primary(replica: Replica, now_ms: int) -> bool:
    isolation_ms = replica.environment.isolation_ms
    if replica.backup and now_ms - replica.backup.received_ms <= isolation_ms:
        return True
    return any(peer.reply.role == Role.PRIMARY for peer in replica.peers.recent(now_ms, isolation_ms).values())
