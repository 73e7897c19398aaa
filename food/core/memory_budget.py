"""How a node shares out its memory. Every bound in bytes that depends on the node's size is worked out here.

    an eighth        spare: exports, replies, messages, entries that wait, what the allocator cannot use again, and the
                     gateway's large calls (food/gateway/memory/budget.py)
    PROCESS_BYTES    Python, its libraries, SQLite's cache, and what one turn needs
    kept log         entries for backups that fell behind
    history          changes for watches and for reads at older revisions
    the rest         the state, as the quota counts it

Nodes differ in memory, so no command's effect may depend on a MemoryBudget.
"""

from __future__ import annotations

from typing import NamedTuple

MIB = 1024 * 1024
PROCESS_BYTES = 96 * MIB
HISTORY_BYTES_MAX, HISTORY_PART = 256 * MIB, 14  # of the default. The kernel leaves over 14 * 256 MiB of 4 GiB
KEPT_LOG_BYTES_MAX, KEPT_LOG_PART = 64 * MIB, 16
READER_LOG_BYTES_MAX, READER_LOG_PART = 512 * MIB, 16
LOG_BYTES_MAX = 1024 * MIB
SPARE_PART = 8
VIEWS_PART = 16
LOW_MEMORY_BYTES = MIB  # of history and of kept log stay, however large the state is
SHORT_PART = 4  # of history and of kept log stay while the process is really short of memory
REPLIES_BYTES_MAX, REPLIES_PART = 16 * MIB, 32
STATE_PERCENT = 110  # a state takes up to this much of what the quota counts
QUOTA_BYTES_MIN = 4 * MIB  # of the default: a node that is too small for this formula still takes some keys


class MemoryBudget(NamedTuple):
    """All in bytes."""

    memory: int  # what the daemon's process may take
    default_quota: int  # what this node's memory allows. food/core/quota.py finds the cluster's
    configured_quota: int | None
    history: int
    kept_log: int  # entries that the state has already
    reader_log: int  # the same, while another node is receiving a snapshot
    log: int  # all entries, uncommitted ones included
    spare: int
    views: int  # old rows that exports and a snapshot keep
    replies: int  # that clients have not read yet; and as much again for large requests on their way

    @property
    def read_bytes_per_iteration(self) -> int:
        """Of values that one turn copies for readers, and again for watches: they are in memory together."""
        return self.replies // 4

    @property
    def quota(self) -> int:
        return self.default_quota if self.configured_quota is None else self.configured_quota

    @classmethod
    def of(cls, memory: int, quota_mib: int | None = None, history_mib: int | None = None) -> MemoryBudget:
        """The two parameters are None unless an operator has set them."""
        spare = memory // SPARE_PART
        kept_log = min(KEPT_LOG_BYTES_MAX, memory // KEPT_LOG_PART)
        shared = memory - spare - PROCESS_BYTES - kept_log  # by state and history
        history = min(HISTORY_BYTES_MAX, memory // HISTORY_PART)
        if history_mib is not None:  # all nodes get the same number, and it must not kill the smallest
            history = min(history_mib * MIB, max(history, shared // 2))
        default_quota = max(QUOTA_BYTES_MIN, (shared - history) * 100 // STATE_PERCENT // MIB * MIB)
        return cls(
            memory=memory,
            default_quota=default_quota,
            configured_quota=None if quota_mib is None else quota_mib * MIB,
            history=history,
            kept_log=kept_log,
            reader_log=min(READER_LOG_BYTES_MAX, kept_log + memory // READER_LOG_PART),
            log=min(LOG_BYTES_MAX, kept_log + spare),
            spare=spare,
            views=memory // VIEWS_PART,
            replies=min(REPLIES_BYTES_MAX, max(MIB, memory // REPLIES_PART)),
        )

    def for_state_size(self, state_bytes: int) -> MemoryBudget:
        """What is left beside a state that counts so much. If it is too large, history and kept log give way."""
        excess = max(0, state_bytes - self.default_quota) * STATE_PERCENT // 100
        shared = self.history + self.kept_log
        history, kept_log = (
            max(min(part, LOW_MEMORY_BYTES), part - part * excess // shared) for part in (self.history, self.kept_log)
        )
        return self.with_retention(history, kept_log)

    def for_low_memory(self) -> MemoryBudget:
        """Small changes that the history drops leave nothing behind that large ones could use."""
        history, kept_log = (
            max(min(part, LOW_MEMORY_BYTES), part // SHORT_PART) for part in (self.history, self.kept_log)
        )
        return self.with_retention(history, kept_log)

    def with_retention(self, history: int, kept_log: int) -> MemoryBudget:
        less = self.kept_log - kept_log
        return self._replace(history=history, kept_log=kept_log, reader_log=self.reader_log - less, log=self.log - less)


LARGE = MemoryBudget.of(16 * 1024 * MIB)  # every bound that has a greatest value has it here
