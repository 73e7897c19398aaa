"""Quota admission control: the primary decides whether a write fits before it appends the write.

Invariants:
- Once the log is applied, the state's size is at most `_size_bound`, whichever branch each transaction takes.
- No write raises `_size_bound` above the quota, except into the reserve.

The reserve lets an application fail over on a full store, which takes a lease, a leader key, and a few more bytes in
existing keys. Leases with few keys may use the whole reserve. Other small writes may be a flood, so they get half.

Rule Q1. The primary decides whether a write fits the quota before it appends the write to the log. Applying an entry
never checks the quota. Otherwise, nodes with different amounts of memory would reach different states, and a store
above its quota could not replay its log.

Rule Q2. An entry that is not yet applied counts against the quota with the largest size that it could add. The space
that it frees counts only once it is applied. A transaction may use the space that its own deletions free, provided that
no other transaction relies on that space. If a write fails to fit only because of unapplied entries, the reply is
`busy`. Without this rule, pipelined writes could take the store far beyond its quota. See also
food/core/state/growth.py.

Rule Q3. A write that is refused for lack of space is not appended, and does not use up its sequence number in the
session. A write is never refused for lack of space if its sequence number was already applied or is in the log, or if
its session no longer exists. Otherwise, a client that retries could not learn the outcome of a write that was executed.

Rule Q4. A full store keeps a reserve for small writes, such as those of an application's failover. The reserve starts
at the quota, or at the store's size when this primary took over if that is larger. Otherwise, applications could not
fail over on a store whose quota was lowered.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from hashlib import blake2b
from typing import Any

import msgpack

from food.core.raft.messages import COMMAND
from food.core.raft.replica_state import ReplicaState
from food.core.requests.quota import Quota
from food.core.state import growth
from food.core.state.commands import decode_committed, needs_space
from food.core.state.machine import Result

SMALL_GROWTH_BYTES = 4 * 1024  # the largest growth that may use the reserve
SMALL_LEASE_KEYS = 8
UNKNOWN = 2**63  # the size bound before the first recount
FEED_WATCHDOG_EVERY_ENTRIES = 64
BUSY_NEAR_QUOTA = Result(
    "busy", {"text": "the store is nearly full, and writes in flight may use the remaining space: try again"}
)


class Admission:
    """The quota check of one epoch's primary, used once its barrier (the epoch's no-op entry) is applied."""

    def __init__(self, local: ReplicaState, quota: Quota):
        self._local = local
        self._quota = quota
        self._size_bound = UNKNOWN
        self._reserve_start_bytes = UNKNOWN  # the size where the reserve begins: a store may be far above its quota
        self._next_recount_index = 0  # a commit index
        # Keys whose space a transaction in flight uses for its own puts. No other write may count on the same space.
        self._blocked_keys: set[bytes] = set()
        self._blocked_keys_by_write: deque[tuple[int, set[bytes]]] = deque()  # the same keys, by log index
        self._index_by_digest: dict[bytes, int] = {}  # of the writes in flight; see `_write_digest`
        self._digested_up_to_index = 0

    def check_write(self, command: bytes, op: str, args: list[Any]) -> Result | None:
        """Return a refusal if a validated command does not fit the quota or the disk, else None.

        If the result is None, the caller must append the command. Passing the check adds the write's growth to the
        size estimate that later checks use. A retry of a write that may have been executed always passes.
        """
        if self._local.environment.no_space and needs_space(op, args):
            self._recompute_size_bound()
            return None if self._is_retry(command) else self._check_disk()
        new_bound = self._size_bound + growth.upper_bound(op, args)
        if new_bound <= self._quota.limit.bytes:  # far from the quota, every write ends here
            self._size_bound = self._reserve_start_bytes = new_bound
            return None
        if new_bound == self._size_bound:  # it cannot grow any state
            return None
        return self._check_near_quota(command, op, args)

    def check_import(self, args: list[Any]) -> Result | None:
        """Return a refusal if the total size that an import announces does not fit now, else None.

        An import is a restore into an empty store. Its rows are also checked later, one command at a time.
        """
        return self._check_disk() or self._check_total(growth.of_import(args))

    def check_replacement(self, keys: int, data_bytes: int) -> Result | None:
        """Return a refusal if the announced keys would not fit beside the leases and their keys, else None.

        Once keys were deleted, a full disk refuses no new attempt: that frees the space of the attempt before it.
        """
        state = self._local.state
        full_disk = None if state.imported.is_partial else self._check_disk()
        return full_disk or self._check_total(growth.after_replacement(state, keys, data_bytes))

    def _check_disk(self) -> Result | None:
        no_space = self._local.environment.no_space
        return Result("no_space", {"text": no_space.describe()}) if no_space else None

    def _check_total(self, total_bytes: int) -> Result | None:
        limit = self._quota.limit
        if total_bytes <= limit.bytes:
            return None
        return Result("no_space", {"text": limit.describe_oversized_import(total_bytes)})

    def _check_near_quota(self, command: bytes, op: str, args: list[Any]) -> Result | None:
        """Return a refusal if a write's exact growth does not fit the quota, or None to accept the write.

        A write is in flight while it is in the log but not yet applied. `_size_bound` is the largest size that the
        store can have once those writes are applied, and an accepted write adds its growth to it. The reserve is extra
        space above the quota that only small writes may use.
        """
        state = self._local.state
        quota_bytes = self._quota.limit.bytes
        self._recompute_size_bound()
        # The reserve normally starts at the quota. If the quota was lowered below the store's size, it starts at that
        # size, so that small writes still work. The start then follows the size down, but never up, or small writes
        # could grow the store without limit.
        self._reserve_start_bytes = max(quota_bytes, min(self._reserve_start_bytes, self._size_bound))

        # A transaction can pay for its puts by deleting or shortening other keys, `freed_keys`. The space that this
        # frees is already subtracted from `growth_bytes`, which is never negative.
        growth_bytes, freed_keys = growth.of_command(state, op, args)
        reserve_bytes = self._reserve_for(op, args, growth_bytes)
        size_max = self._reserve_start_bytes + reserve_bytes if reserve_bytes else quota_bytes
        # A write in flight may have paid with a key that this write frees or puts. Then this write must be retried
        # later, or the space of that key would be counted twice.
        put_keys = [put.key for put in growth.puts(op, args)]
        touches_blocked_key = not self._blocked_keys.isdisjoint(freed_keys + put_keys)
        # A write that adds nothing passes even if the store is above its quota.
        fits_with_writes_in_flight = growth_bytes == 0 or self._size_bound + growth_bytes <= size_max
        if fits_with_writes_in_flight and not touches_blocked_key:
            self._size_bound += growth_bytes
            if freed_keys:
                # Block these keys for other writes until this one, which will be the next log entry, is applied.
                entry_index = self._local.log.last.index + 1
                self._blocked_keys.update(freed_keys)
                self._blocked_keys_by_write.append((entry_index, {*freed_keys}))
            return None

        if self._is_retry(command):
            return None  # a refusal would be wrong, because the first attempt may have been executed
        fits_without_writes_in_flight = growth.size(state) + growth_bytes <= size_max
        # If only writes in flight are in the way, a later attempt may succeed, so answer "busy" and not "no_space".
        if touches_blocked_key or fits_without_writes_in_flight:
            return BUSY_NEAR_QUOTA
        return self._quota.refuse(growth_bytes)

    def _reserve_for(self, op: str, args: list[Any], growth_bytes: int) -> int:
        """Return how many bytes above the quota a write that grows the store by `growth_bytes` may use.

        Applications need small writes, such as taking a lock, to fail over even when the store is full. Small writes
        may therefore use a reserve above the quota: all of it for leases with few keys, otherwise half. Large writes,
        and new keys without a lease, get 0.
        """
        if growth_bytes > SMALL_GROWTH_BYTES:
            return 0
        state, reserve = self._local.state, self._quota.reserve
        for key, value, lease_id in growth.puts(op, args):
            lease = state.leases.get(lease_id or 0)
            has_small_lease = lease is not None and len(lease.keys) < SMALL_LEASE_KEYS
            if growth.of_put(state, key, len(value)) > 0 and not has_small_lease:
                if not lease_id and key not in state.rows:
                    return 0
                reserve = self._quota.reserve // 2
        return reserve

    def _recompute_size_bound(self) -> None:
        """Recompute `_size_bound`, the largest size that the store can have once all writes in flight are applied.

        A write is in flight while it is in the log but not yet applied. Each accepted write raises `_size_bound`, and
        only this recount lowers it. A recount scans all writes in flight, so it is skipped soon after another recount.
        """
        local = self._local
        state = local.state
        # A write that pays for its puts by freeing other keys blocks those keys for other writes. Unblock them once it
        # is applied. `_blocked_keys_by_write` has the log index and the keys of each such write.
        while self._blocked_keys_by_write and self._blocked_keys_by_write[0][0] <= local.commit:
            _, unblocked_keys = self._blocked_keys_by_write.popleft()
            self._blocked_keys -= unblocked_keys
        if local.commit < self._next_recount_index:
            return
        # Recount again when half of these entries are applied, so that each entry is scanned only about twice.
        entries_in_flight = local.log.last.index - local.commit
        self._next_recount_index = local.commit + 1 + entries_in_flight // 2
        # Empty the cache with which `_is_retry` recognizes writes in flight, or it would grow without bound.
        self._index_by_digest = {}
        self._digested_up_to_index = 0

        # Assume the worst: every lease is granted, and each key keeps the longest value that any write gives it.
        self._size_bound = growth.size(state)
        longest_lengths: dict[bytes, int] = {}  # of the values, by key
        for _index, (_session, _seq, _done, op, args) in self._commands_after(local.commit):
            self._size_bound += growth.LEASE_BYTES * growth.new_leases(state, op, args)
            for key, value, _lease in growth.puts(op, args):
                longest_lengths[key] = max(longest_lengths.get(key, 0), len(value))
        self._size_bound += sum(max(0, growth.of_put(state, key, length)) for key, length in longest_lengths.items())

    def _is_retry(self, command: bytes) -> bool:
        """Return whether the command retries a write that may have been executed or is still in the log.

        Such a retry changes nothing, so it needs no space.
        """
        local = self._local
        decoded = decode_committed(command)
        session_id, seq, *_ = decoded
        if not session_id:
            return False
        session = local.state.sessions.get(session_id)
        if session is None or seq <= session.seq:  # a session that is gone may have executed it
            return True
        for index, in_flight in self._commands_after(max(local.commit, self._digested_up_to_index)):
            self._index_by_digest[_write_digest(*in_flight)] = index
        self._digested_up_to_index = local.log.last.index
        return self._index_by_digest.get(_write_digest(*decoded), 0) > local.commit

    def _commands_after(self, index: int) -> Iterator[tuple[int, tuple[int, int, int, str, list[Any]]]]:
        local = self._local
        for entry in local.log.between(index, local.log.last.index):
            if entry.index % FEED_WATCHDOG_EVERY_ENTRIES == 0:
                local.feed_watchdog()
            if entry.kind == COMMAND:
                yield entry.index, decode_committed(entry.data)


def _write_digest(session: int, seq: int, done: int, op: str, args: list[Any]) -> bytes:
    """Return a digest of a write's session, sequence number, operation and arguments, to recognize its retries.

    The digest omits `done`, the last sequence number whose result the client has received, because that can differ
    between retries. It covers the arguments because retries are exempt from the quota. A write that is in the log out
    of order fails without using its sequence number. A larger write with that number would be executed, so it must not
    count as a retry.
    """
    return blake2b(msgpack.packb([session, seq, op, args]), digest_size=16).digest()
