"""What clients know about their leases, and the oracle for those. A lock is a key with a lease."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from search.configurations import LOCK_PREFIX
from search.harm import EarlyLeaseEnd

TTL_MS = 3_000


class Hold(NamedTuple):
    """A client's reliance on a lock, for one TTL from its request."""

    key: bytes
    boot: bytes  # the boot token of the client's node, or b"" if it runs elsewhere
    sent_ms: tuple[int, ...]  # every node's clock

    def age_ms(self, clocks_ms: tuple[int, ...]) -> int:
        return max(now_ms - sent_ms for now_ms, sent_ms in zip(clocks_ms, self.sent_ms, strict=True))


class Locks:
    def __init__(self) -> None:
        self.current = b""  # the newest lock that a reply has shown; clients renew, share and release this one
        self.lease_ids: dict[bytes, int] = {}  # by key, of all that were requested
        self.deleted_by: dict[bytes, int] = {}  # by key: the first revision that is known to lack it again
        self.fenced_boots: set[bytes] = set()
        self.renewers: set[tuple[int, bytes]] = set()  # the lease ID and boot of each renewal that was sent
        self._released: set[bytes] = set()
        self._holds: dict[tuple[bytes, bytes], Hold] = {}  # by key and boot: the last that was confirmed

    def new_key(self, prefix: bytes, lease_id: int) -> bytes:
        key = prefix + b"%d" % (len(self.lease_ids) + 1)
        self.lease_ids[key] = lease_id
        return key

    def current_holds(self) -> tuple[Hold, ...]:
        if self.current in self._released:
            return ()
        return tuple(hold for hold in self._holds.values() if hold.key == self.current)

    def release(self, lease_id: int) -> None:
        self._released.update(key for key, its_id in self.lease_ids.items() if its_id == lease_id)

    def on_confirmed(self, hold: Hold, clocks_ms: tuple[int, ...]) -> None:
        self._holds[hold.key, hold.boot] = hold
        if hold.key in self.deleted_by:
            self.check_ended([hold], clocks_ms)

    def on_deleted(self, key: bytes, revision: int, clocks_ms: tuple[int, ...]) -> None:
        if key not in self.deleted_by:
            self.check_ended([hold for hold in self._holds.values() if hold.key == key], clocks_ms)
        self.deleted_by[key] = min(revision, self.deleted_by.get(key, revision))

    def check_ended(self, holds: Iterable[Hold], clocks_ms: tuple[int, ...]) -> None:
        """Raise EarlyLeaseEnd if a client may still rely on one of these holds, whose lease has ended."""
        for hold in holds:
            has_renewed = (self.lease_ids[hold.key], hold.boot) in self.renewers
            may_end_early = hold.boot in self.fenced_boots and has_renewed and hold.key.startswith(LOCK_PREFIX)
            age_ms = hold.age_ms(clocks_ms)
            if age_ms < TTL_MS and not may_end_early and hold.key not in self._released:
                raise EarlyLeaseEnd(f"{hold.key.decode()} is gone {age_ms} ms into a confirmed TTL of {TTL_MS} ms")
