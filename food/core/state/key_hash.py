"""Hash the keys at the current or an older revision, for etcd's HashKV. The hash is equal on all nodes.

The state hash is unsuitable, because leases, users and imports change it without a new revision. The hash at an older
revision is the current one with all later changes undone. There may be millions, so the client fetches them in parts.
"""

from __future__ import annotations

from typing import Any, Protocol

from food.core.state import historical_reads
from food.core.state.access import AccessControl
from food.core.state.checked_rows import is_event_intact
from food.core.state.commands import Result
from food.core.state.historical_reads import check_revision
from food.core.state.leases import LeaseTable
from food.core.state.sorted_keys import RowDamaged
from food.shared.wire import queries
from food.shared.wire.unpack import is_uint63

CHANGES_MAX = 5_000  # per part, where each KiB counts as one more, plus the remaining changes of the last revision


class State(historical_reads.State, Protocol):
    hash: int
    leases: LeaseTable
    access: AccessControl


def query(state: State, args: list[Any]) -> Result:
    """Serve a `hash` query, from which a client computes etcd's HashKV.

    For the arguments [], return (revision, hash of all keys, compacted revision). For [after, to], return (revision
    reached, XOR of the row hashes changed since `after`), which may stop before `to`. An unreadable revision gives an
    error result.
    """
    match args:
        case []:
            keys_hash = state.hash ^ state.leases.hash ^ state.access.hash ^ state.imported.hash
            reply: queries.Hash = state.revision, keys_hash, state.compacted
            return Result(0, reply)
        case [after, to] if is_uint63(after) and is_uint63(to):
            refusal = check_revision(state, max(after, to)) or check_revision(state, after)
            return refusal or Result(0, _changes(state, after, to))
    return Result("bad_request", {"text": "invalid hash query: expected no arguments, or two revisions"})


def _changes(state: State, after: int, to: int) -> queries.ChangesHash:
    changes_hash, reached = 0, after
    work_before = state.work
    for change in state.recent.after(after):
        if change.revision > to:
            break
        if state.work - work_before >= CHANGES_MAX and change.revision > reached:
            return reached, changes_hash
        if not is_event_intact(change.key, change.row, change.before):
            raise RowDamaged(change.key)
        reached = change.revision
        changes_hash ^= (change.row.hash if change.row else 0) ^ (change.before.hash if change.before else 0)
        state.work += 1 + ((len(change.row or b"") + len(change.before or b"")) >> 10)
    return to, changes_hash
