"""Leases: keys that are deleted once their holder is no longer heard from.

A lease, its time to live and its keys are part of the replicated state. The time that is left is not: only the primary
counts it, and ends a lease by a `revoke` in the log. So clocks decide when a lease ends, but never what the state is.

- A new primary gives every lease its full time again, because it does not know what the former one has promised.
- A primary confirms a renewal only as it answers a linearizable read. So one that was replaced confirms none.
- Once the primary has put a lease's revoke into the log, the lease takes no renewal.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from operator import attrgetter

import msgpack

from food.core.environment import ITERATION_MS_MAX
from food.core.state.rows import HASH_BYTES
from food.shared import queries
from food.shared.unpack import is_int64, is_uint63, unpack_one

LEASES_MAX = 16_000  # one answer lists them all
ENDS = attrgetter("expires_ms")
EXPIRY_CHECK_MS = 100  # how often the primary looks for leases that have ended
LEASES_PER_MS = 100  # it looks at all of them, so with more than 10,000 leases it looks more rarely
# One look ends leases with about so many keys, because every node deletes them in one turn. Besides its keys, a lease
# counts as LEASE_KEYS more.
EXPIRED_KEYS_MAX, LEASE_KEYS = 10_000, 10


@dataclass(slots=True)
class Lease:
    ttl_ms: int
    keys: set[bytes] = field(default_factory=set)

    def hash(self, number: int) -> int:
        """Its part of the state's hash."""
        digest = blake2b(b"lease %d %d" % (number, self.ttl_ms), digest_size=HASH_BYTES).digest()
        return int.from_bytes(digest, "big")


def record_of(number: int) -> int:
    """The leases n and -n share the record -n: those above 0 are the sessions'."""
    return -abs(number)


def pack_record(leases: Mapping[int, Lease], record: int) -> bytes | None:
    """The time to live of lease n, or [n's or nil, that of -n]; None if there is neither. Rows name their leases."""
    above, below = leases.get(-record), leases.get(record)
    ttl_ms = above and above.ttl_ms
    packed: bytes = msgpack.packb([ttl_ms, below.ttl_ms] if below else ttl_ms)
    return packed if above or below else None


def unpack_record(record: int, data: bytes) -> dict[int, int]:
    """The times to live, by lease. Raises ValueError."""
    match unpack_one(data, 2):
        case [None, below]:
            found = {record: below}
        case [above, below]:
            found = {-record: above, record: below}
        case above:
            found = {-record: above}
    if not all(is_int64(number) and is_uint63(ttl_ms) for number, ttl_ms in found.items()):
        raise ValueError("not a lease")
    return found


@dataclass(slots=True)
class Countdown:
    """How long a lease has, by this primary's clock."""

    lease: Lease
    expires_ms: int
    revoked: bool = False  # a revoke is in the log


class LeaseClock:
    """Counts the leases' time, at the primary of one epoch."""

    def __init__(self, leases: Mapping[int, Lease]):
        """`leases` are the state's own."""
        self._leases = leases
        self._countdowns: dict[int, Countdown] = {}  # by the lease's number
        self._look_ms: int | None = None  # when to look next
        self._first_end_ms: int | None = None  # at the last look. Renewals can only put it off

    def _countdown(self, number: int, lease: Lease, now_ms: int) -> Countdown:
        """A lease that was not seen before has its full time. Its number may have been another one's."""
        countdown = self._countdowns.get(number)
        return countdown if countdown and countdown.lease is lease else Countdown(lease, now_ms + lease.ttl_ms)

    def tick(self, now_ms: int, granting: Container[int] = ()) -> list[int]:
        """Returns leases whose time is over. The caller appends their revokes to the log.

        `granting`: numbers of grants that are in the log and not applied yet. Such a lease must wait: a client's own
        revoke may stand before the grant, and then ours would end the new lease.
        """
        if self._look_ms is not None and now_ms < self._look_ms:
            return []
        self._look_ms = now_ms + max(EXPIRY_CHECK_MS, len(self._leases) // LEASES_PER_MS)
        for number in self._countdowns.keys() - self._leases.keys():
            del self._countdowns[number]
        ended, keys = list[int](), 0
        for number, lease in self._leases.items():
            countdown = self._countdowns[number] = self._countdown(number, lease, now_ms)
            if (
                countdown.expires_ms <= now_ms
                and not countdown.revoked
                and number not in granting
                and keys < EXPIRED_KEYS_MAX
            ):
                countdown.revoked = True
                ended.append(number)
                keys += LEASE_KEYS + len(lease.keys)
        self._first_end_ms = min(map(ENDS, self._countdowns.values()), default=None)
        return ended

    def needs_tick(self, now_ms: int) -> bool:
        """Whether a lease may have ended, or a new one waits for its time to be counted."""
        is_over = self._first_end_ms is not None and self._first_end_ms <= now_ms
        return is_over or len(self._leases) > len(self._countdowns)

    def on_renewal(self, number: int, now_ms: int) -> None:
        """A client asks for the full time again.

        It counts from now, not from the answer. So no lease ends while its renewal waits for the answer. The client may
        have asked after the time that this turn has.
        """
        if lease := self._leases.get(number):
            countdown = self._countdowns[number] = self._countdown(number, lease, now_ms)
            countdown.expires_ms = now_ms + ITERATION_MS_MAX + lease.ttl_ms

    def renewed(self, number: int, asked_ms: int, now_ms: int) -> int:
        """The answer to a renewal: the time that the lease has from the question on, or 0 if it is over.

        After a pause of this process, that time may be over although the lease is not revoked yet.
        """
        lease = self._leases.get(number)
        countdown = lease and self._countdown(number, lease, asked_ms)
        return countdown.lease.ttl_ms if countdown and not countdown.revoked and countdown.expires_ms > now_ms else 0

    def ids_by_expiry(self, now_ms: int) -> list[int]:
        """The leases' numbers, with the one that ends first in front."""
        return sorted(self._leases, key=lambda number: self._countdown(number, self._leases[number], now_ms).expires_ms)

    def describe(self, number: int, asked_ms: int, now_ms: int) -> queries.Lease | None:
        """None if it is over."""
        ttl_ms = self.renewed(number, asked_ms, now_ms)
        if not ttl_ms:
            return None
        lease = self._leases[number]
        remaining_ms = min(ttl_ms, self._countdown(number, lease, asked_ms).expires_ms - asked_ms)
        return remaining_ms, ttl_ms, sorted(lease.keys)
