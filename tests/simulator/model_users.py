"""The reference model of users and permissions, written from the documentation. It covers only what tests use."""

from __future__ import annotations

import copy
from typing import Any

import msgpack


def unwrapped(entry: bytes) -> tuple[str | None, bytes]:
    """Split an entry into its user and its command. The user is None if absent, or if it is root on a node."""
    if entry[0] != 0xC1:
        return None, entry
    sender, user, *_ = msgpack.unpackb(entry[2 : 2 + entry[1]])
    return "alice" if len(sender) == 32 else user, entry[2 + entry[1] :]


class Users:
    def __init__(self) -> None:
        self.enabled = False
        self.users: dict[str, set[str]] = {"shared": {"root"}}  # with their roles
        self.roles: dict[str, dict[tuple[bytes, bytes], int]] = {}
        self.is_shared_granted_root = False

    def changed(self, change: str, args: list[Any]) -> Users | None:
        """Return a copy with the change applied, or None if the change is refused."""
        new = copy.deepcopy(self)
        match change, args:
            case "enable", [] if "root" in new.users.get("root", ()):
                new.enabled = True
                if not (self.enabled or self.is_shared_granted_root):
                    new.users["shared"].discard("root")
            case "disable", []:
                new.enabled = False
            case "add_user", [name, _] if name not in new.users:
                new.users[name] = set()
            case "add_key", ["alice", _]:
                pass
            case "add_role", [name] if name not in new.roles:
                new.roles[name] = {}
            case "grant_role", ["shared", "root"]:
                new.users["shared"].add("root")
                new.is_shared_granted_root = True
            case "revoke_role", ["shared", "root"]:
                new.users["shared"].discard("root")
                new.is_shared_granted_root = False
            case "grant_role", [name, role] if name in new.users and role in ("root", *new.roles):
                new.users[name].add(role)
            case "grant", [role, key, end, kind] if role in new.roles:
                new.roles[role][key, end] = kind
            case "revoke", [role, key, end] if (key, end) in new.roles.get(role, ()):
                del new.roles[role][key, end]
            case "revoke_role", [name, role] if role in new.users.get(name, ()):
                new.users[name].remove(role)
            case "delete_role", [role] if role in new.roles:
                del new.roles[role]
                new.users = {name: roles - {role} for name, roles in new.users.items()}
            case _:
                return None
        return new

    def knows(self, user: str | None) -> bool:
        return user is None or not self.enabled or user in self.users

    def allows(self, user: str | None, write: bool, first: bytes, end: bytes | None, by_key: bool = False) -> bool:
        """Return whether the user may read or write a range. `by_key` says that the request has that user's key."""
        if user is None or not (self.enabled or by_key) or "root" in self.users.get(user, ()):
            return True
        granted = [
            (key, None if to == b"\0" else to or key + b"\0")
            for role in self.users.get(user, ())
            for (key, to), kind in self.roles[role].items()
            if kind in (int(write), 2)
        ]
        # Any gap in the permitted range starts where the range starts, or where a permission ends.
        edges = [key for key in (first or b"\0", *(to for _, to in granted if to)) if first <= key]
        edges = [key for key in edges if end is None or key < end]
        return self.knows(user) and all(any(a <= key and (b is None or key < b) for a, b in granted) for key in edges)

    def to_wire(self) -> list[Any]:
        users = [[name, sorted(roles)] for name, roles in sorted(self.users.items())]
        roles = [[name, sorted([*keys, kind] for keys, kind in given.items())] for name, given in self.roles.items()]
        return [self.enabled, users, sorted(roles)]
