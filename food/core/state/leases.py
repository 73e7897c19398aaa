"""Leases: keys that are deleted when their holder stops renewing.

A lease, its TTL and its keys are part of the replicated state. The remaining time is not: only the primary tracks it,
and expires a lease by appending a `revoke` to the log. So clocks decide when a lease expires, but cannot make replicas
differ.

- A new primary resets every lease to its full TTL, because it does not know which renewals its predecessor confirmed.
- A primary confirms a renewal like a linearizable read, so a deposed primary confirms none.
- Once the primary has appended a lease's revoke to the log, the lease cannot be renewed.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from operator import attrgetter
from typing import Any, NamedTuple

import msgpack

from food.core.state.rows import HASH_BYTES
from food.core.state.sorted_keys import check_keys
from food.shared.wire import queries
from food.shared.wire.unpack import is_int64, is_uint63, unpack_one

# The most that the core's clock advances per loop iteration (food/daemon/clock.py). A message that arrives during an
# iteration may be this much newer than the iteration's timestamp.
ITERATION_MS_MAX = 400
LEASES_MAX = 16_000  # all of them must fit in one reply
EXPIRY_OF = attrgetter("expires_ms")
EXPIRY_CHECK_MS = 100  # how often the primary checks for expired leases
LEASES_PER_MS = 100  # each check scans all leases, so it runs less often above 10,000 leases
# One check expires leases with about this many keys in total, because every node deletes them in one loop iteration.
# Each lease counts as LEASE_COST_KEYS keys in addition to its own.
EXPIRED_KEYS_MAX, LEASE_COST_KEYS = 10_000, 10


class Owner(NamedTuple):
    """The boot of a machine whose clients alone have used a lease (lease_owners.py)."""

    boot: bytes = b""
    has_renewed: bool = False


NO_OWNER = Owner()


@dataclass(slots=True)
class Lease:
    ttl_ms: int
    keys: set[bytes] = field(default_factory=set)
    owner: Owner = NO_OWNER
    added_hash: int = field(default=0, compare=False)  # what the state hash got for it; differs from `hash` if damaged

    def hash(self, lease_id: int) -> int:
        """Return the contribution of this lease, whose ID is `lease_id`, to the state hash."""
        owner = b" %d %b" % (self.owner.has_renewed, self.owner.boot) if self.owner.boot else b""
        digest = blake2b(b"lease %d %d%b" % (lease_id, self.ttl_ms, owner), digest_size=HASH_BYTES).digest()
        return int.from_bytes(digest, "big")


def count_leased_keys(leases: Mapping[int, Lease]) -> int:
    return sum(len(lease.keys) for lease in leases.values())


def record_of(lease_id: int) -> int:
    """Return the number of the storage record that holds the lease with ID `lease_id`.

    Leases n and -n share record -n, because positive record numbers belong to sessions.
    """
    return -abs(lease_id)


def pack_record(leases: Mapping[int, Lease], record: int) -> bytes | None:
    """Encode storage record -n, which holds the leases with IDs n and -n; None if neither exists.

    The format is lease n alone, or [lease n or nil, lease -n]. A lease is its TTL, or [TTL, boot token, has renewed] if
    it has an owner. Keys are not stored here: each row names its lease.
    """
    positive, negative = (lease and _stored_form(lease) for lease in (leases.get(-record), leases.get(record)))
    packed: bytes = msgpack.packb(positive if negative is None else [positive, negative])
    return None if positive is None and negative is None else packed


def _stored_form(lease: Lease) -> object:
    return [lease.ttl_ms, *lease.owner] if lease.owner.boot else lease.ttl_ms


def unpack_record(record: int, data: bytes) -> dict[int, Lease]:
    """Decode a lease record into leases without keys, by ID. Raise ValueError if it is malformed."""
    match unpack_one(data, 3):
        case [None, negative]:
            stored = {record: negative}
        case [positive, negative]:
            stored = {-record: positive, record: negative}
        case positive:
            stored = {-record: positive}
    return {lease_id: _parse_lease(lease_id, fields) for lease_id, fields in stored.items()}


def _parse_lease(lease_id: int, fields: Any) -> Lease:
    match fields:
        case [ttl_ms, bytes(boot), bool(has_renewed)] if boot:
            lease = Lease(ttl_ms, owner=Owner(boot, has_renewed))
        case ttl_ms:
            lease = Lease(ttl_ms)
    if not (is_int64(lease_id) and is_uint63(lease.ttl_ms)):
        raise ValueError("a stored lease record is damaged: its ID, TTL or owner is invalid")
    return lease


@dataclass(slots=True)
class Countdown:
    """A lease's expiry time on this primary's clock."""

    lease: Lease
    expires_ms: int
    revoked: bool = False  # a revoke is in the log


class LeaseClock:
    """The primary's tracker of lease expiry times, valid for one epoch."""

    def __init__(self, leases: Mapping[int, Lease]):
        """Track `leases`, which must be the state's live mapping and not a copy."""
        self._leases = leases
        self._countdowns: dict[int, Countdown] = {}  # by lease ID
        self._next_check_ms: int | None = None  # when to check for expired leases next
        self._first_expiry_ms: int | None = None  # earliest expiry at the last check; renewals only delay it

    def _countdown(self, lease_id: int, lease: Lease, now_ms: int) -> Countdown:
        """Return a lease's expiry timer, or a new one with the full TTL if the lease is new or its ID was reused."""
        countdown = self._countdowns.get(lease_id)
        return countdown if countdown and countdown.lease is lease else Countdown(lease, now_ms + lease.ttl_ms)

    def tick(
        self, now_ms: int, granting: Container[int] = (), ends_early: Callable[[int, Lease], bool] | None = None
    ) -> list[int]:
        """Return the IDs of newly expired leases. The caller must append their revokes to the log.

        `granting` has the lease IDs whose grant is in the log but not yet applied. They are skipped, because the client
        may have revoked the expired lease itself and be granting a new one with the same ID. Our revoke would come
        after both, and end the new lease.

        A lease for which `ends_early` returns true counts as expired.
        """
        if self._next_check_ms is not None and now_ms < self._next_check_ms:
            return []
        # Each check scans all leases, so check less often if there are many.
        self._next_check_ms = now_ms + max(EXPIRY_CHECK_MS, len(self._leases) // LEASES_PER_MS)
        # Start a countdown for each new lease, and drop those of the leases that are gone.
        self._countdowns = {
            lease_id: self._countdown(lease_id, lease, now_ms) for lease_id, lease in self._leases.items()
        }
        expired: list[int] = []
        expired_keys = 0
        for lease_id, countdown in self._countdowns.items():
            lease = countdown.lease
            is_due = countdown.expires_ms <= now_ms or (ends_early and ends_early(lease_id, lease))
            if not is_due or countdown.revoked or lease_id in granting:
                continue
            # Deleting too many keys at once would stall every node, so further leases wait for the next check.
            if expired_keys < EXPIRED_KEYS_MAX:
                countdown.revoked = True
                expired.append(lease_id)
                expired_keys += LEASE_COST_KEYS + len(lease.keys)
        self._first_expiry_ms = min(map(EXPIRY_OF, self._countdowns.values()), default=None)
        return expired

    def has_time_left(self, lease_id: int, now_ms: int) -> bool:
        return self._countdowns[lease_id].expires_ms > now_ms

    def restart(self) -> None:
        """Give every lease its full TTL again, counted from the next check. No revoke of ours may be in flight."""
        self._countdowns, self._first_expiry_ms = {}, None

    def needs_tick(self, now_ms: int) -> bool:
        """Return whether an expiry check is needed: a lease may have expired, or a new lease has no timer yet."""
        has_expired = self._first_expiry_ms is not None and self._first_expiry_ms <= now_ms
        return has_expired or len(self._leases) > len(self._countdowns)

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
        countdown = lease and self._countdown(lease_id, lease, requested_ms)
        return countdown.lease.ttl_ms if countdown and not countdown.revoked and countdown.expires_ms > now_ms else 0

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
