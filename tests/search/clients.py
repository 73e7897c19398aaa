"""The clients' requests, and the oracles, which judge only the replies to them (guarantees.md).

Each write creates a key of its own, which nobody deletes. Each lease has one key under LOCK_PREFIX.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgpack

from food.core.state.machine import Result
from search.configurations import LOCK_PREFIX

READ_ALL = "rows", [b"", None, 10_000, True, 0]
TTL_MS = 3_000
UNKNOWN_OUTCOMES = ("unknown", "session")


class Harm(Exception):
    """A client has seen something that food promises never to show."""


class LostWrite(Harm):
    """A read lacks a write that it must include."""


class TwoWriters(Harm):
    """Two writes have the same revision."""


class RepeatedWrite(Harm):
    """One write has two revisions."""


class InventedWrite(Harm):
    """A write that was refused has taken effect."""


class EarlyLeaseEnd(Harm):
    """A lease has ended within its confirmed TTL, and its holder's node was not reported as fenced."""


class NoRecovery(Harm):
    """The cluster does not serve although every fault is repaired."""


class Request(NamedTuple):
    """What a client remembers until the reply arrives."""

    kind: str  # "open", "write", "session write", "read", "grant", "lock", "renew" or "operator"
    key: bytes = b""
    revision: int = 0  # for a read: the newest that any client had seen before it
    boot: bytes = b""  # for a lease: the boot token of the client's node, or b"" if it runs elsewhere
    sent_ms: tuple[int, ...] = ()  # for a lease: every node's clock


def command(op: str, *args: Any, session: int = 0, seq: int = 0) -> bytes:
    return msgpack.packb([session, seq, max(0, seq - 1), op, *args])


def lock_key(lease_id: int) -> bytes:
    return LOCK_PREFIX + b"%d" % lease_id


class Clients:
    """Everything that clients have sent and seen."""

    def __init__(self) -> None:
        self.revision = 0  # the newest that a reply has shown
        self.writes: dict[bytes, int] = {}  # by key: the revision of each write that was acknowledged or read
        self.lease_id = 0  # of the last lease that was requested
        self.fenced_boots: set[bytes] = set()  # whose clients may lose their leases early
        self._write_count = 0
        self._refused_keys: set[bytes] = set()
        self._session, self._seq = 0, 1
        self._locks: dict[bytes, int] = {}  # by key: the revision that created it, until it is seen deleted
        self._ended_locks: set[bytes] = set()
        self._confirmed: dict[tuple[bytes, bytes], Request] = {}  # by key and boot: the last grant or renewal

    # --- Requests ---

    def write(self) -> tuple[Request, bytes]:
        self._write_count += 1
        key = b"k%d" % self._write_count
        return Request("write", key), command("put", key, b"")

    def session_write(self) -> tuple[Request, bytes]:
        """Return the session's next write, which stays the same until it is acknowledged."""
        if not self._session:
            return Request("open"), command("open")
        key = b"s%d" % self._seq
        return Request("session write", key), command("put", key, b"", session=self._session, seq=self._seq)

    def lock(self, boot: bytes, clocks_ms: tuple[int, ...]) -> list[tuple[Request, bytes]]:
        """Return the commands that grant a new lease and attach a key to it."""
        self.lease_id += 1
        key = lock_key(self.lease_id)
        return [
            (Request("grant", key, boot=boot, sent_ms=clocks_ms), command("grant", self.lease_id, TTL_MS)),
            (Request("lock", key), command("txn", [], [["put", key, b"", self.lease_id]], [])),
        ]

    @property
    def holds_lock(self) -> bool:
        return bool(self._locks)

    # --- Oracles ---

    def on_reply(self, request: Request, result: Result, clocks_ms: tuple[int, ...]) -> None:
        """Record a reply, and raise Harm if it contradicts an earlier one."""
        if result.status != 0:
            if request.kind == "write" and result.status not in UNKNOWN_OUTCOMES:
                self._refused_keys.add(request.key)
            return
        match request.kind:
            case "open":
                self._session = self._session or result.value
            case "write":
                self._on_write_seen(request.key, result.value)
            case "session write":
                self._on_write_seen(request.key, result.value)
                self._seq += request.key == b"s%d" % self._seq
            case "read":
                self.on_read(result.value, request.revision, clocks_ms)
            case "lock":
                self._locks[request.key] = result.value[0]
            case "grant":
                self._on_lease_confirmed(request, clocks_ms)
            case "renew" if result.value:
                self._on_lease_confirmed(request, clocks_ms)

    def on_read(self, reply: Any, revision_min: int, clocks_ms: tuple[int, ...]) -> None:
        """Check the reply to READ_ALL, which must include all writes up to `revision_min` and up to its own revision.

        A stale read has a `revision_min` of 0: it may be old, but must show a state that the store once had.
        """
        page, _, read_revision = reply
        rows = {key: revision for key, _, revision, *_ in page}
        for key, revision in rows.items():
            if self.writes.get(key) != revision and not key.startswith(LOCK_PREFIX):
                self._on_write_seen(key, revision)
        revision_min = max(revision_min, read_revision)
        if missing := [key for key, revision in self.writes.items() if revision <= revision_min and key not in rows]:
            raise LostWrite(f"a read at revision {read_revision} lacks {b', '.join(missing).decode()}")
        for key in [key for key, revision in self._locks.items() if revision <= read_revision and key not in rows]:
            del self._locks[key]
            self._ended_locks.add(key)
            for request in self._confirmed.values():
                self._check_lease(request, clocks_ms)

    def _on_write_seen(self, key: bytes, revision: int) -> None:
        if key in self._refused_keys:
            raise InventedWrite(f"{key.decode()} was refused, and exists")
        if self.writes.setdefault(key, revision) != revision:
            raise RepeatedWrite(f"{key.decode()} was written at revisions {self.writes[key]} and {revision}")
        for other_key, other_revision in self.writes.items():
            if other_revision == revision and other_key != key:
                raise TwoWriters(f"both {other_key.decode()} and {key.decode()} have revision {revision}")
        self.revision = max(self.revision, revision)

    def _on_lease_confirmed(self, request: Request, clocks_ms: tuple[int, ...]) -> None:
        self._confirmed[request.key, request.boot] = request
        self._check_lease(request, clocks_ms)

    def _check_lease(self, confirmed: Request, clocks_ms: tuple[int, ...]) -> None:
        """Raise EarlyLeaseEnd if a lease has ended although no node's clock has counted its TTL since the request."""
        if confirmed.key not in self._ended_locks or confirmed.boot in self.fenced_boots:
            return
        passed_ms = max(now_ms - sent_ms for now_ms, sent_ms in zip(clocks_ms, confirmed.sent_ms, strict=True))
        if passed_ms < TTL_MS:
            raise EarlyLeaseEnd(f"{confirmed.key.decode()} is gone {passed_ms} ms into a confirmed TTL of {TTL_MS} ms")
