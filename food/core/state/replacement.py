"""Replacements: an import into a store that is in use. It exchanges all keys without a lease for those of a file.

    command            phase before         after      effect
    replace_begin      none, BLOCKED        BLOCKED    refuses writes from now on; starts a new attempt
                       CLEARING, LOADING    CLEARING   starts a new attempt, with the same or other content
    replace_give_up    BLOCKED              none       accepts writes again
    replace_saved      BLOCKED              CLEARING   records where the client has saved the keys; refuses reads too
    replace_clear      CLEARING             the same   deletes one batch; the last one leads to LOADING
    replace_rows       LOADING              the same   adds one batch
    replace_end        LOADING              none       makes the new keys visible
    replace_reported   none                 none       records that the operator knows the outcome

Only foodctl sends these commands, and they need the role root. The query ["replacement"] returns a `ReplacementStatus`
(food/shared/wire/queries.py). The first argument of each command is the `attempt`. A command that is out of order, or
belongs to a superseded attempt, is refused with the reason `other_import`.

    command          further arguments                              result
    replace_begin    running, name, keys, bytes, revision           the new attempt
    replace_saved    revision, keys, bytes, saved_name, saved_at    the number of keys to delete
    replace_clear                                                   the number of keys left
    replace_rows     offset, packed rows                            how many of these keys existed, and were skipped
    the others                                                      the store's revision

- `replace_begin` requires that `attempt` and `running` still have the values that the query returned. Its other
  arguments are as for an import.
- The client skips `replace_saved` if an earlier attempt has sent it.
- A row is [key, value, rank, created, version]. `rank` is the number of keys with a lower modification revision, and
  `offset` the number of rows that come before this list. Before log version 10, a row is only [key, value]. Such keys
  all get one revision and version 1.

Rules I2 to I4 in imports.py apply to a replacement too.

Rule R1. Writes are refused from before the keys are saved until the end. No key is deleted until the client has
confirmed a file with the store's revision, number of keys and size. Otherwise, an acknowledged write could be in
neither the store nor the file.

Rule R2. The client confirms the saved file only after it has synced the file and its directory, and read it back. It
never overwrites one. Otherwise, a power loss could take the only copy. See also food/foodctl/backups/replace_saved.py.

Rule R3. From that confirmation on, reads of keys are refused, and the replacement can end only with a complete file.
Giving up then means loading the saved file. Otherwise, clients would take a partial store for the whole.

Rule R4. Each run of the client is an *attempt*. A new attempt supersedes all earlier ones, and deletes what they have
loaded. To begin one, the client must name the last attempt that it has seen, and say whether that was still running.
Otherwise, two files could mix, or a client that meant to finish a replacement could begin another.

Rule R5. Leases and their keys stay, even if the file has the same key, and renewals are served throughout. The file's
leases and their keys are not loaded. Otherwise, a lock could get a second holder.

Rule R6. Each attempt gives its keys modification revisions above all earlier ones. Otherwise, a compare-and-set could
take a restored key for unchanged, and the sweep of I6 could mistake an earlier attempt's row for the current one. Those
revisions have the same order as in the file, and the keys keep their creation revisions and versions. Otherwise, a
client that pages by revision would miss keys, and an outdated comparison of a version could succeed.

Rule R7. The new keys must fit the quota beside the leases and their keys, both at the beginning and before the first
deletion. The history is discarded before that deletion. Otherwise, the store could be left unable to finish, or hold
both sets of keys in memory. See also food/core/requests/admission.py.

Rule R8. The state records whether a client has reported the end of the replacement to its operator. Until one has, a
new run with the same keys restores nothing, and only reports that end. It fails if the store's keys without a lease
have come to differ from the file's. Otherwise, repeating a command that was killed at the very end would discard the
writes since, or succeed without restoring. See also food/foodctl/backups/replace.py.

A client sends the order of R6 as ranks. Adding an offset instead would put the store far ahead of the clock, from which
the next restore derives its revision, so fencing tokens could recur. The end raises the store's revision above those of
the keys. The old keys are deleted before the first new one is added, and the users do not change.

The texts of refusals are replicated, and must not be reworded.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Any

import msgpack

from food.conditions.refusals import Reason
from food.core.state import imports
from food.core.state.commands import ORDERED_REPLACEMENT_VERSION, REPLACE_OPS, InvalidCommand, NeedsVersion, refused
from food.core.state.imports import BLOCKED, CLEARING, INACTIVE, LOADING, NAME_CHARS_MAX, Replacement, State
from food.core.state.rows import Row, keys_in
from food.core.state.transaction import CHANGED_KEYS_MAX
from food.shared.wire.queries import ReplacementStatus
from food.shared.wire.restore_leases import RESTORE_LEASES
from food.shared.wire.unpack import is_uint63

BEGIN, GIVE_UP, SAVED, CLEAR, ROWS, END, REPORTED = REPLACE_OPS
PHASE_OF = {GIVE_UP: BLOCKED, SAVED: BLOCKED, CLEAR: CLEARING, ROWS: LOADING, END: LOADING, REPORTED: INACTIVE}
LOCATION_BYTES_MAX = 4_500  # a host name and a path
ROW_TYPES = [bytes, bytes, int, int, int]  # key, value, rank, created and version


def replaceable(state: State) -> tuple[int, int]:
    """Return the number of keys without a lease, and the size of those keys and their values."""
    state.work += len(state.leases) // 4
    return len(state.rows) - state.leases.count_keys(), state.bytes - state.leased_bytes


def status(state: State) -> ReplacementStatus:
    """Serve the `replacement` query."""
    record = state.imported.replacement
    return ReplacementStatus(
        record.attempt,
        state.imported.is_replacing,
        record.name,
        record.saved_name,
        record.saved_at,
        record.unreported,
        state.revision,
        *replaceable(state),
        keeps_order=state.log_version >= ORDERED_REPLACEMENT_VERSION,
    )


# --- Before a command enters the log ---


def check(op: str, args: Sequence[Any], log_version: int) -> None:
    """Validate a step of `foodctl restore --replace` before it enters the log; raise InvalidCommand if it is malformed.

    Whatever depends on the state is checked when the step is applied.
    """
    if op == BEGIN:
        _seen_attempt, _resumes, name, keys, size, revision = args
        imports.check_announcement(name, keys, leases=0, size=size, revision=revision, users=b"")
    elif op == SAVED:
        *_, saved_name, saved_location = args  # of the file in which the client has saved the former keys
        _check_saved(saved_name, saved_location)
    elif op == ROWS:
        _attempt, _offset, packed_rows = args
        for row in imports.unpack_list(op, packed_rows):
            _check_row(row, log_version)


def _check_row(row: Any, log_version: int) -> None:
    malformed = f"invalid {ROWS} request: each item must be [key, value, rank, created, version]"
    if type(row) is list and len(row) == 2:  # compat: 0.11, which knows only keys and values
        imports.check_row(row, ROW_TYPES[:2], malformed, log_version)
        return
    imports.check_row(row, ROW_TYPES, malformed, log_version)
    key, _, rank, created, version = row
    if not (rank >= 0 and created > 0 and version > 0 and is_uint63(version)):
        text = f"restored key {key!r:.80} needs a rank of at least 0, and a positive creation revision and version"
        raise InvalidCommand("bad_request", text)
    if log_version < ORDERED_REPLACEMENT_VERSION:
        raise NeedsVersion("a replacement that keeps the order of its keys", ORDERED_REPLACEMENT_VERSION)


def _check_saved(name: str, location: bytes) -> None:
    if not (0 < len(name) <= NAME_CHARS_MAX and 0 < len(location) <= LOCATION_BYTES_MAX):
        raise InvalidCommand(
            "bad_request",
            f"invalid {SAVED} request: the saved file's name must have 1 to {NAME_CHARS_MAX} characters, and its"
            f" location 1 to {LOCATION_BYTES_MAX} bytes",
        )


# --- While it is applied ---


def run(state: State, index: int, op: str, args: Sequence[Any]) -> int:
    """Apply a step of `foodctl restore --replace`. After InvalidCommand, nothing has changed.

    That command replaces the store's keys with those of a file. Each run of it is an attempt, with these steps in
    order. BEGIN blocks writes. SAVED confirms that the client has a copy of the old keys. CLEAR deletes a batch of
    them, and ROWS loads a batch of new ones. END makes those visible. GIVE_UP cancels an attempt before SAVED.
    After either, REPORTED records that the operator has been told the outcome.

    BEGIN returns the attempt's number, which every later step passes as its first argument. SAVED and CLEAR return how
    many keys remain to be deleted, ROWS how many it skipped, and the other steps the store's revision.
    """
    if op == BEGIN:
        return _begin(state, index, *args)
    record = state.imported.replacement  # the progress of the newest attempt
    attempt, *args = args
    # Only the newest attempt may proceed, and only in the order of the phases. Otherwise, two files could mix.
    is_newest_attempt = record.attempt != 0 and attempt == record.attempt
    if not is_newest_attempt or PHASE_OF[op] != state.imported.phase:
        raise _superseded_error()
    if op == SAVED:
        return _confirm_saved_copy(state, record, *args)
    if op == CLEAR:
        return _clear(state, record)
    if op == ROWS:
        offset, packed_rows = args
        return _load_batch(state, record, offset, msgpack.unpackb(packed_rows))
    if op == END:
        return _end(state, record)
    if op == REPORTED:
        _store_progress(state, INACTIVE, record._replace(unreported=False))
    else:
        assert op == GIVE_UP and not record.saved_name, "writes would resume on a store that has lost keys"
        _store_progress(state, INACTIVE, Replacement(record.attempt, unreported=True))
    return state.revision


def _begin(state: State, index: int, seen: int, resumes: bool, name: str, keys: int, size: int, revision: int) -> int:
    """Start an attempt, which supersedes all earlier ones, and return its number."""
    _require_may_begin(state, seen, resumes)
    record = Replacement(index, name, keys, size, max(revision, state.revision + 2))
    if state.imported.is_partial:
        former = state.imported.replacement
        # Storage tells a key's current row from an obsolete one by its revision, so no two attempts may share one.
        revision = max(record.revision, _final_revision(state, former) + 1)
        record = record._replace(revision=revision, saved_name=former.saved_name, saved_at=former.saved_at)
    _store_progress(state, CLEARING if record.saved_name else BLOCKED, record)
    return index


def _final_revision(state: State, record: Replacement) -> int:
    """Return the store's revision after an attempt, which is above every revision that its keys can get.

    Those keys cause no watch events. If one had the final revision, a client that watches from there would expect one.
    """
    if state.log_version < ORDERED_REPLACEMENT_VERSION:
        return record.revision
    return record.revision + record.keys


def _require_may_begin(state: State, seen_attempt: int, resumes: bool) -> None:
    """Raise InvalidCommand unless the client has seen the newest attempt, and whether that is still running.

    Otherwise a client that meant to finish a replacement could begin another, and discard the writes since the end.
    """
    if (seen_attempt, resumes) != (state.imported.replacement.attempt, state.imported.is_replacing):
        raise _superseded_error()
    if any(lease in state.leases for lease in RESTORE_LEASES):  # they would stay, and so would its temporary role root
        text = "a restore without --replace is unfinished: finish it, or run foodctl restore --give-up"
        raise refused(Reason.NOT_EMPTY, text)


def _confirm_saved_copy(
    state: State, record: Replacement, revision: int, keys: int, size: int, name: str, location: bytes
) -> int:
    """Record the saved copy of the current keys, which allows their deletion. Return the number of keys to delete."""
    if (revision, keys, size) != (state.revision, *replaceable(state)):
        text = f"the saved file has {keys} keys at revision {revision}, which are not the cluster's current keys"
        raise refused(Reason.INCOMPLETE, text)
    state.reset_change_history(state.revision)  # it would keep the deleted rows in memory
    _store_progress(state, CLEARING, record._replace(saved_name=name, saved_at=location))
    return keys


def _clear(state: State, record: Replacement) -> int:
    """Delete the keys without a lease among the next CHANGED_KEYS_MAX keys, and return how many such keys remain."""
    assert record.saved_name, "keys would be deleted although they were not saved"
    keys = [*islice(keys_in(state, record.cursor, None), CHANGED_KEYS_MAX)]
    state.check_written_keys(keys)
    state.work += len(keys) // 4
    for key in keys:
        if not state.rows[key].lease:
            state.load_row(key, None)
    left, _ = replaceable(state)
    assert len(keys) == CHANGED_KEYS_MAX or not left, "a key without a lease was passed over"
    _store_progress(state, CLEARING if left else LOADING, record._replace(cursor=keys[-1] + b"\0" if left else b""))
    return left


def _load_batch(state: State, record: Replacement, offset: int, rows: Sequence[Sequence[Any]]) -> int:
    """Load the file's keys from number `offset` on, and return how many were skipped because a lease holds them.

    `record` has the totals and the revision that the client announced, and the progress so far.
    """
    keys_after_batch = offset + len(rows)
    size_after_batch = record.loaded_size + sum(len(key) + len(value) for key, value, *_ in rows)
    if offset != record.loaded_keys:
        text = f"the replacement has received {record.loaded_keys} keys, but this batch follows key {offset}"
        raise refused(Reason.INCOMPLETE, text)
    if keys_after_batch > record.keys or size_after_batch > record.size:
        raise InvalidCommand("bad_request", "the replacement has more keys or bytes than announced")
    lowest = record.revision - 1  # the revision of rank 0
    # Rows from before ORDERED_REPLACEMENT_VERSION have only a key and a value. They are loaded as new keys.
    rows = [row if len(row) > 2 else (*row, 0, lowest, 1) for row in rows]
    if any(rank >= record.keys or created > lowest for _, _, rank, created, _ in rows):
        raise InvalidCommand("bad_request", "the replacement has higher ranks or creation revisions than announced")
    state.check_written_keys(key for key, *_ in rows)
    skipped = 0
    for key, value, rank, created, version in rows:
        if key in state.rows:  # only keys with a lease were left when the old ones were deleted
            skipped += 1
        else:
            state.load_row(key, Row.of(key, value, lowest + rank, created, version))
    _store_progress(state, LOADING, record._replace(loaded_keys=keys_after_batch, loaded_size=size_after_batch))
    return skipped


def _end(state: State, record: Replacement) -> int:
    """Make the loaded keys visible, and return the store's new revision."""
    if (record.loaded_keys, record.loaded_size) != (record.keys, record.size):
        text = f"the replacement has {record.loaded_keys} of {record.keys} keys: run foodctl restore again"
        raise refused(Reason.INCOMPLETE, text)
    since = imports.jump_to(state, _final_revision(state, record))
    ended = record._replace(unreported=True)
    state.set_import_progress(state.imported._replace(phase=INACTIVE, since=since, replacement=ended))
    return state.revision


def _store_progress(state: State, phase: int, record: Replacement) -> None:
    state.set_import_progress(state.imported._replace(phase=phase, replacement=record))


def _superseded_error() -> InvalidCommand:
    text = "another foodctl restore has begun, continued or ended a replacement of the keys meanwhile"
    return refused(Reason.OTHER_IMPORT, text)
