"""Convert users and roles to and from a snapshot's auth buckets.

What etcd cannot represent is kept in a separate bucket of food's own.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from food.etcd_snapshot import records
from food.etcd_snapshot.pages import CorruptFile
from food.etcd_snapshot.records import as_bytes, as_number, fields, pack_fields

BUILT_IN = "shared"  # food's user for the clients' shared key
BCRYPT = b"$2"  # the prefix of bcrypt hashes, the only kind that etcd verifies


class User(NamedTuple):
    password: bytes  # as bcrypt hashes it; empty if there is none
    roles: list[bytes]


class Permission(NamedTuple):
    kind: int  # 0: read, 1: write, 2: both
    key: bytes
    end: bytes  # empty: only that key; b"\0": up to the last key


class Auth(NamedTuple):
    """Users, roles and the authentication switch, as etcd represents them."""

    enabled: bool
    users: dict[bytes, User]
    roles: dict[bytes, list[Permission]]


def for_etcd(table: Sequence[Any]) -> Auth:
    """Convert food's user table from its wire format to etcd's representation.

    food's built-in user `shared`, which stands for the clients' shared key, is dropped.
    A user whose password hash etcd cannot verify gets no password, so nobody can log in with one as that user.
    """
    enabled, _, users, roles = table
    return Auth(
        enabled,
        {
            name.encode(): User(password if password.startswith(BCRYPT) else b"", sorted(map(str.encode, held)))
            for name, password, _, held, _ in users
            if name != BUILT_IN
        },
        {name.encode(): [Permission(kind, key, end) for key, end, kind in given] for name, given in roles},
    )


def buckets(auth: Auth) -> Iterator[tuple[bytes, dict[bytes, bytes]]]:
    """Yield (bucket name, records by key) for etcd's auth, user and role buckets."""
    yield records.AUTH, {records.AUTH_ENABLED: bytes([auth.enabled]), records.AUTH_REVISION: (1).to_bytes(8)}
    # Write empty options (field 4), without "no password". Otherwise etcd would not let root set a password.
    yield (
        records.USERS,
        {
            name: pack_fields((1, name), (2, user.password), *((3, role) for role in user.roles), (4, b""))
            for name, user in auth.users.items()
        },
    )
    yield (
        records.ROLES,
        {
            name: pack_fields((1, name), *((2, pack_fields((1, kind), (2, key), (3, end))) for kind, key, end in given))
            for name, given in auth.roles.items()
        },
    )


def user_of(found: list[records.Field]) -> User:
    """Build a User from the protobuf fields of an etcd user record.

    The password is dropped if the "no password" option is set: etcd 3.4 stores one anyway, but refuses it at login.
    """
    has_none = dict(fields(as_bytes(dict(found).get(4, b"")))).get(1)
    roles = [as_bytes(role) for number, role in found if number == 3]
    return User(b"" if has_none else as_bytes(dict(found).get(2, b"")), roles)


def role_of(found: list[records.Field]) -> list[Permission]:
    permissions = []
    for one in (dict(fields(as_bytes(record))) for number, record in found if number == 2):
        if (kind := as_number(one.get(1, 0))) not in (0, 1, 2):
            raise CorruptFile("a role in the snapshot has a permission whose type is not read, write or readwrite")
        permissions.append(Permission(kind, as_bytes(one.get(2, b"")), as_bytes(one.get(3, b""))))
    return permissions
