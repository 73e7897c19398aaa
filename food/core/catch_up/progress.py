"""How far a node has copied the log or a snapshot. Operators see this, and estimate the remaining time from it."""

from __future__ import annotations

from typing import NamedTuple

from food.core.raft.log import Log


class CopyProgress(NamedTuple):
    """The progress of a copy: in keys for a snapshot, and in bytes for the log."""

    done: int
    total: int
    started_ms: int


class LogCopy:
    """One reader's way through the log, in bytes, because entries differ a thousandfold in size."""

    def __init__(self, log: Log, after: int, now_ms: int) -> None:
        self._log = log
        self._after = after  # the reader has the entries up to this index
        self._started_ms = now_ms
        self._done_bytes = 0
        self._skipped_bytes = log.appended_bytes - log.size_between(after, log.last.index)

    def advance(self, after: int) -> bool:
        """Record the reader's next position, and return whether that continues this copy."""
        if not self._log.base.index <= self._after <= after:
            return False
        self._done_bytes += self._log.size_between(self._after, after)
        self._after = after
        return True

    @property
    def progress(self) -> CopyProgress:
        return CopyProgress(self._done_bytes, self._log.appended_bytes - self._skipped_bytes, self._started_ms)
