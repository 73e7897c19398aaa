"""The reference model: a simple state machine, written from the documentation without any of food's code.

Every node state, write result and read is compared with it.
"""

from __future__ import annotations

from bisect import bisect_right
from hashlib import blake2b
from typing import Any, NamedTuple

import msgpack

from simulator.model_users import Users, unwrapped

LIST_KEYS = 3  # keys per page: fewer than exist, so that some replies indicate a further page


class Row(NamedTuple):
    value: bytes
    revision: int
    created: int
    version: int
    lease: int


class Version(NamedTuple):
    """A key's value from committed entry `index` on. None if it is absent."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls
    value: bytes | None
    revision: int


ABSENT = Version(0, None, 0)


class Session:
    def __init__(self, index: int) -> None:
        self.seq = 0
        self.used = index
        self.results: dict[int, tuple[Any, Any]] = {}


class Replacement:
    """A running attempt to replace the keys."""

    def __init__(self, keys: int, revision: int, former: dict[bytes, Row] | None) -> None:
        self.keys, self.revision = keys, revision  # its keys get revisions from one below that
        self.former = former  # the rows that readers saw last; None until they are saved
        self.step = "saved" if former is None else "clear"  # the next one
        self.examined, self.received = b"", 0


class Model:
    """The state after all committed entries so far, with the history of every key."""

    def __init__(self, sessions_max: int = 10_000, results_max: int = 256) -> None:
        self._sessions_max, self._results_max = sessions_max, results_max
        self.index = 0
        self.revision = 0
        self.log_version = 1
        self.empty_revision = 0  # 1 if the log version has given the store its first revision
        self.compacted = 0
        self.skipped: list[range] = []  # the revisions that never existed, and that cannot be read
        self.rows: dict[bytes, Row] = {}
        self.leases: dict[int, int] = {}  # TTL by lease ID
        # The events that watches must deliver, grouped by revision, oldest first.
        self.changes: list[list[list[Any]]] = []
        self._changed_at: list[int] = []
        self._events: list[list[Any]] = []  # events of the current command
        self.sessions: dict[int, Session] = {}
        self.cluster = ""
        self.users = Users()
        # Each with the index and revision at which it was replaced.
        self.former_users: list[tuple[int, int, Users]] = []
        self._user: str | None = None  # the user of the current command
        self.history: dict[bytes, list[Version]] = {}
        self.executed: dict[
            tuple[int, int], tuple[Any, Any]
        ] = {}  # (session, seq): status and value, which never change
        self.importing: list[Any] | None = None  # the arguments that began the running import
        self.awaited: list[Any] | None = None  # the import without a name that `importing` has taken over
        self.imported: tuple[str, int] | None = None  # the name and revision of the last completed import
        self.served: dict[int, dict[bytes, list[Any]]] = {0: {}, 1: {}}  # the rows of each revision
        self.keeps_served = False  # whether to fill `served`; only importing.py and replacing.py can afford it
        self.replacing: Replacement | None = None
        self.attempt = 0  # the index of the entry that began the newest one
        self.cleared_keys = 10_000  # examined by one command
        self.fingerprints: list[bytes] = [self._fingerprint()]  # state fingerprints by index

    def _raise_revision(self, revision: int) -> None:
        if revision > self.revision:
            self.skipped.append(range(self.revision + 1, revision - 1))  # the one just before it counts as readable
            self.revision = revision

    def skip(self, revisions: int = 0) -> None:
        """Apply an entry that is not a command, and advance the revision by `revisions`."""
        self.index += 1
        self._raise_revision(self.revision + revisions)
        self.fingerprints.append(self._fingerprint() if revisions else self.fingerprints[-1])

    def raise_log_version(self, version: int) -> None:
        """Raise the log version.

        From version 2 on, rows have a create revision, version and lease, and an empty store is at revision 1.
        """
        self.index += 1
        self.log_version = max(version, self.log_version)
        if not self.revision:
            self.revision = self.empty_revision = 1
        self.fingerprints.append(self._fingerprint())

    def apply(self, command: bytes) -> None:
        self.index += 1
        self._user, command = unwrapped(command)
        number, seq, done, op, *args = msgpack.unpackb(command)
        if number == 0:
            self._execute(op, args)
        elif session := self.sessions.get(number):
            session.used = self.index
            session.results = {old: result for old, result in session.results.items() if old > done}
            if seq == session.seq + 1:
                session.seq = seq
                assert (number, seq) not in self.executed
                session.results[seq] = self.executed[number, seq] = self._execute(op, args)
                if len(session.results) > self._results_max:
                    del session.results[min(session.results)]
        self.fingerprints.append(self._fingerprint())

    def _execute(self, op: str, args: list[Any]) -> tuple[Any, Any]:
        if not self._may(op, args):
            return "denied", None
        if op in ("renewed", "checkpoint"):  # fenced_leases.py and long_leases.py judge these by their effects
            return 0, None
        if op.startswith("replace_"):
            return self._replace(op.removeprefix("replace_"), *args)
        if self.replacing and op not in ("open", "close"):
            return "refused", None
        if op.startswith("import_"):
            return self._import(op.removeprefix("import_"), *args)
        if self.importing and op not in ("open", "close"):
            return "refused", None
        if op == "txn" and args[1] and args[1][0][0] == "refuse":
            return "refused", None
        if op == "auth":
            if (changed := self.users.changed(*args)) is None:
                return "refused", None
            self.former_users.append((self.index, self.revision, self.users))
            self.users = changed
            return 0, self.revision
        if op == "open":
            if len(self.sessions) == self._sessions_max:
                del self.sessions[min(self.sessions, key=lambda number: self.sessions[number].used)]
            base = blake2b(self.cluster.encode(), digest_size=8).hexdigest() if self.log_version >= 3 else "0"
            number = int(base, 16) % 2**52 + self.index
            self.sessions[number] = Session(self.index)
            return 0, number
        if op == "close":
            self.sessions.pop(args[0], None)
            return 0, None
        if op == "notice":
            return 0, self.revision
        if op == "raise":
            self._raise_revision(args[0])
            return 0, self.revision
        if op == "txn":
            return self._transact(*args)
        if op in ("grant", "revoke", "compact"):
            return self._apply_lease_or_compaction(op, *args)
        old = self.rows.get(args[0])
        if op == "cas" and (old.revision if old else 0) != args[1]:
            return "compare", None
        if op == "del" and not old:
            return 0, 0
        self._write(args[0], None if op == "del" else args[-1])
        return 0, self._finish()

    def _may(self, op: str, args: list[Any]) -> bool:
        """Return whether the current user may run the command.

        Simulated users only take leases, and put keys that they may also read.
        """
        if self._user is None:
            return True
        puts = _puts([op, *args])
        keys = [key for key, _ in puts]
        keys += [key for key, row in self.rows.items() if row.lease and row.lease in [lease for _, lease in puts]]
        return self.users.knows(self._user) and all(self.users.allows(self._user, True, k, k + b"\0") for k in keys)

    def users_since(self, index: int, revision: int) -> list[Users]:
        """Return the user tables that have been in force since the state reached both `index` and `revision`."""
        return [*(users for until, at, users in self.former_users if until > index and at >= revision), self.users]

    def _write(self, key: bytes, value: bytes | None, lease: int = 0) -> None:
        old, revision = self.rows.pop(key, None), self.revision + 1
        if value is not None:
            again = old if self.log_version > 1 else None
            created, version = (again.created, again.version + 1) if again else (revision, 1)
            self.rows[key] = Row(value, revision, created, version, lease)
        self._events.append([key, *self.rows[key]] if value is not None else [key, None, revision])
        self.history.setdefault(key, []).append(Version(self.index, value, revision))

    def _finish(self) -> int:
        if self._events:
            self.revision += 1
            self.changes.append(self._events)
            self._changed_at.append(self.revision)
            self._events = []
            self._serve()
        return self.revision

    def _serve(self) -> None:
        if self.keeps_served:
            self.served[self.revision] = {key: [key, *row] for key, row in self.rows.items()}

    def _import(self, step: str, name: str = "", *args: Any) -> tuple[Any, Any]:
        """Apply an import step. Simulated imports have no users, and the same name always has the same keys."""
        if step == "begin" and self.importing and not self.importing[0]:
            self.awaited, self.importing = self.importing, None  # a bootstrap has only blocked the clients
        if step == "begin" and not (
            self.importing or self.rows or self.leases or self.imported == (name, self.revision)
        ):
            self.importing = [name, *args]
        if not self.importing or (step != "give_up" and name != self.importing[0]):
            return "refused", None
        _, keys, leases, _, revision, _ = self.importing
        if step == "begin":
            self.importing[4] = max(revision, args[3])
        elif step == "rows":
            rows = {key: Row(*row) for key, *row in msgpack.unpackb(args[1])}
            if any(row.lease not in (0, *self.leases) for row in rows.values()):
                return "no_lease", None
            self.leases |= dict(msgpack.unpackb(args[0]))
            self.rows |= rows
        elif step == "give_up":
            if self.importing[0]:  # only an import ends a bootstrap's block
                self.importing, self.awaited = self.awaited, None
            self.imported, self.rows, self.leases = None, {}, {}
        elif (keys, leases) == (len(self.rows), len(self.leases)):
            self.revision = self.compacted = max(revision, self.revision + 2)
            self.importing, self.awaited, self.imported = None, None, (name, self.revision)
            self._serve()
        else:
            return "refused", None
        return 0, self.revision if step == "end" else len(self.rows)

    def _replace(self, step: str, attempt: int, *args: Any) -> tuple[Any, Any]:
        """Apply a step of a replacement. Its result is not modeled, because simulated operators have no sessions."""
        run = self.replacing
        if attempt != self.attempt:
            return "refused", None
        if step == "begin" and args[0] == bool(run):
            former = run and run.former
            lowest = max(self.revision + 2, self._final_revision(run) + 1 if run and former is not None else 0)
            self.attempt, self.replacing = self.index, Replacement(args[2], max(args[4], lowest), former)
        elif run and run.step == {"give_up": "saved", "end": "rows"}.get(step, step):
            self._continue_replacing(run, step, *args)
        return 0, None

    def _final_revision(self, run: Replacement) -> int:
        return run.revision + (run.keys if self.log_version >= 10 else 0)

    def _continue_replacing(self, run: Replacement, step: str, *args: Any) -> None:
        if step == "give_up":
            self.replacing = None
        elif step == "saved" and args[0] == self.revision:
            run.former, run.step = {**self.rows}, "clear"
        elif step == "clear":
            for key in sorted(key for key in self.rows if key > run.examined)[: self.cleared_keys]:
                run.examined = key
                if not self.rows[key].lease:
                    del self.rows[key]
            run.step = "rows" if all(row.lease for row in self.rows.values()) else "clear"
        elif step == "rows" and args[0] == run.received:
            for key, value, *fields in msgpack.unpackb(args[1]):
                rank, created, version = fields or (0, run.revision - 1, 1)
                self.rows.setdefault(key, Row(value, run.revision - 1 + rank, created, version, 0))
                run.received += 1
        elif step == "end" and run.received == run.keys:
            assert run.former is not None
            self.revision = self.compacted = max(self._final_revision(run), self.revision + 2)
            for key in {*run.former, *self.rows}:
                if (row := self.rows.get(key)) != run.former.get(key):
                    revision = row.revision if row else self.revision - 1
                    self.history.setdefault(key, []).append(Version(self.index, row and row.value, revision))
            self.replacing = None
            self._serve()

    def _transact(self, compares: list[Any], then: list[Any], otherwise: list[Any]) -> tuple[Any, Any]:
        """Apply a transaction. Simulated clients only compare key versions, and do not nest transactions."""
        succeeded = all((self.rows[key].version if key in self.rows else 0) == wanted for _, _, wanted, key in compares)
        ops = then if succeeded else otherwise
        if any(op[0] == "put" and op[3] is None and op[1] not in self.rows for op in ops):
            return "refused", None
        ops = [[*op[:3], self.rows[op[1]].lease] if op[0] == "put" and op[3] is None else op for op in ops]
        if any(op[0] == "put" and op[3] not in (0, *self.leases) for op in ops):
            return "no_lease", None
        results: list[Any] = []
        for name, key, *more in ops:
            keys = (
                [found for found in sorted(self.rows) if key <= found and (more[0] is None or found < more[0])]
                if (more and name != "put")
                else []
            )
            if name == "put":
                self._write(key, *more)
                results.append(self.revision + 1)
            elif name == "del":
                results.append(len(keys))
                for found in keys:
                    self._write(found, None)
            else:
                results.append([key, *self.rows[key]] if key in self.rows else None)
        return 0, [self._finish(), succeeded, results]

    def _apply_lease_or_compaction(self, op: str, number: int, ttl_ms: int = 0) -> tuple[Any, Any]:
        if op == "grant":
            if number in self.leases:
                return "lease_exists", None
            self.leases[number] = ttl_ms
            return 0, ttl_ms
        if op == "revoke":
            if number not in self.leases:
                return "no_lease", None
            del self.leases[number]
            for key in sorted(key for key, row in self.rows.items() if row.lease == number):
                self._write(key, None)
            return 0, self._finish()
        if not self.compacted < number <= self.revision:
            return "compacted" if number <= self.compacted else "future", None
        self.compacted = number
        return 0, self.revision

    def events(self, first: bytes, end: bytes | None, after: int, upto: int) -> list[list[Any]]:
        """Return the events that a watch on this range must deliver for the revisions after `after`, up to `upto`."""
        since, until = bisect_right(self._changed_at, after), bisect_right(self._changed_at, upto)
        changes = [change for one in self.changes[since:until] for change in one]
        return [change for change in changes if first <= change[0] and (end is None or change[0] < end)]

    def rows_at(self, first: bytes, revision: int) -> list[list[Any]]:
        """Return [key, value, revision] for the keys from `first` on, as of `revision`."""
        found: list[list[Any]] = []
        for key in sorted(key for key in self.history if key >= first):
            version = next((v for v in reversed(self.history[key]) if v.revision <= revision), ABSENT)
            if version.value is not None:
                found.append([key, version.value, version.revision])
        return found

    def keys_at(self, start: bytes, index: int) -> tuple[list[list[Any]], bytes | None]:
        """Return the first LIST_KEYS rows from `start` on, as of entry `index`, and the next key."""
        found: list[list[Any]] = []
        for key in sorted(self.history):
            if key >= start:
                version = next((v for v in reversed(self.history[key]) if v.index <= index), ABSENT)
                if version.value is not None:
                    found.append([key, version.value, version.revision])
        return found[:LIST_KEYS], found[LIST_KEYS][0] if len(found) > LIST_KEYS else None

    def _fingerprint(self) -> bytes:
        return fingerprint(
            self.revision,
            [[key, *self.rows[key]] for key in sorted(self.rows)],
            [
                [number, s.seq, s.used, [[q, r, v if r == 0 else None] for q, (r, v) in s.results.items()]]
                for number, s in sorted(self.sessions.items())
            ],
            [self.log_version, self.compacted, sorted(self.leases.items()), self.users.to_wire()],
        )


def _puts(op: list[Any]) -> list[tuple[bytes, int]]:
    """Return (key, lease) for every put of a command, in all transaction branches."""
    if op[0] == "txn":
        return [put for branch in op[2:] for inner in branch for put in _puts(inner)]
    return [(op[1], op[3] if op[0] == "put" and len(op) > 3 else 0)] if op[0] in ("put", "cas") else []


def fingerprint(revision: int, rows: list[list[Any]], sessions: list[list[Any]], rest: list[Any]) -> bytes:
    return blake2b(msgpack.packb([revision, rows, sessions, rest]), digest_size=16).digest()
