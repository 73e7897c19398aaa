"""The steps around the keys in a restore of food's own backup, which goes on while the cluster serves.

From before its first key until after its last step, the cluster holds a mark: a lease without keys, which practically
never ends. Its time to live says which restore that is. So food-state tells of an unfinished restore, and the same
command may go on with it although the cluster has keys.

The users come before the keys, so that those are never open to everybody.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import blake2b
from typing import NamedTuple

from food.client.client import Client
from food.client.errors import LeaseLost, OutcomeUnknown, Refused, Unavailable
from food.client.users import ROOT, SHARED, Users
from food.foodctl.backups import restore_plan as plan
from food.foodctl.backups.file import About, Pair
from food.shared.codec import pack
from food.shared.counts import counted
from food.shared.marks import RESTORE_LEASE

MARK_S_MIN, MARK_S_MAX = 10**9, 9 * 10**9  # etcd takes no longer one


class Begun(NamedTuple):
    with_users: bool
    marks: list[int]  # leases to revoke at the end


def _digest(*parts: object) -> int:
    return int.from_bytes(blake2b(b"%a" % parts, digest_size=8).digest(), "big")


def _mark_s(about: About, with_users: bool) -> int:
    return MARK_S_MIN + _digest((*about, with_users)) % (MARK_S_MAX - MARK_S_MIN)


def _former_mark(about: About) -> int:
    """The lease by which food 0.2.0 knows a restore that it has begun."""
    return (_digest(tuple(about)) >> 2) + 1


def _meanwhile(saved: Users) -> Users:
    """Whoever restores from another machine has the shared key, and must not be locked out before the end."""
    shared = saved.users[SHARED]
    return saved._replace(users=saved.users | {SHARED: shared._replace(roles=sorted({*shared.roles, ROOT}))})


def size_of(pairs: Iterable[Pair]) -> int:
    return sum(plan.KEY_BYTES + len(key) + len(value) for key, value in pairs)


def begin(
    client: Client,
    about: About,
    users: Users,
    size: int,
    pieces: Callable[[], Iterable[Sequence[Pair]]],
    *,
    missing: bool,
    above: int,
) -> Begun:
    """Raises Refused before it writes anything. `size` is that of the keys that `pieces` gives."""
    keys, leases, present = client.count(), client.leases(), client.users()
    mark = client.lease_info(RESTORE_LEASE) if RESTORE_LEASE in leases else None
    marks = [_former_mark(about)] if _former_mark(about) in leases else []
    brought_users = bool(marks) or (mark is not None and mark.ttl_s == _mark_s(about, True))
    goes_on = brought_users or (mark is not None and mark.ttl_s == _mark_s(about, False))
    if keys and not (missing or goes_on):
        unfinished = ", from an unfinished restore of another file" if mark else ""
        raise Refused(
            f"the cluster has {counted(keys, 'key', grouped=False)}{unfinished}: a backup is restored into an empty"
            " one. To add only the missing keys, use --missing. To undo all later writes, see Go back to a backup"
            " in the handbook"
        )
    in_use = bool(keys) or missing  # its clients are still there if all keys were deleted by mistake
    has_them = not users.empty and present in (users, _meanwhile(users))
    loads = not has_them and plan.loads_users(users, present, in_use)
    # If the built-in user of a cluster in use has got the role root since the backup, its clients may need that.
    with_users = loads or (has_them and (present == users or brought_users or not in_use))
    _require_space(client, size + (0 if mark else plan.LEASE_BYTES), pieces if keys else None)
    if loads:  # first, because the daemons may still refuse that
        _load(client, users)
    with _under_way("no key was written"):
        if mark and not keys:
            client.revoke(RESTORE_LEASE)
        if not (mark and keys):
            client.grant(_mark_s(about, with_users), number=RESTORE_LEASE)
        saved = plan.Saved(about.revision, about.made_s)
        client.raise_revision(plan.first_revision(saved, time.time(), above))
    is_others = mark and keys and not goes_on  # then that restore stays unfinished
    return Begun(with_users, marks if is_others else [*marks, RESTORE_LEASE])


def _require_space(client: Client, size: int, pieces: Callable[[], Iterable[Sequence[Pair]]] | None) -> None:
    """Only if it is tight does it look which keys are there already."""
    primary = client.status().primary
    usage = primary.usage if primary else None
    if pieces and not plan.fits(size, usage):
        present = {item.key for item in client.items(keys_only=True)}
        size -= sum(size_of(pair for pair in piece if pair[0] in present) for piece in pieces())
    plan.require_space(size, usage)


def _load(client: Client, users: Users) -> None:
    try:
        client.change_users("load", pack(_meanwhile(users).for_loading()))
    except Refused as error:
        if error.reason in ("plaintext", "older_member"):
            raise Refused(f"{error}; or leave the users out with --no-users") from None
        raise


def finish(client: Client, begun: Begun, users: Users) -> None:
    with _under_way("all keys were written"):
        if begun.with_users and ROOT not in users.users[SHARED].roles and ROOT in client.users().users[SHARED].roles:
            client.change_users("revoke_role", SHARED, ROOT)
        for lease in begun.marks:  # any user may revoke a lease without keys
            with suppress(LeaseLost):
                client.revoke(lease)


@contextmanager
def _under_way(how_far: str) -> Iterator[None]:
    try:
        yield
    except (Unavailable, OutcomeUnknown) as error:  # the first would mean that nothing was changed
        raise OutcomeUnknown(f"{error}; {how_far}: run the same command again to finish") from None


def give_up(client: Client) -> bool:
    """Returns whether one was unfinished. Its keys stay."""
    with suppress(LeaseLost):
        if client.lease_info(RESTORE_LEASE):
            client.revoke(RESTORE_LEASE)
            return True
    return False
