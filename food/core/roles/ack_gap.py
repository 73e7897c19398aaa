"""Measure for how long the other of two nodes has held writes up (protocol.md, O14).

A node can answer polls and still block every write, because its disk is slow or the link drops large packets.
"""

from __future__ import annotations

from food.core.catch_up.donor import Donor
from food.core.catch_up.fetcher import FETCH_RETRY_MS
from food.core.raft.replica_state import ReplicaState
from food.core.roles.primary import APPEND_BYTES_MAX, HEARTBEAT_MS, Primary
from food.core.state.leases import ITERATION_MS_MAX

OWN_SYNCS_ALLOWED = 4  # the peer's disk may be as slow as this node's, and a checkpoint takes this many syncs
BYTES_PER_MS_MIN = 1024  # about 8 Mbit/s
FETCHING_MS = FETCH_RETRY_MS + 2 * HEARTBEAT_MS  # a node that waits for entries repeats its request this often


class AckGap:
    """The primary's measure of how long a saved entry has waited for a sign that one peer is working on it."""

    def __init__(self, local: ReplicaState, donor: Donor):
        self._local = local
        self._donor = donor
        self._waiting_at: tuple[str, int] | None = None  # the peer's store and matched index, while an entry waits
        self._waiting_since_ms = 0  # since when that has not changed
        self._ticked_ms = 0
        self._waited_ms = 0  # for how long this node has run since then
        self._last_ack_ms = 0
        self._unacknowledged_ms = 0  # for how long it has run since the peer's last Ack

    def tick(self, primary: Primary, store: str, now_ms: int) -> None:
        # A stall of this node is not the peer's fault. But it counts a little, or a slow disk could stop the gap.
        elapsed_ms = min(now_ms - self._ticked_ms, ITERATION_MS_MAX)
        self._ticked_ms = now_ms
        self._waited_ms += elapsed_ms
        self._unacknowledged_ms += elapsed_ms
        if (ack_ms := primary.last_ack_ms(store)) != self._last_ack_ms:
            self._last_ack_ms = ack_ms
            self._unacknowledged_ms = min(now_ms - ack_ms, elapsed_ms)
        matched = primary.matched(store)
        waiting_at = (store, matched) if matched < primary.saved_index else None
        if waiting_at != self._waiting_at:
            self._waiting_at = waiting_at
            self._waiting_since_ms = now_ms
            self._waited_ms = 0

    def reset(self) -> None:
        self._waiting_at = None

    def stuck_ms(self, now_ms: int) -> int:
        """Return for how long an entry has waited while the peer has acknowledged no further one."""
        return now_ms - self._waiting_since_ms if self._waiting_at else 0

    def exceeds(self, limit_ms: int, now_ms: int) -> bool:
        """Return whether, at the last tick, the peer had kept an entry waiting `limit_ms` longer than it could need."""
        if self._waiting_at is None:
            return False
        store, matched = self._waiting_at
        fetched_ms = self._donor.last_fetch_ms(store)
        # A busy node repeats its last Ack (O11). One that keeps asking for entries is not busy: they do not reach it.
        is_fetching = fetched_ms is not None and now_ms - fetched_ms <= FETCHING_MS
        # The time before the wait began does not count, or an idle peer would have less than `limit_ms` for its sync.
        gap_ms = self._waited_ms if is_fetching else min(self._waited_ms, self._unacknowledged_ms)
        allowed_ms = limit_ms + OWN_SYNCS_ALLOWED * self._local.environment.sync_ms
        excess_ms = gap_ms - allowed_ms
        if excess_ms < 0:
            return False
        # The reply to a fetch can be larger than a published message.
        bytes_max = self._local.budget.read_bytes_per_iteration if is_fetching else APPEND_BYTES_MAX
        return excess_ms >= self._next_message_bytes(matched, bytes_max) // BYTES_PER_MS_MIN

    def _next_message_bytes(self, matched: int, bytes_max: int) -> int:
        log = self._local.log
        if matched < log.base.index:  # the peer needs a snapshot
            return bytes_max
        return sum(len(entry.data) for entry in log.after(matched, bytes_max))
