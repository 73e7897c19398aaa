"""Define when a backup is in sync, for rejoins, membership changes, the status, the promotion score and foodctl.

A backup is in sync if writes would hardly have to wait for it. It must lack
- at most IN_SYNC_ENTRIES committed entries, of at most IN_SYNC_BYTES together,
- no compacted entry, for which it would need a snapshot, and
- no entry that is older than IN_SYNC_MS, or than `isolation_ms`, which an operator raises for slow members.

Uncommitted entries count only by their age, because under load every backup lacks the batch that is on its way. Only
the primary knows the entries that a backup lacks, so it sends the resulting index in its poll replies.
"""

from __future__ import annotations

from collections import deque

from food.core.memory_budget import MIB
from food.core.raft.replica_state import ReplicaState

IN_SYNC_ENTRIES = 1_000
IN_SYNC_BYTES = 8 * MIB  # a link of 100 Mbit/s carries this before a rejoin times out
IN_SYNC_MS = 1_000
SAMPLE_MS = 100  # the resolution of an entry's age


class InSyncBound:
    """The primary's tracker of the log index that a backup must have reached to be in sync, valid for one epoch."""

    def __init__(self, local: ReplicaState):
        self._local = local
        self._samples: deque[tuple[int, int]] = deque()  # (time, the log's last index then), until they are overdue
        self._overdue_index = 0  # the entries up to here are too old to be lacking

    def record_time(self, now_ms: int) -> None:
        """Note how far the log has come by now, so that the age of its entries is known later."""
        samples, age_ms_max = self._samples, max(IN_SYNC_MS, self._local.environment.isolation_ms)
        if not samples or now_ms - samples[-1][0] >= SAMPLE_MS:
            samples.append((now_ms, self._local.log.last.index))
        while now_ms - samples[0][0] > age_ms_max:
            _, self._overdue_index = samples.popleft()

    @property
    def index(self) -> int:
        return self._lowest_index_from(1)

    def is_reached(self, matched: int) -> bool:
        """Return whether a backup whose log matches through index `matched` is in sync."""
        return matched > 0 and self._lowest_index_from(matched) == matched

    def _lowest_index_from(self, start: int) -> int:
        """Return the lowest index, from `start` on, at which a backup is in sync. The cost grows with that lag."""
        local, log = self._local, self._local.log
        entries_max = min(IN_SYNC_ENTRIES, local.environment.bounds.in_sync_entries)
        lowest = max(start, local.commit - entries_max, log.base.index, self._overdue_index)
        if log.size <= IN_SYNC_BYTES:  # no part of the log can be too large, so spare each poll reply the scan
            return lowest
        lag_bytes = 0
        for entry in reversed(log.between(lowest, local.commit)):
            lag_bytes += len(entry.data)
            if lag_bytes > IN_SYNC_BYTES:
                return entry.index
        return lowest
