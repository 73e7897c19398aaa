"""Leases: keys that are deleted when their holder stops renewing.

A lease, its TTL and its keys are part of the replicated state. The remaining time is not, except in the
checkpoints of long leases: see lease_clock.py.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import islice
from operator import attrgetter
from typing import Any, NamedTuple

import msgpack
from sortedcontainers import SortedList

from food.conditions.refusals import Reason
from food.core.state.commands import Result
from food.core.state.rows import HASH_BYTES, Records
from food.core.state.sorted_keys import RowDamaged, SortedKeys, check_keys
from food.shared.wire.unpack import is_int64, is_uint63, unpack_one

# The most that the core's clock advances per loop iteration (food/daemon/clock.py). A message that arrives during an
# iteration may be this much newer than the iteration's timestamp.
ITERATION_MS_MAX = 400
LISTED_KEYS_MAX, LISTED_BYTES_MAX = 16_000, 10 * 1024 * 1024  # of one lease's keys in a reply
INDEXED_KEYS_MIN = 32  # fewer keys are examined about as quickly as an index is searched
ID_MIN = -(2**63)
# The table's resize, copy and release cannot be interrupted, and must stay far below the watchdog's limit.
LEASES_MAX = 1_000_000
FEW_LEASES_MAX = 16_000  # the limit before MANY_LEASES_VERSION
PAGE_LEASES = FEW_LEASES_MAX  # in one reply. The previous release expects all leases in one
TOO_MANY_TO_LIST = Result(
    "too_large",
    {
        "text": f"there are more than {PAGE_LEASES} leases, too many for one reply: upgrade the client to food 0.12.0,"
        " or list them in pages",
        "reason": Reason.READ_SIZE,
    },
)


class Owner(NamedTuple):
    """The boot of a machine whose clients alone have used a lease (lease_owners.py)."""

    boot: bytes = b""
    has_renewed: bool = False


NO_OWNER = Owner()


@dataclass(slots=True)
class Lease:
    """A lease. Only its keys change in place, so a shallow copy of the table preserves all that is stored.

    Invariant: a lease with INDEXED_KEYS_MIN keys or more has an `index`, unless one of them is damaged. So neither a
    permission check nor a revoke has to visit all keys in one step.
    """

    ttl_ms: int
    keys: set[bytes] = field(default_factory=set)
    owner: Owner = NO_OWNER
    checkpoint_ms: int = 0  # at most this much of a confirmed TTL remains; 0 without a checkpoint
    added_hash: int = field(default=0, compare=False)  # what the state hash got for it; differs from `hash` if damaged
    keys_bytes: int = field(default=0, compare=False)  # the total length of `keys`
    index: SortedKeys | None = field(default=None, compare=False)  # the same objects as in `keys`

    def load_keys(self, keys: set[bytes], on_progress: Callable[[], None] = lambda: None) -> None:
        """Take ownership of `keys`, in place of the former ones."""
        self.keys = keys
        self.keys_bytes = sum(map(len, keys))
        self.index = SortedKeys.of([*keys], on_progress) if len(keys) >= INDEXED_KEYS_MIN else None

    def attach(self, keys: Collection[bytes]) -> None:
        """Add keys that the lease does not have yet."""
        was_small = len(self.keys) < INDEXED_KEYS_MIN
        self.keys.update(keys)
        self.keys_bytes += sum(map(len, keys))
        try:
            if self.index is not None:
                for key in keys:
                    self.index.add(key)
            elif was_small and len(self.keys) >= INDEXED_KEYS_MIN:
                self.index = SortedKeys(self.sorted_keys())
        except RowDamaged:  # the write has begun, and must not fail. Whoever needs all keys meets the damage again
            self.index = None

    def detach(self, keys: Sequence[bytes]) -> None:
        """Remove keys that the lease has. They must be sorted."""
        self.keys.difference_update(keys)
        self.keys_bytes -= sum(map(len, keys))
        if self.index is not None:
            self.index.remove_all(keys)

    def sorted_keys(self) -> Iterator[bytes]:
        """Iterate over the keys in the order of their original names, or raise RowDamaged. The caller verifies them."""
        if self.index is not None:
            return self.index.between(b"", None)
        check_keys(self.keys)  # a damaged one would be sorted to the wrong place
        return iter(sorted(self.keys))

    def hash(self, lease_id: int) -> int:
        """Return the contribution of this lease, whose ID is `lease_id`, to the state hash."""
        owner = b" %d %b" % (self.owner.has_renewed, self.owner.boot) if self.owner.boot else b""
        checkpoint = b"/%d" % self.checkpoint_ms if self.checkpoint_ms else b""
        text = b"lease %d %d%b%b" % (lease_id, self.ttl_ms, checkpoint, owner)
        digest = blake2b(text, digest_size=HASH_BYTES).digest()
        return int.from_bytes(digest, "big")


class LeaseTable(dict[int, Lease]):
    """The leases by ID. Change it only with `store` and `remove`.

    It may be large, so work on all leases proceeds in pages, in the order of their IDs.
    """

    def __init__(self) -> None:
        super().__init__()
        self.hash = 0  # the XOR of what the state hash got for each lease
        self.changed_ids: set[int] | None = None  # the added and removed ones, while a `LeaseClock` collects them
        self._sorted_ids = SortedList()

    def store(self, lease_id: int, lease: Lease) -> None:
        """Add a lease, or replace it by a changed copy."""
        if former := self.get(lease_id):
            self.hash ^= former.added_hash
        else:
            self._sorted_ids.add(lease_id)
            self._record_change(lease_id)
        lease.added_hash = lease.hash(lease_id)
        self.hash ^= lease.added_hash
        self[lease_id + 0] = lease  # a new object, so that one flipped bit cannot damage both copies of the ID

    def remove(self, lease_id: int) -> Lease:
        lease = self.pop(lease_id)
        self.hash ^= lease.added_hash
        self._sorted_ids.discard(lease_id)
        self._record_change(lease_id)
        return lease

    def _record_change(self, lease_id: int) -> None:
        if self.changed_ids is not None:
            self.changed_ids.add(lease_id)

    def page(self, first_id: int, count: int = 0) -> list[int]:
        """Return the lowest IDs from `first_id` on: `count` of them, or by default as many as fit into a reply."""
        return [*islice(self._sorted_ids.irange(first_id), count or PAGE_LEASES)]

    def is_intact(self, lease_id: int) -> bool:
        """Return whether a lease is undamaged, or really absent and not hidden by a flipped bit in its ID."""
        if lease := self.get(lease_id):
            return lease.hash(lease_id) == lease.added_hash
        return lease_id not in self._sorted_ids

    def count_keys(self) -> int:
        return sum(map(len, map(attrgetter("keys"), self.values())))

    def freeze_records(self, others: Records) -> FrozenRecords:
        """Return the current records of the leases, together with `others`."""
        sharing_count = sum(-lease_id in self for lease_id in self._sorted_ids.irange(None, 0))
        return FrozenRecords(others, self.copy(), len(others) + len(self) - sharing_count)


def listing_refusal(lease_id: int, lease: Lease) -> Result | None:
    """Return a refusal if the keys of a lease do not fit into a reply, else None."""
    if len(lease.keys) <= LISTED_KEYS_MAX and lease.keys_bytes <= LISTED_BYTES_MAX:
        return None
    text = (
        f"lease {lease_id} has {len(lease.keys)} keys, but a list of them is limited to {LISTED_KEYS_MAX} keys and"
        f" {LISTED_BYTES_MAX >> 20} MiB: ask without the keys, or read them as a range, which shows each key's lease"
    )
    return Result("too_large", {"text": text, "reason": Reason.READ_SIZE})


def record_of(lease_id: int) -> int:
    """Return the number of the storage record that holds the lease with ID `lease_id`.

    Leases n and -n share record -n, because positive record numbers belong to sessions.
    """
    return -abs(lease_id)


def pack_record(leases: Mapping[int, Lease], record: int) -> bytes | None:
    """Encode storage record -n, which holds the leases with IDs n and -n; None if neither exists.

    The format is lease n alone, or [lease n or nil, lease -n]. A lease is its TTL, or [TTL, boot token, has renewed] if
    it has an owner. A checkpoint is a fourth item of that list. Keys are not stored here: each row names its lease.
    """
    positive, negative = (lease and _stored_form(lease) for lease in (leases.get(-record), leases.get(record)))
    packed: bytes = msgpack.packb(positive if negative is None else [positive, negative])
    return None if positive is None and negative is None else packed


def _stored_form(lease: Lease) -> object:
    if lease.checkpoint_ms:
        return [lease.ttl_ms, *lease.owner, lease.checkpoint_ms]
    return [lease.ttl_ms, *lease.owner] if lease.owner.boot else lease.ttl_ms


def unpack_record(record: int, data: bytes) -> dict[int, Lease]:
    """Decode a lease record into leases without keys, by ID. Raise ValueError if it is malformed."""
    match unpack_one(data, 4):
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
        case [ttl_ms, bytes(boot), bool(has_renewed), checkpoint_ms] if is_uint63(checkpoint_ms):
            lease = Lease(ttl_ms, owner=Owner(boot, has_renewed), checkpoint_ms=checkpoint_ms)
        case ttl_ms:
            lease = Lease(ttl_ms)
    if not (is_int64(lease_id) and is_uint63(lease.ttl_ms)):
        raise ValueError("a stored lease record is damaged: its ID, TTL, owner or checkpoint is invalid")
    return lease


class FrozenRecords(NamedTuple):
    """The records of a state at one moment. The leases are packed only when they are read."""

    others: Records
    leases: dict[int, Lease]
    size: int  # the number of records

    def items(self) -> Iterator[tuple[int, bytes]]:
        yield from self.others.items()
        for lease_id in self.leases:
            if lease_id < 0 or -lease_id not in self.leases:  # n and -n share a record
                number = record_of(lease_id)
                yield number, pack_record(self.leases, number) or b""  # the receiver refuses what a damaged ID leaves
