"""The primary's view of the checkpoints of long leases (protocol.md, K10 to K12).

Invariant: a checkpoint that a later primary could find is never shorter than what remains of a confirmed TTL.

A later primary may commit any entry of this log, so a checkpoint counts from its append on. The entry that clears it
counts only once it is applied. food/core/state/lease_clock.py decides when a checkpoint is due.
"""

from __future__ import annotations

from collections.abc import Mapping

from food.core.raft.replica_state import ReplicaState
from food.core.state.commands import checkpoint_command


class LeaseCheckpoints:
    """A tracker of the unapplied log entries that set or clear checkpoints, valid for one epoch."""

    def __init__(self, local: ReplicaState):
        self._local = local
        # By lease ID: the index of the newest such entry, and the time that it records, which is 0 if it clears.
        self._unapplied: dict[int, tuple[int, int]] = {}

    def reserve_entry(self, remaining_ms: Mapping[int, int]) -> bytes:
        """Return the command that records these times by lease ID. The caller must append it as the next entry."""
        index = self._local.log.last.index + 1
        self._unapplied |= {lease_id: (index, time_ms) for lease_id, time_ms in remaining_ms.items()}
        return checkpoint_command(remaining_ms)

    def forget_applied(self) -> None:
        commit = self._local.commit
        self._unapplied = {lease_id: entry for lease_id, entry in self._unapplied.items() if entry[0] > commit}

    def newest_ms(self, lease_id: int) -> int:
        """Return the checkpoint that a lease has once the whole log is applied, or 0 if it has none."""
        index, remaining_ms = self._unapplied.get(lease_id, (0, 0))
        if index > self._local.commit:
            return remaining_ms
        lease = self._local.state.leases.get(lease_id)
        return lease.checkpoint_ms if lease else 0

    def is_cleared(self, lease_id: int) -> bool:
        """Return whether every later primary would give a lease its full TTL."""
        index, _ = self._unapplied.get(lease_id, (0, 0))
        return index <= self._local.commit and not self.newest_ms(lease_id)
