"""Counts the frames that the daemon drops, and logs the counts once a minute so that a flood cannot fill the log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from food.shared.plurals import pluralize

LOG_EVERY_MS = 60_000
KINDS_MAX = 20


class DroppedFrames:
    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._logged_ms = 0

    def count(self, what: str) -> None:
        known = what in self.counts or len(self.counts) < KINDS_MAX
        self.counts[what if known else "of other kinds"] += 1

    def log(self, warn: Callable[[str], None], refused: Counter[str], now_ms: int) -> None:
        """Log and reset the counts of dropped frames and refused connections, at most once per LOG_EVERY_MS."""
        if (self.counts or refused) and now_ms - self._logged_ms >= LOG_EVERY_MS:
            self._logged_ms = now_ms
            for what, count in self.counts.most_common():
                warn(f"dropped {pluralize(count, 'message', grouped=False)} {what}")
            for what, count in refused.most_common():
                warn(f"refused {pluralize(count, 'incoming connection', grouped=False)} {what}")
            self.counts.clear()
            refused.clear()
