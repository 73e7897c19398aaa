"""The clients' requests, and the oracles, which judge only the replies to them (guarantees.md).

Each write creates a key of its own, which is never written again, and which only the end of a lease deletes.
shared_keys.py has the keys that do change. The oracles ignore any other key, so that a script can use its own.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgpack

from food.core.state.machine import Result
from search.configurations import LOCK_PREFIX
from search.harm import Harm as Harm
from search.harm import InventedWrite, LostWrite, RepeatedWrite, TwoWriters, WrongRead
from search.locks import TTL_MS, Hold, Locks
from search.shared_keys import SharedKeys

READ_ALL = "rows", [b"", None, 10_000, True, 0]
AFTER_ALL_KEYS = b"\xff"
UNKNOWN_OUTCOMES = ("unknown", "session")


class Request(NamedTuple):
    """What a client remembers until the reply arrives."""

    kind: str  # a case of `Clients.on_reply`, or any other word if the reply does not matter
    key: bytes = b""
    revision: int = 0  # for a read: the newest that any client had seen before it, or the older one that it names
    hold: Hold | None = None  # what a successful reply confirms
    former_holds: tuple[Hold, ...] = ()  # those of the same lock that were confirmed before this request


def command(op: str, *args: Any, session: int = 0, seq: int = 0) -> bytes:
    return msgpack.packb([session, seq, max(0, seq - 1), op, *args])


def write_key(number: int) -> bytes:
    return b"k%d" % number


def _put_with_lease(key: bytes, lease_id: int) -> bytes:
    return command("txn", [], [["put", key, b"", lease_id]], [])


class Clients:
    """Everything that clients have sent and seen."""

    def __init__(self) -> None:
        self.revision = 0  # the newest that a reply has shown
        self.writes: dict[bytes, int] = {}  # by key: the revision of each write that was acknowledged or read
        self.write_count = 0
        self.locks = Locks()
        self.shared = SharedKeys()
        self.requested_keys: set[bytes] = set()  # all but the shared ones
        self._refused_keys: set[bytes] = set()
        self._session, self._seq = 0, 1
        self._abandoned_count = 0  # of sessions
        self._last_seen: dict[bytes, int] = {}  # by lock: the newest revision that is known to have it

    @property
    def holds_lock(self) -> bool:
        return len(self._last_seen) > len(self.locks.deleted_by)

    def exists(self, key: bytes, revision: int) -> bool:
        """Return whether a key is known to exist at a revision."""
        return key in self.writes and self.writes[key] <= revision <= self._last_seen.get(key, revision)

    def has_written_since(self, write_count: int) -> bool:
        return any(write_key(number + 1) in self.writes for number in range(write_count, self.write_count))

    # --- Requests ---

    def write(self) -> tuple[Request, bytes]:
        key = self._new_write_key()
        return Request("write", key), command("put", key, b"")

    def update(self, keys: tuple[bytes, ...], value_bytes: int | None, lease_id: int) -> tuple[Request, bytes]:
        """Return a write that also puts a value of at least this size into shared keys, or with None, deletes them."""
        key = self._new_write_key()
        value = None if value_bytes is None else key.ljust(value_bytes)
        return Request("update", key), command("txn", [], self.shared.operations(key, keys, value, lease_id), [])

    def _new_write_key(self) -> bytes:
        self.write_count += 1
        self.requested_keys.add(key := write_key(self.write_count))
        return key

    def _new_leased_key(self, prefix: bytes, lease_id: int) -> bytes:
        self.requested_keys.add(key := self.locks.new_key(prefix, lease_id))
        return key

    def session_write(self, *, is_bulk: bool) -> tuple[Request, bytes]:
        """Return the session's next write, which stays the same until it is acknowledged."""
        if not self._session:
            return Request("open"), command("open")
        self.requested_keys.add(key := self._session_key)
        put = ["put", key, b""]
        # Each attempt may have either form: they have the same effect.
        op, *args = ["txn", [["version", "<", 2**62, b"", None]], [[*put, 0]], []] if is_bulk else put
        return Request("session write", key), command(op, *args, session=self._session, seq=self._seq)

    @property
    def _session_key(self) -> bytes:
        return b"s%d.%d" % (self._abandoned_count, self._seq)

    def abandon_session(self) -> tuple[Request, bytes]:
        close = command("close", self._session)
        self._session, self._seq = 0, 1
        self._abandoned_count += 1
        return Request("close"), close

    def lock(self, boot: bytes, clocks_ms: tuple[int, ...], lease_id: int = 0) -> list[tuple[Request, bytes]]:
        """Return the commands that grant a lease, by default with a new ID, and attach a key to it."""
        lease_id = lease_id or len(self.locks.lease_ids) + 1
        key = self._new_leased_key(LOCK_PREFIX, lease_id)
        return [
            (Request("grant", key, hold=Hold(key, boot, clocks_ms)), command("grant", lease_id, TTL_MS)),
            (Request("lock", key), _put_with_lease(key, lease_id)),
        ]

    def share_lease(self, boot: bytes, hold: Hold, prefix: bytes) -> tuple[Request, bytes]:
        """Return the command that attaches a further key to a lease, for the time that `hold` has left."""
        lease_id = self.locks.lease_ids[hold.key]
        key = self._new_leased_key(prefix, lease_id)
        return Request("lock", key, hold=Hold(key, boot, hold.sent_ms)), _put_with_lease(key, lease_id)

    # --- Oracles ---

    def on_reply(self, request: Request, result: Result, clocks_ms: tuple[int, ...]) -> None:
        """Record a reply, and raise Harm if it contradicts an earlier one."""
        if result.status != 0:
            if request.kind in ("write", "update") and result.status not in UNKNOWN_OUTCOMES:
                self._refused_keys.add(request.key)
            elif result.status == "session" and request.key == self._session_key:  # it was evicted
                self.abandon_session()
            return
        match request.kind:
            case "open":
                self._session = self._session or result.value
            case "write":
                self.on_write_seen(request.key, result.value)
            case "session write":
                self.on_write_seen(request.key, result.value if type(result.value) is int else result.value[0])
                self._seq += request.key == self._session_key
            case "read":
                self.on_read(result.value, request.revision, clocks_ms)
            case "older read":
                (page, next_key, _), count = result.value
                if not next_key and count != len(page):
                    raise WrongRead(f"revision {request.revision} has {len(page)} keys, but a count of {count}")
                self._check_rows(page, request.revision, clocks_ms, next_key or AFTER_ALL_KEYS)
            case "get" | "gets" | "txn" if self.exists(request.key, request.revision):
                row = result.value if request.kind == "get" else result.value[-1][0]
                if row is None:
                    raise LostWrite(f"a {request.kind} does not find {request.key.decode()}")
            case "lock" | "update":
                self.on_write_seen(request.key, result.value[0])
            case "renew" | "time to live" if not result.value:
                self.locks.check_ended(request.former_holds, clocks_ms)
                return
            case "time to live" if self.locks.deleted_by.get(request.key, request.revision + 1) <= request.revision:
                if request.key in result.value[2]:
                    raise WrongRead(f"a lease still lists {request.key.decode()}, which was deleted")
        if request.hold:
            self.locks.on_confirmed(request.hold, clocks_ms)

    def on_read(self, reply: Any, revision_min: int, clocks_ms: tuple[int, ...]) -> None:
        """Check the reply to READ_ALL, which must show the state at its revision, and not be older than `revision_min`.

        A stale read has a `revision_min` of 0.
        """
        page, _, revision = reply
        if revision < revision_min:
            raise LostWrite(f"a read is at revision {revision}, after a client has seen revision {revision_min}")
        self._check_rows(page, revision, clocks_ms)
        self.revision = max(self.revision, revision)

    def _check_rows(
        self, page: list[Any], revision: int, clocks_ms: tuple[int, ...], end: bytes = AFTER_ALL_KEYS
    ) -> None:
        """Check a page that must have all keys before `end`."""
        rows = {row[0]: row[2] for row in page}
        for key, created in rows.items():
            if key not in self.requested_keys:
                continue
            if self.writes.get(key) != created:
                self.on_write_seen(key, created)
            if not created <= revision < self.locks.deleted_by.get(key, revision + 1):
                raise WrongRead(f"a read at revision {revision} has {key.decode()}, which did not exist then")
            if key in self._last_seen:
                self._last_seen[key] = max(self._last_seen[key], revision)
        absent_keys = [key for key, created in self.writes.items() if created <= revision and key not in rows]
        for key in [key for key in absent_keys if key < end]:
            if self.exists(key, revision):
                raise LostWrite(f"a read at revision {revision} lacks {key.decode()}")
            self.locks.on_deleted(key, revision, clocks_ms)
        self.shared.check_rows(rows, revision, end)

    def on_write_seen(self, key: bytes, revision: int) -> None:
        if key in self.locks.lease_ids and key not in self.writes:
            self.locks.current, self._last_seen[key] = key, revision
        if key in self._refused_keys:
            raise InventedWrite(f"{key.decode()} was refused, and exists")
        if self.writes.setdefault(key, revision) != revision:
            raise RepeatedWrite(f"{key.decode()} was written at revisions {self.writes[key]} and {revision}")
        for other_key, other_revision in self.writes.items():
            if other_revision == revision and other_key != key:
                raise TwoWriters(f"both {other_key.decode()} and {key.decode()} have revision {revision}")
        self.shared.on_write_seen(key, revision)
        self.revision = max(self.revision, revision)
