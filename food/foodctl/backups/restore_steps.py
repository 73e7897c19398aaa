"""The steps before and after writing the keys when a food backup is restored into a serving cluster.

From before the first key until after the last step, the cluster holds a mark: a lease without keys that practically
never expires. Its TTL identifies the restore. This lets the food-state node attribute report an unfinished restore, and
lets the same command resume although the cluster has keys.

Users are loaded before keys, so that the keys are never unprotected. If that needs a temporary grant
(restore_grant.py), a second lease records it, and every way to end the restore revokes the grant.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import blake2b
from typing import NamedTuple

from food.client.client import Client
from food.client.errors import LeaseLost, OutcomeUnknown, Refused, Unavailable
from food.client.users import NO_USERS, Users
from food.conditions.refusals import Reason
from food.foodctl.backups import restore_grant as grant
from food.foodctl.backups import restore_plan as plan
from food.foodctl.backups.file import BackupHeader, Pair
from food.foodctl.backups.save import VerifiedBackup
from food.foodctl.interface import after_change
from food.foodctl.messages import warn
from food.shared.plurals import pluralize
from food.shared.wire.codec import pack
from food.shared.wire.restore_leases import RESTORE_GRANT_LEASE, RESTORE_LEASE, RESTORE_LEASES

MARK_S_MIN, MARK_S_MAX = 10**9, 9 * 10**9  # etcd accepts no longer TTL


class Options(NamedTuple):
    missing: bool
    no_users: bool
    above: int
    is_root_on_node: Callable[[], bool]


class _Marks(NamedTuple):
    """The marker leases that an unfinished restore left in the cluster, and whether it used the same backup file."""

    leases: list[int]
    mark_s: float | None  # the time to live of RESTORE_LEASE
    is_same_file: bool
    may_have_granted: bool  # by a restore of this file; food 0.2.0 and 0.3.0 granted without RESTORE_GRANT_LEASE


class _Cluster(NamedTuple):
    """The cluster's users and past, as they matter for the decision to load the backup's users."""

    users: Users
    never_had_keys: bool
    is_in_use: bool  # it may have clients, which other users would lock out
    has_wanted_users: bool  # those that the restore would load, with or without the temporary root role


class _Steps(NamedTuple):
    """The plan for a restore apart from its keys: the users to load, the marker leases, and a temporary root role."""

    load: Users | None  # the table to load
    restores_users: bool  # this run loads the file's users, or resumes a restore that did
    owns_marks: bool  # False: they belong to the restore of another file, which stays unfinished
    inherits_grant: bool  # from an earlier run
    has_grant: bool  # inherited or new
    warnings: list[str]  # printed when the restore has finished


def _digest(*parts: object) -> int:
    return int.from_bytes(blake2b(b"%a" % parts, digest_size=8).digest(), "big")


def _mark_s(header: BackupHeader, with_grant: bool) -> int:
    """Return the TTL of the lease that marks a restore as unfinished. It is a hash that identifies the backup.

    `with_grant` is part of the hash, and says that the restore temporarily gives the clients' shared key the root role.
    food 0.3.0 set it whenever the restore loaded the backup's users.
    """
    return MARK_S_MIN + _digest((*header, with_grant)) % (MARK_S_MAX - MARK_S_MIN)


def _legacy_mark(header: BackupHeader) -> int:
    """Return the lease ID with which food 0.2.0 marks an unfinished restore of this backup."""
    return (_digest(tuple(header)) >> 2) + 1


def size_of(pairs: Iterable[Pair]) -> int:
    return sum(plan.KEY_BYTES + len(key) + len(value) for key, value in pairs)


@contextmanager
def restoring(client: Client, backup: VerifiedBackup, size: int, options: Options) -> Iterator[bool]:
    """Begin or resume a restore, let the block write the keys, and then mark the restore as finished.

    Before the block, this loads the backup's users where appropriate, and raises the cluster's revision.
    Yields whether this restore has loaded those users. `size` is the quota that the keys need.

    Raises Refused before any change if the cluster is unexpectedly not empty, if the keys do not fit, or if the restore
    would leave keys unprotected or lock clients out.
    """
    header = backup.header
    keys, marks = client.count(), _read_marks(client, header)
    if keys and not (options.missing or marks.is_same_file):
        unfinished = ", from an unfinished restore of another file" if marks.leases else ""
        raise Refused(
            f"the cluster has {pluralize(keys, 'key', grouped=False)}{unfinished}: a backup can be restored only"
            " into an empty one. To add only the missing keys, use --missing. To undo all later writes, use --replace,"
            " which does not restore users and roles"
        )
    steps = _plan_steps(client, backup.users, bool(keys), marks, options)
    needed = RESTORE_LEASES if steps.has_grant else [RESTORE_LEASE]
    size += plan.LEASE_BYTES * len({*needed} - {*marks.leases})
    _require_space(client, size, backup.chunks if keys else None)
    try:
        with _resumable("no key was written"):
            if steps.owns_marks:
                _load_users_and_mark(client, header, bool(keys), marks, steps)
            revision = plan.first_revision(
                plan.BackupOrigin(header.revision, header.created_s), time.time(), options.above
            )
            client.raise_revision(revision)
        with after_change("the restore is unfinished: run the same command again"):
            yield steps.restores_users
        with _resumable("all keys were written"):
            was_revoked = steps.has_grant and grant.revoke(client)
    except BaseException as error:
        if steps.has_grant and not isinstance(error, _UsersRefused):
            warn(grant.OUTSTANDING)
        raise
    if was_revoked and steps.inherits_grant:
        warn(grant.REVOKED)
    if steps.owns_marks:
        # From here on, the shared key may be unable to run the command again.
        with _resumable("all keys were written", " as root on a node" if steps.has_grant else ""):
            _revoke_marks(client, {*needed, *marks.leases})
    for warning in steps.warnings:
        warn(warning)


def _read_marks(client: Client, header: BackupHeader) -> _Marks:
    leases = client.leases()
    found = {lease: info.ttl_s for lease in RESTORE_LEASES if lease in leases and (info := client.lease_info(lease))}
    former = [_legacy_mark(header)] if _legacy_mark(header) in leases else []
    ttl_s = found.get(RESTORE_LEASE, found.get(RESTORE_GRANT_LEASE))
    may_have_granted = bool(former) or ttl_s == _mark_s(header, True)
    is_same_file = may_have_granted or ttl_s == _mark_s(header, False)
    return _Marks([*former, *found], found.get(RESTORE_LEASE), is_same_file, may_have_granted)


def _plan_steps(client: Client, saved: Users, has_keys: bool, marks: _Marks, options: Options) -> _Steps:
    """Decide whether a restore loads the backup's users, and whether it needs a temporary root role to do so.

    Also decide whether it takes over the marker leases of an unfinished restore. Only reads from the cluster. Raises
    Refused if keys that authentication protected would be left unprotected.
    """
    wanted = NO_USERS if options.no_users else saved
    cluster = _read_cluster(client, wanted, has_keys, marks, options)
    owns_marks = _owns_marks(has_keys, marks)
    inherits_grant = owns_marks and _has_leftover_grant(cluster, saved, marks)
    warnings = [] if inherits_grant else _warnings_about_root(cluster.users, saved, marks)
    keys_only = _Steps(
        load=None,
        restores_users=False,
        owns_marks=owns_marks,
        inherits_grant=inherits_grant,
        has_grant=inherits_grant,
        warnings=warnings,
    )

    # There are no users to restore.
    if wanted.is_initial:
        return keys_only

    # The cluster has the file's users, and an earlier run has added the temporary root role.
    if cluster.has_wanted_users and inherits_grant:
        return keys_only._replace(restores_users=True)

    # The cluster has exactly the file's users. They count as restored only if this run resumes a full restore.
    if cluster.users == wanted:
        return keys_only._replace(restores_users=marks.is_same_file and not options.missing)

    # The cluster has users of its own, has given the shared key the role root, or may have deleted users on purpose.
    if cluster.has_wanted_users or not plan.loads_users(wanted, cluster.users, cluster.is_in_use):
        reason = plan.NOT_RECREATED if cluster.users.empty else plan.KEPT
        return keys_only._replace(warnings=[reason, *warnings])

    # The cluster is new, and the file's users would lock this process out before it has written the keys.
    if wanted.enabled and not grant.shared_is_root(wanted) and not options.is_root_on_node():
        return keys_only._replace(load=wanted.with_shared_as_root(True), restores_users=True, has_grant=True)

    # The cluster is new, and this process keeps its access.
    return keys_only._replace(load=wanted, restores_users=True)


def _read_cluster(client: Client, wanted: Users, has_keys: bool, marks: _Marks, options: Options) -> _Cluster:
    """Read the cluster's users, and decide whether it is in use. `wanted` are the users that the restore would load."""
    users = client.users()
    never_had_keys = not has_keys and client.revision() <= 1
    if has_keys:
        is_in_use = True
    elif not options.missing:
        is_in_use = False
    elif marks.may_have_granted or (never_had_keys and not wanted.enabled):
        is_in_use = users.empty and client.users_ever_changed()  # somebody may have deleted the users on purpose
    else:
        is_in_use = True  # an empty cluster may not be new: its keys may have been deleted by mistake
    has_wanted_users = not wanted.is_initial and users in (wanted, wanted.with_shared_as_root(True))
    return _Cluster(users, never_had_keys, is_in_use, has_wanted_users)


def _owns_marks(has_keys: bool, marks: _Marks) -> bool:
    """Return whether this restore may replace and revoke the marker leases.

    It may not if they belong to the restore of another file that has written keys: that must stay unfinished.
    """
    return marks.is_same_file or not (has_keys and marks.leases)


def _has_leftover_grant(cluster: _Cluster, saved: Users, marks: _Marks) -> bool:
    """Return whether an unfinished restore has given the shared key the role root, so that this one must revoke it."""
    if cluster.users.empty:  # no earlier run got as far as loading users
        return False
    if RESTORE_GRANT_LEASE in marks.leases:
        return True
    if not _has_root_beyond_file(cluster.users, saved):
        return False
    if marks.may_have_granted:  # food 0.2.0 and 0.3.0 granted without that lease
        return True
    # food 0.3.0 loaded the users before it marked the restore, so its grant may have no mark at all.
    if cluster.users != saved.with_shared_as_root(True):
        return False
    # But in a cluster that is in use, the operator may have granted the role since the backup, and clients may need it.
    return cluster.never_had_keys or (cluster.has_wanted_users and not cluster.is_in_use)


def _has_root_beyond_file(present: Users, saved: Users) -> bool:
    """Return whether the cluster's users give the shared key the role root, although the file's users do not."""
    return not present.empty and grant.shared_is_root(present) and not grant.shared_is_root(saved)


def _warnings_about_root(present: Users, saved: Users, marks: _Marks) -> list[str]:
    """Return a warning if the shared key has a root role that another restore may have granted, and this one leaves."""
    if not present.enabled or not grant.shared_is_root(present):
        return []
    is_other_restore_unfinished = marks.leases and not marks.is_same_file
    if not is_other_restore_unfinished and not _has_root_beyond_file(present, saved):
        return []
    return [grant.OUTSTANDING if RESTORE_GRANT_LEASE in marks.leases else grant.UNRECORDED]


def _load_users_and_mark(client: Client, header: BackupHeader, has_keys: bool, marks: _Marks, steps: _Steps) -> None:
    """Load the backup's users if `steps` says so, and then create the lease that marks the restore as unfinished.

    If the users include a temporary root role for the clients' shared key, another lease records that first, so that
    the role can be revoked after an interruption.
    """
    mark_s, is_recorded = _mark_s(header, steps.has_grant), RESTORE_GRANT_LEASE in marks.leases
    if steps.has_grant and not is_recorded:
        client.grant(mark_s, number=RESTORE_GRANT_LEASE)
    elif is_recorded and not steps.has_grant:  # an earlier run did not get as far as the users
        _revoke_marks(client, {RESTORE_GRANT_LEASE})
    if steps.load:
        try:
            _load(client, steps.load)
        except _UsersRefused:
            if steps.has_grant and not is_recorded:
                _revoke_marks(client, {RESTORE_GRANT_LEASE})
            raise
    replaces_mark = marks.mark_s not in (None, mark_s) and not has_keys
    if replaces_mark:
        _revoke_marks(client, {RESTORE_LEASE})
    if replaces_mark or marks.mark_s is None:
        client.grant(mark_s, number=RESTORE_LEASE)


def _require_space(client: Client, size: int, chunks: Callable[[], Iterable[Sequence[Pair]]] | None) -> None:
    """Raise Refused if restoring `size` bytes would exceed the cluster's quota.

    If they do not fit at first, subtract the backup's keys (`chunks`) that the cluster already has, and check again.
    """
    primary = client.status().primary
    usage = primary.usage if primary else None
    if chunks and not plan.fits(size, usage):
        present = {item.key for item in client.items(keys_only=True)}
        size -= sum(size_of(pair for pair in chunk if pair[0] in present) for chunk in chunks())
    plan.require_space(size, usage)


class _UsersRefused(Refused):
    """The cluster refused to load the backup's users, as it does if it runs unencrypted."""


def _load(client: Client, users: Users) -> None:
    try:
        client.change_users("load", pack(users.for_loading()))
    except Refused as error:
        if error.reason in (Reason.PLAINTEXT, Reason.OLDER_MEMBER):
            raise _UsersRefused(f"{error}; or restore without the backup's users and roles, with --no-users") from None
        raise


def _revoke_marks(client: Client, leases: set[int]) -> None:
    """Revoke the given leases, which mark a restore as unfinished.

    The one that identifies the backup file goes last, so that an interrupted run can resume. Clients with the shared
    key may revoke these leases without any role.
    """
    for lease in sorted(leases, key=lambda lease: lease == RESTORE_LEASE):
        with suppress(LeaseLost):
            client.revoke(lease)


@contextmanager
def _resumable(how_far: str, where: str = "") -> Iterator[None]:
    """Turn a timeout in the block into OutcomeUnknown, with the progress so far and how to resume."""
    try:
        yield
    except (Unavailable, OutcomeUnknown) as error:  # Unavailable would wrongly say that nothing was changed
        raise OutcomeUnknown(f"{error}; {how_far}: run the same command again{where} to finish") from None


def abort_restore(client: Client) -> bool:
    """Abandon an unfinished restore of a food backup, and return whether there was one.

    Revoke its marker leases, and the root role that it temporarily gave the clients' shared key. The keys and users
    that it has written stay.
    """
    leases = {*client.leases()} & {*RESTORE_LEASES}
    if RESTORE_GRANT_LEASE in leases:
        if grant.revoke(client):
            warn(grant.REVOKED)
    elif leases and (present := client.users()).enabled and grant.shared_is_root(present):
        warn(grant.UNRECORDED)  # without the file, nobody can tell whether the operator meant that
    with after_change("the unfinished restore may be partly aborted: run the same command again"):
        _revoke_marks(client, leases)
    return bool(leases)
