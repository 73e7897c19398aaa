"""Imports: load another store's keys, leases and users into an empty store, preserving revisions and versions.

    import_begin    name, keys, leases, bytes, revision, users    announces the totals
    import_rows     name, packed leases, packed rows              adds those not yet present
    import_end      name                                          makes the keys visible
    import_give_up                                                deletes one batch; the last ends the import

Only foodctl sends these commands. They need the role root, and each may be repeated. During an import, other requests
for keys are refused with the reason `importing`.

- `import_begin`: `name` identifies the content. `keys` and `leases` are counts, and `bytes` is the total size of the
  keys and values. `revision` is the store's revision after the import, and must be above that of every key. `users` is
  empty, or a packed table of users. The result is the number of keys that an earlier attempt has already imported.
- `import_rows`: `leases` is a list of [number, ttl_ms], and `rows` a list of rows as in wire-protocol.md. Each has at
  most ITEMS_MAX items. A lease must be sent before its keys. The result is the number of keys imported so far.
- `import_end` returns the store's revision. It is refused with the reason `incomplete` if announced data is missing,
  and with `imported` if the import has already ended.
- `import_give_up` returns how many keys are left. The client repeats it until it returns 0.

Invariants:
- An import begins only in a store without keys and leases. While it runs, nothing else changes or reads them.
- The store never holds more than was announced.
- The end raises the revision above every row's and every earlier one. No read or watch can start before it.
- Once an abort has begun, the import can only be aborted further. That leaves the revision and the users unchanged.

An import's progress is a record in the replicated state, so it survives restarts, failovers and snapshots.
replacement.py uses the same record, and the same refusal of other requests, to import into a store that has keys.
The record has eight fields. From the first replacement on, it has a ninth, with the state of the running or last
replacement. While an import runs that a new cluster has awaited, the ninth field is True.

Rule I1. An import in progress is recorded in the replicated state. Until it ends, reads of keys are refused, and other
writes are refused when they are applied. Otherwise, after a failover, clients would take a partial store for the whole.
Writes are not refused before they enter the log, because a retried write must be able to learn that it was executed.
See also food/core/raft/replica_state.py and food/core/state/machine.py.

Rule I2. An import announces its numbers of keys, leases and bytes, and can finish only with exactly these. Otherwise, a
lost chunk would go unnoticed. The announced data must fit the quota, or an import that can never finish would block the
store. See also food/core/roles/primary.py.

Rule I3. No lease expires during an import, and its time begins again afterward (K2). Its holder may be unable to renew
it during that time, and would lose it. See also food/core/roles/primary.py.

Rule I4. The end of an import raises the revision. From then on, every member reports all older revisions as compacted.
An import can move a key back to an older revision, and the gateway would otherwise take that key for unchanged. See
also food/core/requests/watches.py.

Rule I5. Imported users take effect in the same command that ends the import. Otherwise, either the keys would be
unprotected for a moment, or the importing client would be locked out.

Rule I6. The store drops all its segments (the blocks in which it saves keys on disk) when an import begins, and when
one is aborted. An import reuses old revisions, so the *sweep*, which collects the garbage in segments, could otherwise
mistake an earlier row with the same revision for the current one. See also food/daemon/storage/store.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from itertools import islice
from typing import Any, NamedTuple, Protocol

import msgpack

from food.conditions.refusals import Reason
from food.core.state.access import AccessControl
from food.core.state.commands import (
    BACKUP_IMPORT_VERSION,
    CHECKPOINT,
    CONFINEMENT_VERSION,
    IMPORT_OPS,
    LOG_VERSION,
    MANY_LEASES_VERSION,
    NOTICE,
    RAISED_REVISION_MAX,
    RENEWED,
    REPLACE_OPS,
    TTL_MS_MAX,
    TTL_MS_MIN,
    InvalidCommand,
    NeedsVersion,
    Result,
    check_key,
    check_key_version,
    check_value,
    has_types,
    refused,
)
from food.core.state.leases import FEW_LEASES_MAX, ID_MIN, LEASES_MAX, Lease, LeaseTable
from food.core.state.rows import HASH_BYTES, Keys, Row, StateBuilder, keys_in
from food.core.state.transaction import CHANGED_KEYS_MAX, check_room
from food.core.state.users import ROOT, SHARED, Table, check_version
from food.shared.wire.queries import ROW_KEY, ROW_LEASE, ROW_REVISION, ROW_VALUE
from food.shared.wire.unpack import is_int64, is_uint63, unpack_one

BEGIN, ROWS, END, ABORT = IMPORT_OPS
INACTIVE, FILLING, ABORTING, BLOCKED, CLEARING, LOADING = range(6)  # the last three are a replacement's phases
NAME_CHARS_MAX = 128
ITEMS_MAX = 4_000  # leases, and rows, in one command: about 30 ms on every node
ROW_TYPES = [bytes, bytes, int, int, int, int]
KEYLESS_READS = ("may", "auth", "history", "replacement")  # queries that are still served during an import
AWAIT_COMMAND: bytes = msgpack.packb([0, 0, 0, BEGIN, "", 0, 0, 0, 0, b""])  # see `Import.is_awaited`
LEASE_READS = ("renew", "lease", "leases")  # also served during a replacement, so that holders keep their locks

IMPORT_IN_PROGRESS = Result(
    "refused",
    {
        "text": "a restore is unfinished: wait for foodctl restore, run it again if it was interrupted, or run foodctl"
        " restore --give-up",
        "reason": Reason.IMPORTING,
    },
)
ETCD_IMPORT_IN_PROGRESS = Result(  # the same refusal before BACKUP_IMPORT_VERSION
    "refused",
    {
        "text": "an import from an etcd snapshot is unfinished: wait for foodctl restore, run it again if it was"
        " interrupted, or run foodctl restore --give-up",
        "reason": Reason.IMPORTING,
    },
)
REPLACEMENT_IN_PROGRESS = Result(
    "refused",
    {
        "text": "foodctl restore --replace is unfinished: wait for it. If it was interrupted, run it again, or run"
        " foodctl restore --give-up (food 0.5.0 or newer), which goes back to the former keys",
        "reason": Reason.IMPORTING,
    },
)


class Replacement(NamedTuple):
    """The progress and announced totals of the running or most recent replacement (replacement.py)."""

    attempt: int = 0  # the log index of the newest `replace_begin`
    name: str = ""  # identifies the content; chosen by the client, "" if it gave up before anything was deleted
    keys: int = 0
    size: int = 0  # total bytes of keys and values
    revision: int = 0  # one above the lowest revision that its keys get
    saved_name: str = ""  # identifies the former keys; "" until they are saved
    saved_at: bytes = b""  # HOST:PATH of their file
    cursor: bytes = b""  # the keys before this one all have a lease
    loaded_keys: int = 0  # including those that were skipped
    loaded_size: int = 0
    unreported: bool = False  # it has ended, but its client may have been killed before it could say so


NO_REPLACEMENT = Replacement()


class Import(NamedTuple):
    """The progress and announced totals of the running or most recent import (a restore into an empty store)."""

    phase: int = INACTIVE
    since: int = 0  # earlier revisions belong to the keys from before the import: food/core/requests/watches.py
    name: str = ""  # identifies the content; chosen by the importer, "" after an abort
    keys: int = 0
    leases: int = 0
    size: int = 0  # total bytes of keys and values
    revision: int = 0  # the store's revision after the import
    users: bytes = b""  # a packed table, kept until the end; b"" keeps the cluster's own users
    replacement: Replacement = NO_REPLACEMENT  # stored only once there was one, from log version 5 on
    was_awaited: bool = False  # this running import has taken over an awaited one, to which an abort returns

    @property
    def is_replacing(self) -> bool:
        return self.phase >= BLOCKED

    @property
    def is_awaited(self) -> bool:
        """Whether this only blocks a new cluster's clients until any import begins (protocol.md, M12)."""
        return self.phase == FILLING and not self.name

    @property
    def is_partial(self) -> bool:
        """Whether the store may lack keys, so that none must be read."""
        return self.phase not in (INACTIVE, BLOCKED)

    def refusal(self, log_version: int) -> Result:
        """Return the reply to a request that this import does not allow."""
        if self.is_replacing:
            return REPLACEMENT_IN_PROGRESS
        return IMPORT_IN_PROGRESS if log_version >= BACKUP_IMPORT_VERSION else ETCD_IMPORT_IN_PROGRESS

    def pack(self) -> bytes:
        *fields, replacement, was_awaited = self
        if replacement != NO_REPLACEMENT:
            fields.append(replacement)
        elif was_awaited:  # only a new cluster awaits an import, so it has had no replacement
            fields.append(True)
        packed: bytes = msgpack.packb(fields)
        return packed

    @classmethod
    def unpack(cls, data: bytes) -> Import:
        """Decode a packed import record. Raise ValueError if it is malformed."""
        example = NO_IMPORT[:-2]
        match unpack_one(data, len(Replacement._fields)):
            case [*own] if _is_like(own, example) and own[0] < BLOCKED:
                return cls(*own)
            case [*own, True] if _is_like(own, example) and own[0] in (FILLING, ABORTING):
                return cls(*own)._replace(was_awaited=True)
            case [*own, more] if _is_like(own, example) and own[0] <= LOADING and _is_like(more, NO_REPLACEMENT):
                return cls(*own)._replace(replacement=Replacement(*more))
        raise ValueError("the stored progress record of a restore is damaged: its fields are invalid")

    @property
    def hash(self) -> int:
        """This record's contribution to the state hash."""
        if self == NO_IMPORT:
            return 0
        return int.from_bytes(blake2b(b"import " + self.pack(), digest_size=HASH_BYTES).digest(), "big")


NO_IMPORT = Import()


def _is_like(fields: Any, example: Sequence[Any]) -> bool:
    """Return whether `fields` is a list of values of the same types as those of `example`, with no negative number."""
    return has_types(fields, [*map(type, example)]) and all(is_uint63(field) for field in fields if type(field) is int)


class State(Keys, Protocol):
    """The part of the replicated state that imports and replacements use."""

    revision: int
    compacted: int
    log_version: int
    work: int
    leased_bytes: int
    leases: LeaseTable
    access: AccessControl
    imported: Import

    def set_import_progress(self, imported: Import) -> None:
        """Store the progress and totals of the running or most recent import."""

    def reset_change_history(self, since: int) -> None:
        """Discard the change history, and start a new one after revision `since`."""

    def discard_stored_rows_at_next_flush(self) -> None:
        """Record that the state has no keys, so that the next flush drops all rows that are on disk."""

    def check_written_keys(self, keys: Iterable[bytes]) -> None:
        """Verify the keys that a command will add or remove, before it changes anything."""

    def load_row(self, key: bytes, row: Row | None) -> None:
        """Add a row, or remove it if `row` is None, without a new revision or a watch event."""

    def load_rows(self, built: StateBuilder) -> None:
        """Add rows whose keys are new, without a new revision or a watch event."""

    def load_lease(self, lease_id: int, lease: Lease | None) -> None:
        """Add a lease, or remove it if `lease` is None."""

    def change_users(self, index: int, change: str, args: list[Any]) -> None:
        """Apply a change to the users and roles. Raise InvalidCommand if it is refused."""

    bytes: int  # declared last, because it shadows the builtin


# --- Before a command enters the log ---


def check(op: str, args: Sequence[Any], log_version: int) -> None:
    """Validate an import command before it enters the log, and raise InvalidCommand if it is refused."""
    if op == BEGIN:
        check_announcement(*args)
        _, _, leases, *_, users = args
        if leases > LEASES_MAX:
            text = f"the import has {leases} leases, more than the limit of {LEASES_MAX}: revoke some at its source"
            raise InvalidCommand("too_large", text)
        if leases > FEW_LEASES_MAX and log_version < MANY_LEASES_VERSION:
            what = f"an import of {leases} leases, more than {FEW_LEASES_MAX},"
            raise NeedsVersion(what, MANY_LEASES_VERSION, "too_large")
        if users:
            check_version(Table(), "load", [users], log_version)
    elif op == ROWS:
        _check_items(args[1], args[2], log_version)


def check_announcement(name: str, keys: int, leases: int, size: int, revision: int, users: bytes) -> None:
    """Raise InvalidCommand if the name, totals or packed users that an import announces exceed their limits."""
    if not 0 < len(name) <= NAME_CHARS_MAX or not all(map(is_uint63, (keys, leases, size))):
        raise InvalidCommand(
            "bad_request",
            f"invalid import request: its name must have 1 to {NAME_CHARS_MAX} characters,"
            " and its counts of keys, leases and bytes must not be negative",
        )
    if not 0 < revision <= RAISED_REVISION_MAX:
        raise InvalidCommand(
            "bad_request", f"import refused: its target revision must be between 1 and {RAISED_REVISION_MAX}"
        )
    if users:  # check the table's size with the longest numbers that it may have at the end
        Table(revision=RAISED_REVISION_MAX).with_change(RAISED_REVISION_MAX, "load", [users], LOG_VERSION)


def _check_items(leases: bytes, rows: bytes, log_version: int) -> None:
    """Raise InvalidCommand unless every packed lease and row of an `import_rows` command is valid."""
    for lease in unpack_list(ROWS, leases):
        match lease:
            case [lease_id, int(ttl_ms)] if is_int64(lease_id) and lease_id and TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX:
                continue
        text = f"an imported lease must be [ID, ttl_ms], with a nonzero ID and a TTL of {TTL_MS_MIN} to {TTL_MS_MAX} ms"
        raise InvalidCommand("bad_request", text)
    for row in unpack_list(ROWS, rows):
        check_row(
            row, ROW_TYPES, "an imported row must be [key, value, revision, created, version, lease]", log_version
        )
        key, _, revision, created, version, lease_id = row
        if not (0 < created <= revision and version > 0 and is_uint63(version) and is_int64(lease_id)):
            text = f"imported key {key!r:.80} needs 0 < created <= revision, a positive version and a 64-bit lease"
            raise InvalidCommand("bad_request", text)


def check_row(row: Any, types: list[type], malformed_text: str, log_version: int) -> None:
    """Raise InvalidCommand unless `row` is [key, value, …] with these `types`, and a valid key and value."""
    if not has_types(row, types):
        raise InvalidCommand("bad_request", malformed_text)
    check_key(row[0])
    check_value(row[1])
    check_key_version(row[0], log_version)


def unpack_list(op: str, packed: bytes) -> list[Any]:
    """Decode a list of at most ITEMS_MAX items that the command `op` carries. Raise InvalidCommand if it is none."""
    try:
        items = unpack_one(packed, ITEMS_MAX)
    except ValueError:
        items = None
    if type(items) is not list:
        raise InvalidCommand(
            "bad_request",
            f"invalid {op} request: leases and keys must be msgpack lists of at most {ITEMS_MAX} items each",
        )
    return items


# --- While it is applied ---


def allows(running: Import, op: str) -> bool:
    """Return whether operation `op` may run during the import `running`.

    Only session commands, notices, renewals and its own may, and changes of users if the import brings none. Otherwise
    the import's end would overwrite those changes.
    """
    own = REPLACE_OPS if running.is_replacing else IMPORT_OPS
    if op in ("open", "close", NOTICE, RENEWED, CHECKPOINT, *own):  # a renewal may have to clear a checkpoint
        return True
    return op == "auth" and not running.users and not running.is_awaited


def serves(running: Import, op: object) -> bool:
    """Return whether the query `op` is served during the import `running`."""
    return not running.is_partial or op in KEYLESS_READS or (running.is_replacing and op in LEASE_READS)


def run(state: State, index: int, op: str, args: Sequence[Any]) -> int:
    """Apply an import command and return its result. If this raises InvalidCommand, nothing has changed."""
    if op == BEGIN:
        return _begin(state, Import(FILLING, state.revision, *args))
    if op == ROWS:
        return _load_batch(state, args[0], msgpack.unpackb(args[1]), msgpack.unpackb(args[2]))
    return _end(state, index, args[0]) if op == END else _abort(state)


def _begin(state: State, announced: Import) -> int:
    """Begin or resume an import, and return how many keys an earlier attempt has loaded.

    `announced` has the file's name, totals and users, and the revision that the store is to have at the end.
    """
    former = state.imported
    is_resuming = former.phase != INACTIVE and not former.is_awaited
    if is_resuming:
        _require_running_import(state, announced.name)
        if (announced.keys, announced.leases, announced.size) != (former.keys, former.leases, former.size):
            raise refused(Reason.OTHER_IMPORT, "this import was begun with other keys: run foodctl restore --give-up")
        # The final revision must stay above the rows that the earlier attempt has loaded.
        announced = announced._replace(revision=max(announced.revision, former.revision))
    else:
        _require_empty(state, announced.name)
    if announced.users and _has_own_users(state):
        raise refused(Reason.HAS_USERS, "the cluster has users or roles of its own: restore with --no-users")
    if not is_resuming:
        state.reset_change_history(state.revision)  # earlier changes would be inconsistent with the imported rows
        state.discard_stored_rows_at_next_flush()  # an import reuses revisions, so no older row may remain on disk
    state.set_import_progress(announced._replace(was_awaited=former.is_awaited or former.was_awaited))
    return len(state.rows)


def _has_own_users(state: State) -> bool:
    table = state.access.table
    if state.log_version < CONFINEMENT_VERSION and ROOT not in table.users[SHARED].roles:
        return True  # stored logs must replay as before
    return table.is_customized


def _load_batch(state: State, name: str, leases: Iterable[list[int]], rows: Iterable[list[Any]]) -> int:
    """Load a batch of leases and rows, skipping existing ones, and return the store's key count."""
    _require_running_import(state, name)
    announced = state.imported  # the totals and the final revision that the client gave when the import began
    new_leases = {lease_id: ttl_ms for lease_id, ttl_ms in leases if lease_id not in state.leases}
    new_rows = {row[ROW_KEY]: row for row in rows if row[ROW_KEY] not in state.rows}
    state.check_written_keys(new_rows)
    if (
        len(state.rows) + len(new_rows) > announced.keys
        or len(state.leases) + len(new_leases) > announced.leases
        or state.bytes + sum(len(key) + len(row[ROW_VALUE]) for key, row in new_rows.items()) > announced.size
        or any(row[ROW_REVISION] >= announced.revision for row in new_rows.values())
    ):
        raise InvalidCommand(
            "bad_request", "the import has more keys, leases or bytes, or later revisions, than announced"
        )
    keys_by_lease = defaultdict[int, list[bytes]](list)
    for key, row in new_rows.items():
        if lease_id := row[ROW_LEASE]:
            keys_by_lease[lease_id].append(key)
    for lease_id, keys in keys_by_lease.items():
        if lease_id not in state.leases and lease_id not in new_leases:
            raise InvalidCommand("no_lease", f"lease {lease_id} must be imported before its keys")
        lease = state.leases.get(lease_id) or Lease(new_leases[lease_id])
        check_room(lease_id, lease, len(keys), sum(map(len, keys)), state.log_version)
    for lease_id, ttl_ms in new_leases.items():
        state.load_lease(lease_id, Lease(ttl_ms))
    built = StateBuilder()
    built.add_rows(new_rows.values())
    state.load_rows(built)
    return len(state.rows)


def _end(state: State, index: int, name: str) -> int:
    """Complete an import: load its users and raise the revision. Return the new revision."""
    _require_running_import(state, name)
    announced = state.imported
    if (len(state.rows), len(state.leases), state.bytes) != (announced.keys, announced.leases, announced.size):
        text = f"the import has {len(state.rows)} of {announced.keys} keys, and {len(state.leases)} of"
        raise refused(Reason.INCOMPLETE, f"{text} {announced.leases} leases: run foodctl restore again")
    if announced.users:
        assert not state.access.table.is_customized, "users were changed during an import that brings its own"
        state.change_users(index, "load", [announced.users])
    since = jump_to(state, announced.revision)
    ended = announced._replace(phase=INACTIVE, since=since, revision=state.revision, users=b"", was_awaited=False)
    state.set_import_progress(ended)
    return state.revision


def jump_to(state: State, revision: int) -> int:
    """Raise the revision to at least `revision`, and compact all earlier ones. Return where the new history begins."""
    # etcd clients watch from the revision at which they read. So the revision before it must be valid too, and must
    # be one that no client has seen.
    state.revision = state.compacted = max(revision, state.revision + 2)
    state.reset_change_history(state.revision - 1)
    return state.revision - 1


def _abort(state: State) -> int:
    """Delete one batch of an aborted import, and return how many items remain. At 0, the abort is complete.

    The items are the keys, and the leases beyond those FEW_LEASES_MAX that the last step deletes.
    """
    if not state.imported.phase:
        raise _no_import_error()
    keys = [*islice(keys_in(state, b"", None), CHANGED_KEYS_MAX)]
    state.check_written_keys(keys)
    for key in keys:
        state.load_row(key, None)
    left = len(state.rows) + max(0, len(state.leases) - FEW_LEASES_MAX)
    if not state.rows:
        for number in state.leases.page(ID_MIN, FEW_LEASES_MAX):
            state.load_lease(number, None)
    if left:
        state.set_import_progress(state.imported._replace(phase=ABORTING, users=b""))
        return left
    state.discard_stored_rows_at_next_flush()
    # Otherwise, a cluster that replaces a lost one would serve without keys or users until the next import (M12).
    # An operator repeats an abort whose reply was lost, so a second one must not end the wait either.
    phase = FILLING if state.imported.was_awaited or state.imported.is_awaited else INACTIVE
    state.set_import_progress(Import(phase, state.imported.since))
    return 0


def _require_empty(state: State, name: str) -> None:
    _require_unfinished(state, name)
    if state.rows or state.leases:
        before = "; this snapshot was imported before" if name == state.imported.name else ""
        text = f"the cluster has {len(state.rows)} keys and {len(state.leases)} leases{before}"
        remedy = "" if state.rows else "; see foodctl lease list, and revoke them"  # an interrupted restore leaves one
        raise refused(Reason.NOT_EMPTY, f"{text}: an etcd snapshot is restored only into a cluster without any{remedy}")


def _require_unfinished(state: State, name: str) -> None:
    """Raise InvalidCommand if the import `name` has already completed and no key has changed since.

    An importer whose last reply was lost thus learns that it succeeded.
    """
    if not state.imported.phase and (name, state.revision) == (state.imported.name, state.imported.revision):
        raise refused(Reason.IMPORTED, "this snapshot has been imported completely, and no key has changed since")


def _require_running_import(state: State, name: str) -> None:
    _require_unfinished(state, name)
    if not state.imported.phase:
        raise _no_import_error()
    if state.imported.phase == ABORTING:
        raise refused(Reason.GIVING_UP, "an import is being given up: finish that with foodctl restore --give-up")
    if name != state.imported.name:
        text = "the import of another snapshot, or with another --without, is unfinished"
        raise refused(Reason.OTHER_IMPORT, f"{text}: run that command again, or foodctl restore --give-up")


def _no_import_error() -> InvalidCommand:
    return refused(Reason.NO_IMPORT, "no import is under way")
