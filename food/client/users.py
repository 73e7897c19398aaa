"""The users, roles and permissions that `Client.users` returns, and their parser."""

from __future__ import annotations

from typing import Any, NamedTuple

from food.client.errors import ProtocolError

ROOT = "root"  # the role with all permissions, and the user that must have it while authentication is on
SHARED = "shared"  # the built-in user for clients that use the shared key or are in the group food
KINDS = ("read", "write", "readwrite")  # indexed by `Permission.kind`
TO_END = b"\0"
CHANGES: dict[str, list[type]] = {  # the types of each change's arguments, as in wire-protocol.md
    "enable": [],
    "disable": [],
    "add_user": [str, bytes],
    "delete_user": [str],
    "set_password": [str, bytes],
    "add_key": [str, bytes],
    "remove_key": [str, bytes],
    "grant_role": [str, str],
    "revoke_role": [str, str],
    "add_role": [str],
    "delete_role": [str],
    "grant": [str, bytes, bytes, int],
    "revoke": [str, bytes, bytes],
    "load": [bytes],
}


class Permission(NamedTuple):
    """A role's access to a key or a key range, as in etcd.

    Attributes:
        key: The key, or the start of the range.
        range_end: The exclusive end of the range. Empty selects `key` alone, and `TO_END` all keys from `key` on.
        kind: 0 for read, 1 for write, 2 for both.
    """

    key: bytes
    range_end: bytes
    kind: int


class User(NamedTuple):
    """A user's credentials and roles.

    Attributes:
        password: The password's hash, or empty if the user has no password.
        roles: The names of the user's roles.
        keys: The public keys that authenticate as this user.
    """

    password: bytes
    roles: list[str]
    keys: list[bytes]


class Users(NamedTuple):
    """All users and roles of a cluster.

    Attributes:
        enabled: Whether authentication is enabled.
        users: The users by name.
        roles: Each role's permissions, by role name.
        is_shared_granted_root: Whether an operator has granted the role root to the built-in user `shared`. Otherwise,
            that user loses the role when authentication is enabled.
    """

    enabled: bool
    users: dict[str, User]
    roles: dict[str, list[Permission]]
    is_shared_granted_root: bool = False

    @property
    def empty(self) -> bool:
        """Whether authentication is disabled, and there is no role and no user but the built-in one."""
        return self.with_shared_as_root(False) == NO_USERS.with_shared_as_root(False)

    @property
    def is_initial(self) -> bool:
        """Whether this is exactly the table of a new cluster, which a backup need not hold."""
        return self == NO_USERS

    @property
    def is_shared_root_by_default(self) -> bool:
        """Whether the built-in user `shared` has the role root although no operator has granted it."""
        return ROOT in self.users[SHARED].roles and not self.is_shared_granted_root

    def with_shared_as_root(self, is_root: bool) -> Users:
        """Return a copy in which the built-in user "shared" has the role root if `is_root`, and otherwise lacks it.

        That user stands for clients that use the cluster's shared key or are in the group food.
        """
        shared = self.users[SHARED]
        roles = {*shared.roles, ROOT} if is_root else {*shared.roles} - {ROOT}
        users = self.users | {SHARED: shared._replace(roles=sorted(roles))}
        return self._replace(users=users, is_shared_granted_root=is_root and self.is_shared_granted_root)

    def for_loading(self) -> list[Any]:
        """Return the users and roles as nested lists, in the format with which a restore loads them into a cluster."""
        generations = dict.fromkeys(self.users, 0) | {SHARED: int(self.is_shared_granted_root)}
        users = [[name, user.password, generations[name], user.roles, user.keys] for name, user in self.users.items()]
        return [self.enabled, 1, users, [[name, permissions] for name, permissions in self.roles.items()]]


NO_USERS = Users(False, {SHARED: User(b"", [ROOT], [])}, {})


def parse_users(reply: Any) -> Users:
    """Parse the server's table of users and roles. Raise ProtocolError if it is malformed."""
    match reply:
        case [bool(enabled), int(), [*users], [*roles]]:
            by_name = NO_USERS.users | dict(map(_user, users))
            # The built-in user never logs in, so its generation records the grant.
            is_granted = any(name == SHARED and generation for name, _, generation, _, _ in users)
            return Users(enabled, by_name, dict(map(_role, roles)), is_granted)
    raise ProtocolError("invalid reply: expected a table of users and roles")


def _user(user: Any) -> tuple[str, User]:
    match user:
        case [str(name), bytes(password), int(), [*roles], [*keys]] if _all(str, roles) and _all(bytes, keys):
            return name, User(password, roles, keys)
    raise ProtocolError("invalid reply: malformed user in the table of users and roles")


def _role(role: Any) -> tuple[str, list[Permission]]:
    match role:
        case [str(name), [*permissions]]:
            return name, [*map(_permission, permissions)]
    raise ProtocolError("invalid reply: malformed role in the table of users and roles")


def _permission(permission: Any) -> Permission:
    match permission:
        case [bytes(key), bytes(range_end), 0 | 1 | 2 as kind]:
            return Permission(key, range_end, int(kind))
    raise ProtocolError("invalid reply: malformed permission in a role")


def _all(kind: type, values: list[Any]) -> bool:
    return all(type(value) is kind for value in values)


def prefix_range_end(prefix: bytes) -> bytes:
    """Return the etcd-style `range_end` that selects all keys with this prefix."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else TO_END
