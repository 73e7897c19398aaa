"""Users and roles, as the servers show them to the role root."""

from __future__ import annotations

from typing import Any, NamedTuple

from food.client.errors import ProtocolError

ROOT = "root"  # the role that may do everything, and the user who must have it while users are on
SHARED = "shared"  # the built-in user: whoever has the clients' shared key, or is in the group food
KINDS = ("read", "write", "readwrite")  # by `Permission.kind`
TO_END = b"\0"


class Permission(NamedTuple):
    """As etcd has it."""

    key: bytes
    range_end: bytes  # b"": that key alone. TO_END: all keys from there on
    kind: int


class User(NamedTuple):
    password: bytes  # a hash; b"" if there is none
    roles: list[str]
    keys: list[bytes]  # public ones


class Users(NamedTuple):
    enabled: bool
    users: dict[str, User]
    roles: dict[str, list[Permission]]

    @property
    def empty(self) -> bool:
        return self == NO_USERS

    def with_shared_as_root(self, is_root: bool) -> Users:
        """Return a copy in which the shared key has the role root, or lacks it."""
        shared = self.users[SHARED]
        roles = {*shared.roles, ROOT} if is_root else {*shared.roles} - {ROOT}
        return self._replace(users=self.users | {SHARED: shared._replace(roles=sorted(roles))})

    def for_loading(self) -> list[Any]:
        """What the change `load` takes, once it is packed."""
        users = [[name, user.password, 0, user.roles, user.keys] for name, user in self.users.items()]
        return [self.enabled, 1, users, [[name, permissions] for name, permissions in self.roles.items()]]


NO_USERS = Users(False, {SHARED: User(b"", [ROOT], [])}, {})


def parse_users(answer: Any) -> Users:
    """Raises ProtocolError."""
    match answer:
        case [bool(enabled), int(), [*users], [*roles]]:
            return Users(enabled, {SHARED: NO_USERS.users[SHARED], **dict(map(_user, users))}, dict(map(_role, roles)))
    raise ProtocolError("this is no table of users and roles")


def _user(user: Any) -> tuple[str, User]:
    match user:
        case [str(name), bytes(password), int(), [*roles], [*keys]] if _all(str, roles) and _all(bytes, keys):
            return name, User(password, roles, keys)
    raise ProtocolError("the table of users has something else than a user")


def _role(role: Any) -> tuple[str, list[Permission]]:
    match role:
        case [str(name), [*permissions]]:
            return name, [*map(_permission, permissions)]
    raise ProtocolError("the table of users has something else than a role")


def _permission(permission: Any) -> Permission:
    match permission:
        case [bytes(key), bytes(range_end), 0 | 1 | 2 as kind]:
            return Permission(key, range_end, int(kind))
    raise ProtocolError("a role has something else than a permission")


def _all(kind: type, values: list[Any]) -> bool:
    return all(type(value) is kind for value in values)


def prefix_range_end(prefix: bytes) -> bytes:
    """The `range_end` for all keys with this prefix."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else TO_END
