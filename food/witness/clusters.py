"""Add, list and remove the clusters of a running witness, through its local socket.

A cluster is two keys, `cluster/NAME` with its witness ID and `record/ID` with its record, and a user and a role that
are named like the ID. Invariant: a record is created only together with a new random ID, so it is never reset. Every
other step can be repeated, so an interrupted command is completed by running it again.
"""

from __future__ import annotations

import re
import secrets
from typing import Any, NamedTuple

from food.client.client import Client
from food.client.conditions import absent
from food.client.errors import Refused
from food.client.transaction import Delete, Put
from food.client.users import ROOT
from food.conditions.refusals import Reason
from food.shared.security.curve import public_key_of
from food.shared.security.encryption_keys import ClientKeys
from food.shared.security.witness_file import ID_BYTES
from food.shared.wire.witness import Record, unpack_record
from food.shared.wire.witness_requests import record_key
from food.witness.directory import Directory

NAME_PREFIX = b"cluster/"
VALID_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,63}", re.ASCII)
READ_WRITE = 2  # a permission's kind
DONE_ALREADY = (Reason.USER_EXISTS, Reason.ROLE_EXISTS, Reason.KEY_EXISTS)
GONE_ALREADY = (Reason.NO_SUCH_USER, Reason.NO_SUCH_ROLE)


class Added(NamedTuple):
    witness: str
    keys: ClientKeys
    is_new: bool


class Cluster(NamedTuple):
    name: str
    witness: str
    record: Record | None  # None if it is missing or unreadable


def add(client: Client, directory: Directory, name: str) -> Added:
    """Create a cluster with an empty record, unless it exists, and return its witness ID and its keys."""
    name_key, witness = _name_key(name), secrets.token_hex(ID_BYTES)
    if not client.users_on():
        _change_users(client, DONE_ALREADY, ("add_user", ROOT, b""), ("grant_role", ROOT, ROOT), ("enable",))
    is_new = bool(client.txn([absent(name_key)], [Put(name_key, witness), Put(record_key(witness), b"")]))
    witness = _find(client, name).witness
    keys = directory.cluster_keys(witness)
    _change_users(
        client,
        DONE_ALREADY,
        ("add_role", witness),
        ("grant", witness, record_key(witness), b"", READ_WRITE),
        ("add_user", witness, b""),
        ("grant_role", witness, witness),
        ("add_key", witness, public_key_of(keys.secret)),
    )
    return Added(witness, keys, is_new)


def remove(client: Client, name: str) -> Cluster:
    """Delete a cluster's user and record, and return what it was."""
    cluster = _find(client, name)
    _change_users(client, GONE_ALREADY, ("delete_user", cluster.witness), ("delete_role", cluster.witness))
    client.txn(then=[Delete(_name_key(name)), Delete(record_key(cluster.witness))])
    return cluster


def list_all(client: Client) -> list[Cluster]:
    values = {item.key: item.value for item in client.snapshot().items}
    return [
        _cluster(key.removeprefix(NAME_PREFIX).decode(), value.decode(), values.get(record_key(value.decode())))
        for key, value in values.items()
        if key.startswith(NAME_PREFIX)
    ]


def _find(client: Client, name: str) -> Cluster:
    if (row := client.get(_name_key(name))) is None:
        raise Refused(f"this witness has no cluster {name}: `food witness list` shows its clusters")
    record = client.get(record_key(row.text))
    return _cluster(name, row.text, record.value if record else None)


def _cluster(name: str, witness: str, record: bytes | None) -> Cluster:
    try:
        return Cluster(name, witness, None if record is None else unpack_record(record))
    except ValueError:
        return Cluster(name, witness, None)


def _name_key(name: str) -> bytes:
    if not VALID_NAME.fullmatch(name):
        rule = "must have 1 to 64 letters, digits, _, . and -, and begin with a letter or digit"
        raise ValueError(f"the cluster's name is {name!r}: {rule}")
    return NAME_PREFIX + name.encode()


def _change_users(client: Client, harmless: tuple[Reason, ...], *changes: tuple[Any, ...]) -> None:
    for change in changes:
        try:
            client.change_users(*change)
        except Refused as error:
            if error.reason not in harmless:
                raise
