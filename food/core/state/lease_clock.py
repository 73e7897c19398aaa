"""The primary's timers of the leases (protocol.md, K1 to K4, and K10).

Only the primary tracks a lease's remaining time, and it expires a lease by appending a `revoke` to the log. So clocks
decide when a lease expires, but cannot make replicas differ.

- A new primary resets every lease to its full TTL, because it does not know which renewals its predecessor confirmed.
  Only a long lease may have a *checkpoint* in the log, which says that less remains.
- A primary confirms a renewal like a linearizable read, so a deposed primary confirms none.
- Once the primary has appended a lease's revoke to the log, the lease cannot be renewed.

There may be a million leases, so no step here may visit them all.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice

from sortedcontainers import SortedList

from food.core.state.leases import ID_MIN, ITERATION_MS_MAX, Lease, LeaseTable
from food.core.state.sorted_keys import check_keys
from food.shared.wire import queries

EXPIRY_CHECK_MS = 100  # how often the primary checks for expired leases
VISITED_MAX = 5_000  # timers that one check starts after a promotion, and timers that it handles
# One check expires leases with about this many keys in total, because every node deletes them in one loop iteration.
# Each lease counts as LEASE_COST_KEYS keys in addition to its own.
EXPIRED_KEYS_MAX, LEASE_COST_KEYS = 10_000, 10
# A lease of more than twice this TTL gets a checkpoint after each such time without a renewal. A new primary grants at
# least this time, so that a holder can renew after the outage.
CHECKPOINT_MS = 300_000
CHECKPOINT_SLOTS = 30  # checkpoints are due only so many times in CHECKPOINT_MS, so that many share a log entry
CHECKPOINTS_MAX = 2_000  # in one log entry


class Timers:
    """At most one timer for each lease ID, in the order in which they are due."""

    def __init__(self) -> None:
        self._by_id: dict[int, tuple[int, int]] = {}
        self._queue = SortedList()  # of the same pairs: (due time, lease ID)

    def set(self, lease_id: int, due_ms: int) -> None:
        self.cancel(lease_id)
        timer = self._by_id[lease_id] = due_ms, lease_id
        self._queue.add(timer)

    def cancel(self, lease_id: int) -> None:
        if timer := self._by_id.pop(lease_id, None):
            self._queue.discard(timer)

    def is_any_due(self, now_ms: int) -> bool:
        return bool(self._queue and self._queue[0][0] <= now_ms)

    def take_due(self, now_ms: int) -> Iterator[int]:
        """Remove the timers that are due, one at a time, and yield their lease IDs."""
        while self.is_any_due(now_ms):
            _, lease_id = self._queue.pop(0)
            self._by_id.pop(lease_id, None)
            yield lease_id


@dataclass(slots=True)
class Countdown:
    """A lease's expiry time on this primary's clock."""

    expires_ms: int
    revoked: bool = False  # a revoke is in the log


class LeaseClock:
    """The primary's tracker of lease expiry times, valid for one epoch.

    A renewal changes only the lease's countdown. Its timer then fires too early, and is set again.
    """

    def __init__(self, leases: LeaseTable, checkpoint_of: Callable[[int], int] = lambda _: 0):
        """Track `leases`, which must be the state's live table and not a copy.

        `checkpoint_of` returns the newest checkpoint of the lease with an ID, applied or not, or 0 if it has none.
        """
        self._checkpoint_of = checkpoint_of
        self._next_checkpoints_ms: int | None = None
        self._leases = leases
        self._next_check_ms: int | None = None  # when to check for expired leases next
        self.restart()

    def restart(self) -> None:
        """Give every lease the time that a new primary would, from the next check. No revoke may be in flight."""
        self._countdowns: dict[int, Countdown] = {}  # by lease ID
        self._expiry_timers = Timers()
        self._checkpoint_timers = Timers()
        self._started_ms: int | None = None  # of the first check
        self._next_unstarted_id: int | None = ID_MIN  # from here on, the leases of that time have no timer yet
        self._new_ids: set[int] = set()  # of the later leases that have no timer yet
        self._changed_ids: set[int] = set()  # the table records here which leases it has added or removed
        self._leases.changed_ids = self._changed_ids

    def close(self) -> None:
        self._leases.changed_ids = None

    def _forget_changed(self) -> None:
        """Drop the times of the leases that were removed, because a new lease may have the same ID."""
        while self._changed_ids:
            lease_id = self._changed_ids.pop()
            self._countdowns.pop(lease_id, None)
            self._expiry_timers.cancel(lease_id)
            self._checkpoint_timers.cancel(lease_id)
            self._new_ids.add(lease_id)

    def _countdown(self, lease_id: int, lease: Lease, now_ms: int) -> Countdown:
        """Return a lease's countdown, or a new one if it has none yet."""
        self._forget_changed()
        if countdown := self._countdowns.get(lease_id):
            return countdown
        since_ms = now_ms if self._started_ms is None or lease_id in self._new_ids else self._started_ms
        if checkpoint_ms := self._checkpoint_of(lease_id):
            return Countdown(since_ms + max(checkpoint_ms, CHECKPOINT_MS))
        return Countdown(since_ms + lease.ttl_ms)

    def _start_timers(self, now_ms: int) -> None:
        """Start the timers of all new leases, and of the next ones that a former primary has granted."""
        self._forget_changed()
        if self._started_ms is None:
            self._started_ms = now_ms
        older_ids: list[int] = []
        if self._next_unstarted_id is not None:
            older_ids = self._leases.page(self._next_unstarted_id, VISITED_MAX)
            self._next_unstarted_id = older_ids[-1] + 1 if len(older_ids) == VISITED_MAX else None
        for lease_id in chain(self._new_ids, older_ids):
            if lease := self._leases.get(lease_id):
                countdown = self._countdowns[lease_id] = self._countdown(lease_id, lease, now_ms)
                self._expiry_timers.set(lease_id, countdown.expires_ms)
                if lease.ttl_ms > 2 * CHECKPOINT_MS:
                    self._set_checkpoint_timer(lease_id, now_ms)
        self._new_ids.clear()

    def _set_checkpoint_timer(self, lease_id: int, since_ms: int) -> None:
        due_ms = since_ms + CHECKPOINT_MS
        self._checkpoint_timers.set(lease_id, due_ms + -due_ms % (CHECKPOINT_MS // CHECKPOINT_SLOTS))

    def tick(self, now_ms: int, granting: Container[int] = (), ending_early: Iterable[int] = ()) -> list[int]:
        """Return the IDs of newly expired leases. The caller must verify them, and append their revokes to the log.

        `granting` has the lease IDs whose grant is in the log but not yet applied. They are skipped, because the client
        may have revoked the expired lease itself and be granting a new one with the same ID. Our revoke would come
        after both, and end the new lease.

        The leases in `ending_early` count as expired.
        """
        if self._next_check_ms is not None and now_ms < self._next_check_ms:
            return []
        self._next_check_ms = now_ms + EXPIRY_CHECK_MS
        self._start_timers(now_ms)
        expired: list[int] = []
        expired_keys = 0
        for lease_id in chain(ending_early, self._overdue_ids(now_ms, granting)):
            lease = self._leases.get(lease_id)
            if lease is None:  # its ID is damaged, which the caller's verification will report
                return [*expired, lease_id]
            countdown = self._countdowns[lease_id] = self._countdown(lease_id, lease, now_ms)
            if countdown.revoked or lease_id in granting:
                continue
            countdown.revoked = True
            expired.append(lease_id)
            expired_keys += LEASE_COST_KEYS + len(lease.keys)
            if expired_keys >= EXPIRED_KEYS_MAX:
                break  # deleting more keys at once would stall every node, so further leases wait for the next check
        return expired

    def _overdue_ids(self, now_ms: int, granting: Container[int]) -> Iterator[int]:
        """Yield the leases whose time is over, and set the timers of the renewed ones again."""
        for lease_id in islice(self._expiry_timers.take_due(now_ms), VISITED_MAX):
            if self.has_time_left(lease_id, now_ms):
                self._expiry_timers.set(lease_id, self._countdowns[lease_id].expires_ms)
            elif lease_id in granting:
                self._expiry_timers.set(lease_id, now_ms + EXPIRY_CHECK_MS)  # the grant may fail
            else:
                yield lease_id

    def take_due_checkpoints(self, now_ms: int, granting: Container[int]) -> dict[int, int]:
        """Return the remaining time in ms, by ID, of the next leases that need a checkpoint.

        Those in `granting` must wait as in `tick`, or a new lease would get the checkpoint of a former one with its ID.
        """
        if self._next_checkpoints_ms is not None and now_ms < self._next_checkpoints_ms:
            return {}
        self._next_checkpoints_ms = now_ms + EXPIRY_CHECK_MS
        self._forget_changed()
        remaining_ms = {}
        for lease_id in islice(self._checkpoint_timers.take_due(now_ms), CHECKPOINTS_MAX):
            lease = self._leases.get(lease_id)
            if lease is None or not self.has_time_left(lease_id, now_ms):
                self._set_checkpoint_timer(lease_id, now_ms)  # a renewal may still precede the revoke
                continue
            expires_ms = self._countdowns[lease_id].expires_ms
            renewed_ms = expires_ms - lease.ttl_ms
            if now_ms < renewed_ms + CHECKPOINT_MS:
                self._set_checkpoint_timer(lease_id, renewed_ms)
            elif lease_id in granting:
                self._checkpoint_timers.set(lease_id, now_ms + EXPIRY_CHECK_MS)
            else:
                remaining_ms[lease_id] = expires_ms - now_ms
                self._set_checkpoint_timer(lease_id, now_ms)
        return remaining_ms

    def has_time_left(self, lease_id: int, now_ms: int) -> bool:
        countdown = self._countdowns.get(lease_id)
        return countdown is not None and countdown.expires_ms > now_ms

    def needs_tick(self, now_ms: int) -> bool:
        """Return whether a check is needed: a lease has no timer yet, or one is due."""
        has_unstarted = self._changed_ids or self._new_ids or (self._leases and self._next_unstarted_id is not None)
        return (
            bool(has_unstarted) or self._expiry_timers.is_any_due(now_ms) or self._checkpoint_timers.is_any_due(now_ms)
        )

    def on_renewal(self, lease_id: int, now_ms: int) -> None:
        """Reset a lease to its full TTL when a renewal request arrives.

        The TTL counts from now and not from the reply, so the lease cannot expire while the renewal awaits
        confirmation. ITERATION_MS_MAX is added because the client may have sent the request after `now_ms` was
        sampled.
        """
        if lease := self._leases.get(lease_id):
            countdown = self._countdowns[lease_id] = self._countdown(lease_id, lease, now_ms)
            countdown.expires_ms = now_ms + ITERATION_MS_MAX + lease.ttl_ms

    def renewed(self, lease_id: int, requested_ms: int, now_ms: int) -> int:
        """Return the TTL in ms to confirm for a renewal that arrived at `requested_ms`, or 0 if the lease has expired.

        The TTL counts from the request. After a pause of this process, it may be over although the lease is not
        revoked yet.
        """
        lease = self._leases.get(lease_id)
        if lease is None:
            return 0
        countdown = self._countdown(lease_id, lease, requested_ms)
        return lease.ttl_ms if not countdown.revoked and countdown.expires_ms > now_ms else 0

    def ids_by_expiry(self, now_ms: int) -> list[int]:
        """Return the lease IDs, sorted by earliest expiry."""
        return sorted(
            self._leases, key=lambda lease_id: self._countdown(lease_id, self._leases[lease_id], now_ms).expires_ms
        )

    def describe(self, lease_id: int, requested_ms: int, now_ms: int, with_keys: bool = True) -> queries.Lease | None:
        """Return a lease's remaining time, TTL and keys, or None if it has expired or does not exist.

        Raise RowDamaged instead of returning a damaged key.
        """
        ttl_ms = self.renewed(lease_id, requested_ms, now_ms)
        if not ttl_ms:
            return None
        lease = self._leases[lease_id]
        remaining_ms = min(ttl_ms, self._countdown(lease_id, lease, requested_ms).expires_ms - requested_ms)
        keys = sorted(lease.keys) if with_keys else []
        check_keys(keys)
        return remaining_ms, ttl_ms, keys
