"""Logs each health condition when it begins and when it ends, at the severity that the catalog gives it."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from food.conditions.catalog import Code, Condition
from food.conditions.entry import Severity

LOG_LEVELS = {Severity.WARNING: "warning", Severity.CRITICAL: "error"}
# Every start and failover passes through transient conditions. Only those that last this long are logged.
LASTING_MS = 1_500


class ConditionLog:
    """Logs a health condition once it has lasted LASTING_MS, and again when no condition with its code is left.

    A new text of a logged condition is logged too, once that text has lasted as long.
    """

    def __init__(self, log: Callable[[str, str], None]) -> None:
        self._log = log
        self._code_since_ms: dict[Code, int] = {}
        self._text_since_ms: dict[Condition, int] = {}
        self._logged_codes: set[Code] = set()
        self._logged: set[Condition] = set()

    def update(self, conditions: Sequence[Condition], now_ms: int) -> None:
        """Log each of the current `conditions` that has newly lasted LASTING_MS, and each logged one that cleared."""
        current = {one.code: self._code_since_ms.get(one.code, now_ms) for one in conditions}
        for code in self._code_since_ms:
            if code in self._logged_codes and code not in current:
                self._logged_codes.remove(code)
                self._log("notice", f"condition cleared: {code}")
        self._code_since_ms = current
        self._text_since_ms = {one: self._text_since_ms.get(one, now_ms) for one in conditions}
        self._logged.intersection_update(conditions)
        for condition in conditions:
            is_logged = condition.code in self._logged_codes
            since_ms = self._text_since_ms[condition] if is_logged else current[condition.code]
            if now_ms - since_ms >= LASTING_MS and condition not in self._logged:
                self._logged.add(condition)
                self._logged_codes.add(condition.code)
                self._log(LOG_LEVELS[condition.severity], f"condition raised: {condition.code}: {condition.text}")
