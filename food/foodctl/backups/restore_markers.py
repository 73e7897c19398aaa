"""End a restore that food 0.10.0 or older has left unfinished.

Those releases wrote a backup's keys into a serving cluster, and marked that with leases without keys. Some also gave
the shared key the role root meanwhile. Each lease's ID is its name below, read as a big-endian number
(food/shared/wire/restore_leases.py). Its TTL stores a hash, which covers the backup's header and whether the restore
grants a role. foodctl thus recognizes the same file, and finishes the restore.

    lease     written since  meaning
    restore   0.3.0          a restore is unfinished
    restore+  0.4.0          the restore temporarily grants the role root to the user `shared`

0.2.0 derived the lease's ID from the backup's header instead. 0.2.0 and 0.3.0 had no lease for the grant, so only the
backup file tells of it.

While a store has one of these leases, it reports `restore_unfinished`, and no backup can be made. If it has `restore+`,
the primary revokes the role (food/core/requests/restore_guard.py). Nobody can create `restore+` any more.

Stored format: the leases of an unfinished restore.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

from food.client.client import Client
from food.client.errors import LeaseLost, Refused
from food.client.users import ROOT, SHARED, Users
from food.conditions.refusals import Reason
from food.foodctl.backups.file import BackupHeader
from food.foodctl.interface import after_change
from food.foodctl.messages import warn
from food.shared.wire.restore_leases import RESTORE_GRANT_LEASE, RESTORE_LEASE, RESTORE_LEASES

TTL_S_MIN, TTL_S_MAX = 10**9, 9 * 10**9
REVOKED = "revoked the role root from the shared key and the group food: the unfinished restore had granted it"
UNRECORDED = (
    "the shared key and the group food have the role root. If an interrupted restore by food 0.2.0 or 0.3.0 granted"
    f" it, run foodctl user revoke-role {SHARED} {ROOT}"
)


class Markers(NamedTuple):
    """The leases that an unfinished restore of one backup has left."""

    leases: set[int]
    may_have_granted: bool


def of_backup(client: Client, header: BackupHeader) -> Markers | None:
    """Return the markers of an unfinished restore of the backup with this header, or None if there is none."""
    leases = _leases(client)
    markers = leases & {*RESTORE_LEASES}
    fields = header.revision, header.keys, header.made
    lease_of_0_2_0 = (_digest(fields) >> 2) + 1
    if lease_of_0_2_0 in leases:
        return Markers(markers | {lease_of_0_2_0}, may_have_granted=True)
    info = client.lease_info(RESTORE_LEASE) if RESTORE_LEASE in leases else None
    for with_grant in (False, True):
        # The lease's TTL is a hash that identifies the backup.
        if info and info.ttl_s == TTL_S_MIN + _digest((*fields, with_grant)) % (TTL_S_MAX - TTL_S_MIN):
            return Markers(markers, with_grant)
    return None


def finish(client: Client, markers: Markers, saved: Users) -> Users:
    """End a restore whose keys are all written, and return the cluster's users. `saved` are those of its backup."""
    if markers.may_have_granted and ROOT not in saved.users[SHARED].roles:
        _revoke_root(client)
    _revoke(client, markers.leases)
    return client.users()


def give_up(client: Client) -> bool:
    """Abandon an unfinished restore, and return whether there was one. The keys and users that it has written stay."""
    markers = _leases(client) & {*RESTORE_LEASES}
    if not markers:
        return False
    if RESTORE_GRANT_LEASE in markers:
        _revoke_root(client)  # the primary may not have done so yet, and never would without that lease
    elif _may_have_grant(client.users()):
        warn(UNRECORDED)  # without the file, nobody can tell whether the operator meant that
    with after_change("the unfinished restore may be partly aborted: run the same command again"):
        _revoke(client, markers)
    return True


def remove_if_nothing_written(client: Client) -> bool:
    """Give up an unfinished restore if the cluster has only its markers, which would block an import."""
    leases = _leases(client)
    if not leases or leases - {*RESTORE_LEASES} or client.count():
        return False
    return give_up(client)


def _leases(client: Client) -> set[int]:
    """Return the IDs of the cluster's leases, or none during an import, which refuses the query."""
    try:
        return {*client.leases()}
    except Refused as error:
        if error.reason != Reason.IMPORTING:
            raise
    return set()


def _digest(*parts: object) -> int:
    return int.from_bytes(blake2b(b"%a" % parts, digest_size=8).digest(), "big")


def _may_have_grant(users: Users) -> bool:
    return users.enabled and users.is_shared_root_by_default


def _revoke_root(client: Client) -> None:
    if _may_have_grant(client.users()):
        client.change_users("revoke_role", SHARED, ROOT)
        warn(REVOKED)


def _revoke(client: Client, leases: set[int]) -> None:
    """Revoke the marker leases. The one that identifies the backup goes last, so that an interrupted run can resume."""
    for lease in sorted(leases, key=lambda lease: lease == RESTORE_LEASE):
        with suppress(LeaseLost):
            client.revoke(lease)
