"""Logs each health condition when it begins and when it ends, at the severity that the catalog gives it."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from food.conditions.catalog import Condition
from food.conditions.entry import Severity

LOG_LEVELS = {Severity.WARNING: "warning", Severity.CRITICAL: "error"}
# Every start and failover passes through transient conditions. Only those that last this long are logged.
LASTING_MS = 1_500


class ConditionLog:
    """Logs a health condition once it has lasted LASTING_MS, and again when it clears."""

    def __init__(self, log: Callable[[str, str], None]) -> None:
        self._log = log
        self._since_ms: dict[Condition, int] = {}
        self._logged: set[Condition] = set()

    def update(self, conditions: Sequence[Condition], now_ms: int) -> None:
        """Log each of the current `conditions` that has newly lasted LASTING_MS, and each logged one that cleared."""
        for cleared in [condition for condition in self._since_ms if condition not in conditions]:
            del self._since_ms[cleared]
            if cleared in self._logged:
                self._logged.remove(cleared)
                self._log("notice", f"condition cleared: {cleared.code}")
        for condition in conditions:
            if now_ms - self._since_ms.setdefault(condition, now_ms) >= LASTING_MS and condition not in self._logged:
                self._logged.add(condition)
                self._log(LOG_LEVELS[condition.severity], f"condition raised: {condition.code}: {condition.text}")
