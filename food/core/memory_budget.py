"""Divide a node's memory among its uses. Every byte limit that depends on the node's size is computed here.

  one eighth       spare: exports, replies, messages, pending entries, allocator fragmentation, and the
                   gateway's large calls (food/gateway/memory/budget.py)
  PROCESS_BYTES    Python, its libraries, SQLite's cache, and the needs of one loop iteration
  kept log         entries for lagging backups
  history          changes for watches and for reads at older revisions
  the rest         the state, as the quota counts it

Nodes differ in memory, so no command's effect may depend on a MemoryBudget.
"""

from __future__ import annotations

from typing import NamedTuple

MIB = 1024 * 1024
PROCESS_BYTES = 96 * MIB
HISTORY_BYTES_MAX, HISTORY_DIVISOR = 256 * MIB, 14  # for the default; a 4 GiB node reaches the maximum
KEPT_LOG_BYTES_MAX, KEPT_LOG_DIVISOR = 64 * MIB, 16
READER_LOG_BYTES_MAX, READER_LOG_DIVISOR = 512 * MIB, 16
# Committed entries take at most half of this. Without a majority, uncommitted entries would grow without bound.
LOG_BYTES_MAX = 1024 * MIB
SPARE_DIVISOR = 8
VIEWS_DIVISOR = 16
LOW_MEMORY_BYTES = MIB  # the minimum for the history and for the kept log, however large the state is
LOW_MEMORY_PART = 4  # in low-memory mode, the history and the kept log shrink by this factor
REPLIES_BYTES_MAX, REPLIES_DIVISOR = 16 * MIB, 32
STATE_PERCENT = 110  # a state takes up to this much of what the quota counts
QUOTA_BYTES_MIN = 4 * MIB  # the least default quota, so that even a very small node can store some keys


class MemoryBudget(NamedTuple):
    """The memory limits of one daemon, all in bytes."""

    memory: int  # what the daemon's process may take
    default_quota: int  # what this node's memory allows. food/core/requests/quota.py finds the cluster's
    configured_quota: int | None
    history: int
    kept_log: int  # applied entries
    reader_log: int  # applied entries, while another node is receiving a snapshot
    log: int  # all entries, uncommitted ones included
    spare: int
    views: int  # old rows that exports and a snapshot keep
    replies: int  # unread replies; large incoming requests get the same amount

    @property
    def read_bytes_per_iteration(self) -> int:
        """The maximum bytes of values to copy for reads in one loop iteration.

        Watches may copy the same amount again in that iteration, so up to twice this much can be in memory at once.
        """
        return self.replies // 4

    @property
    def quota(self) -> int:
        return self.default_quota if self.configured_quota is None else self.configured_quota

    @classmethod
    def of(cls, memory: int, quota_mib: int | None = None, history_mib: int | None = None) -> MemoryBudget:
        """Divide `memory` bytes among the daemon's uses; `quota_mib` and `history_mib` override the defaults."""
        spare = memory // SPARE_DIVISOR  # for messages, replies, pending entries and fragmentation
        kept_log = min(KEPT_LOG_BYTES_MAX, memory // KEPT_LOG_DIVISOR)  # applied entries, for lagging backups
        state_and_history = memory - spare - PROCESS_BYTES - kept_log
        history = min(HISTORY_BYTES_MAX, memory // HISTORY_DIVISOR)  # recent changes, for watches
        if history_mib is not None:
            # All nodes get the same setting. On a small one, it must leave room for the state.
            history_max = max(history, state_and_history // 2)
            history = min(history_mib * MIB, history_max)
        # A state takes STATE_PERCENT of what the quota counts, so the quota must be lower than the memory for it.
        quota_bytes = (state_and_history - history) * 100 // STATE_PERCENT
        default_quota = max(QUOTA_BYTES_MIN, quota_bytes // MIB * MIB)  # in whole MiB
        return cls(
            memory=memory,
            default_quota=default_quota,
            configured_quota=None if quota_mib is None else quota_mib * MIB,
            history=history,
            kept_log=kept_log,
            reader_log=min(READER_LOG_BYTES_MAX, kept_log + memory // READER_LOG_DIVISOR),  # while a snapshot is sent
            log=min(LOG_BYTES_MAX, kept_log + spare),  # with the uncommitted entries
            spare=spare,
            views=memory // VIEWS_DIVISOR,  # old rows that exports and a snapshot keep
            replies=min(REPLIES_BYTES_MAX, max(MIB, memory // REPLIES_DIVISOR)),
        )

    def for_state_size(self, state_bytes: int) -> MemoryBudget:
        """Return a copy with less memory for the change history and the applied log, so that a large state fits.

        If `state_bytes` exceeds the quota that this node's memory allows, the two limits together shrink by the excess.
        """
        excess = max(0, state_bytes - self.default_quota) * STATE_PERCENT // 100
        retained = self.history + self.kept_log
        return self._shrunk(
            history=self.history - self.history * excess // retained,
            kept_log=self.kept_log - self.kept_log * excess // retained,
        )

    def for_low_memory(self) -> MemoryBudget:
        """Return a copy for low-memory mode, with a quarter of the limits for the watch history and the applied log.

        Neither is reduced below 1 MiB. The normal limits can be too generous because of fragmentation: memory that the
        history frees by dropping small changes cannot be reused for large ones.
        """
        return self._shrunk(history=self.history // LOW_MEMORY_PART, kept_log=self.kept_log // LOW_MEMORY_PART)

    def for_defragmenting(self) -> MemoryBudget:
        """Return a copy that keeps the least applied log, so that the database file can shrink."""
        return self._shrunk(history=self.history, kept_log=0)

    def _shrunk(self, history: int, kept_log: int) -> MemoryBudget:
        """Return a copy with these lower limits, except that neither is lowered below LOW_MEMORY_BYTES."""
        history = max(history, min(self.history, LOW_MEMORY_BYTES))
        kept_log = max(kept_log, min(self.kept_log, LOW_MEMORY_BYTES))
        less = self.kept_log - kept_log
        return self._replace(history=history, kept_log=kept_log, reader_log=self.reader_log - less, log=self.log - less)


LARGE = MemoryBudget.of(16 * 1024 * MIB)  # large enough that every capped limit is at its cap
