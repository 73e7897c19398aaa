"""The temporary grant of the role root to the shared key.

A restore loads the file's users before its keys. Those users may lock out the shared key, and with it a restore from
another machine. So that restore loads them with the role root for the shared key, and revokes the role when it ends.

Invariant: RESTORE_GRANT_LEASE is created before the role is granted, and revoked after the role is.
food/core/requests/restore_guard.py keeps other clients from revoking it earlier.
"""

from __future__ import annotations

import zmq

from food.client.client import Client
from food.client.endpoints import socket_for_keys
from food.client.errors import Unavailable
from food.client.keyring import LOCAL_WAIT_MS_MAX, request_keys
from food.client.target import Target
from food.client.users import ROOT, SHARED, Users

OUTSTANDING = (
    "the shared key and the group food may have the role root until this restore is finished, or aborted with"
    " foodctl restore --give-up"
)
REVOKED = "revoked the role root from the shared key and the group food: the unfinished restore had granted it"
UNRECORDED = (
    "the shared key and the group food have the role root. If an interrupted restore by food 0.2.0 or 0.3.0 granted"
    f" it, run foodctl user revoke-role {SHARED} {ROOT}"
)


def shared_is_root(users: Users) -> bool:
    return ROOT in users.users[SHARED].roles


def is_root_on_node(target: Target) -> bool:
    """Return whether this process runs as root on a node, and so has full access whatever users are defined.

    A restore then cannot lock itself out by loading the backup's users, and needs no temporary root role. With a key
    file, the result is False.
    """
    if target.key_file is not None:
        return False
    try:
        with zmq.Context() as context:
            keys = request_keys(context, socket_for_keys(target.endpoints, target.node_id), LOCAL_WAIT_MS_MAX)
    except Unavailable:
        return False
    return bool(keys and keys.proof)


def revoke(client: Client) -> bool:
    """Revoke the root role from the built-in user of the clients' shared key, and return whether it was revoked.

    In a cluster without other users or roles, that user has the role by default and keeps it.
    """
    present = client.users()
    if present.empty or not shared_is_root(present):
        return False
    client.change_users("revoke_role", SHARED, ROOT)
    return True
