"""Brings a backup's users and roles back: before its keys, so that those are never open to everybody."""

from __future__ import annotations

from food.client.client import Client
from food.client.users import ROOT, SHARED, Users
from food.shared.codec import pack

KEPT = "the cluster has users or roles of its own, and keeps them: those of the backup were not restored"


def _meanwhile(saved: Users) -> Users:
    """Whoever restores from another machine has the shared key, and must not be locked out before the end."""
    shared = saved.users[SHARED]
    return saved._replace(users=saved.users | {SHARED: shared._replace(roles=sorted({*shared.roles, ROOT}))})


def begin(client: Client, saved: Users) -> bool:
    """Returns whether `finish` must follow the keys. A restore that was interrupted goes on."""
    present = client.users()
    if not present.empty and present not in (saved, _meanwhile(saved)):
        return False
    if present.empty:
        client.change_users("load", pack(_meanwhile(saved).for_loading()))
    return True


def finish(client: Client, saved: Users) -> None:
    if ROOT not in saved.users[SHARED].roles and ROOT in client.users().users[SHARED].roles:
        client.change_users("revoke_role", SHARED, ROOT)
