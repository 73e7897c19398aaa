"""`foodctl user`, `role` and `auth`: manage users, their client keys, roles, and authentication."""

from __future__ import annotations

import argparse
import errno
import os
import sys
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from food.client.errors import Refused
from food.client.text import display_text
from food.client.users import KINDS, ROOT, SHARED, TO_END, Permission, User, Users, prefix_range_end
from food.foodctl.backups.file import json_field
from food.foodctl.interface import (
    STANDARD_STREAM,
    after_change,
    argument_bytes,
    make_client,
    print_result,
    standard_input,
)
from food.foodctl.messages import warn
from food.shared.files.text_file import UnreadableFile, decode_text, read_bytes
from food.shared.security import passwords

KEY_ID_BYTES = 6
PASSWORD_FILE_BYTES_MAX = 4 * passwords.PASSWORD_BYTES_MAX + 16  # as UTF-32, with a line end
SHARED_IS_ROOT = (
    f"the clients' shared key and the group food can still do everything: foodctl user revoke-role {SHARED} {ROOT}"
    " prevents that"
)
NO_PASSWORD_FILE = (
    "there is no such password file in this directory. A password itself is never an argument, where every local user"
    " could read it: give --password-file FILE, or - for standard input, or omit the option to be prompted"
)
EXAMPLES = {
    "user": "user list",
    "user show": "user show patroni",
    "user add": "user add patroni --password-file patroni.password",
    "user delete": "user delete patroni",
    "user passwd": "user passwd patroni",
    "user grant-role": "user grant-role patroni patroni",
    "user revoke-role": "user revoke-role shared root",
    "user revoke-key": "user revoke-key billing 5f0c2a91e3b7",
    "role": "role list",
    "role show": "role show patroni",
    "role add": "role add patroni",
    "role delete": "role delete patroni",
    "role grant": "role grant patroni readwrite /service/ --prefix",
    "role revoke": "role revoke patroni /service/ --prefix",
    "auth": "auth status",
}

Verb = Callable[..., argparse.ArgumentParser]


def add_parsers(group: Callable[[str, str], Verb]) -> None:
    """Add the argument parsers of `foodctl user`, `role` and `auth`.

    `group(name, help)` adds one such command, and returns a function that adds a subcommand to it.
    """
    verb = group("user", "Manages users. Permissions apply after `foodctl auth enable`.")
    verb("list", do_user_list, "Prints each user with its roles.")
    verb("show", do_user_show, "Shows a user's roles, client keys and permissions.").add_argument(
        "user", help="the user's name"
    )
    for name, run, text in (
        ("add", do_user_add, "Adds a user, and asks for its password."),
        ("passwd", do_user_passwd, "Sets a user's password. Changing it invalidates the user's login tokens."),
    ):
        subparser = verb(name, run, text)
        subparser.add_argument("user", help="the user's name")
        how = subparser.add_mutually_exclusive_group()
        how.add_argument(
            "--password-file",
            metavar="FILE",
            help="read the password from this file instead of prompting; - reads standard input",
        )
        how.add_argument(
            "--no-password",
            action="store_true",
            help="give the user no password; it authenticates with a client key or a certificate",
        )
    verb(
        "delete",
        _change_handler("delete_user", "user"),
        "Deletes a user, and revokes its client keys and login tokens.",
    ).add_argument("user", help="the user's name")
    for name, text in (("grant-role", "Grants a role to a user."), ("revoke-role", "Revokes a role from a user.")):
        subparser = verb(name, _change_handler(name.replace("-", "_"), "user", "role"), text)
        subparser.add_argument("user", help="the user's name")
        subparser.add_argument("role", help="the role's name")
    subparser = verb("revoke-key", do_user_revoke_key, "Revokes a key created by `foodctl client-key --user`.")
    subparser.add_argument("user", help="the user's name")
    subparser.add_argument("key", help="the key's ID, as shown by `foodctl user show` and in the key file's first line")

    verb = group("role", "Manages roles: what their users may read and write. The role root may do everything.")
    verb("list", do_role_list, "Prints the names of all roles.")
    verb("show", do_role_show, "Shows a role's permissions.").add_argument("role", help="the role's name")
    verb("add", _change_handler("add_role", "role"), "Adds a role with no permissions.").add_argument(
        "role", help="the role's name"
    )
    verb(
        "delete", _change_handler("delete_role", "role"), "Deletes a role and revokes it from its users."
    ).add_argument("role", help="the role's name")
    for name, run, text in (
        ("grant", do_role_grant, "Allows a role to read or write a key, or a range of keys."),
        ("revoke", do_role_revoke, "Revokes a permission, and cancels the watches that needed it."),
    ):
        subparser = verb(name, run, text)
        subparser.add_argument("role", help="the role's name")
        if name == "grant":
            subparser.add_argument(
                "access", choices=KINDS, help="whether the role may read the keys, write them, or both"
            )
        subparser.add_argument("key", help="a single key, or the prefix or first key of a range")
        how = subparser.add_mutually_exclusive_group()
        how.add_argument("--prefix", action="store_true", help="apply to all keys with the prefix KEY")
        how.add_argument("--to", metavar="END", help="apply to all keys from KEY up to, but not including, END")
        how.add_argument("--from-key", action="store_true", help="apply to KEY and all keys that sort after it")

    verb = group("auth", "Enables or disables authentication. The system's root user on a node can always do that.")
    verb("status", do_auth_status, "Shows whether authentication is enabled.")
    verb("enable", do_auth_enable, "Enables authentication. Adds the user root, without a password, if there is none.")
    verb("disable", do_auth_disable, "Disables authentication: every client that connects may do everything.")


def _change(options: argparse.Namespace, change: str, *args: Any) -> int:
    with make_client(options) as client:
        client.change_users(change, *args)
    print_result(options, "OK", {"done": True})
    return 0


def _change_handler(change: str, *names: str) -> Callable[[argparse.Namespace], int]:
    """Return a command handler that sends the cluster one change to its users or roles, such as "add_role".

    `names` lists the command-line options whose values are the change's arguments.
    """
    return lambda options: _change(options, change, *(_name(getattr(options, name)) for name in names))


def _name(text: str) -> str:
    """Return a user or role name unchanged, or raise ValueError if it is not valid UTF-8."""
    try:
        text.encode()
    except UnicodeError:
        raise ValueError(
            f"{display_text(argument_bytes(text))} is not UTF-8: user and role names must be valid UTF-8"
        ) from None
    return text


def _fetch_users(options: argparse.Namespace) -> Users:
    with make_client(options) as client:
        return client.users()


# --- Users ---


def do_user_list(options: argparse.Namespace) -> int:
    users = sorted(_fetch_users(options).users.items())
    lines = [f"{name}  {', '.join(user.roles)}".rstrip() for name, user in users]
    print_result(options, lines, {"users": [_user_fields(*user) for user in users]})
    return 0


def _user_fields(name: str, user: User) -> dict[str, Any]:
    return {"user": name, "roles": user.roles, "password": bool(user.password), "keys": [*map(key_id, user.keys)]}


def _user(table: Users, name: str) -> User:
    if name not in table.users:
        raise Refused(f"there is no user {name!r}: foodctl user list shows them")
    return table.users[name]


def do_user_show(options: argparse.Namespace) -> int:
    table = _fetch_users(options)
    user = _user(table, options.user)
    fields = _user_fields(options.user, user)
    permissions = sorted({one for role in user.roles for one in table.roles.get(role, ())})
    may = ["everything"] if ROOT in user.roles else [*map(_permission_text, permissions)] or ["nothing"]
    lines = [
        f"roles     {', '.join(user.roles) or 'none'}",
        f"password  {'yes' if user.password else 'none'}",
        f"keys      {'the shared one' if options.user == SHARED else ', '.join(fields['keys']) or 'none'}",
        *(f"may       {text}" for text in may),
    ]
    print_result(options, lines, fields | {"permissions": [*map(_permission_fields, permissions)]})
    return 0


def do_user_add(options: argparse.Namespace) -> int:
    name, colon, _ = _name(options.user).partition(":")
    if colon and not options.no_password:
        raise ValueError(
            f"NAME:PASSWORD is not supported, because `user list` would show the password: give only {name!r}."
            " For a name with a colon, give --no-password, and then run `foodctl user passwd`"
        )
    password = _password(options)
    return _change(options, "add_user", options.user, password and passwords.hash_password(password))


def do_user_passwd(options: argparse.Namespace) -> int:
    """Set a user's password.

    Setting the same password again, as configuration management tools do, keeps the user's logins valid, unless it
    replaces a bcrypt hash imported from etcd.
    """
    name, password = _name(options.user), _password(options)
    user = _fetch_users(options).users.get(name)
    if (
        password
        and user
        and not passwords.is_bcrypt(user.password)
        and passwords.verify_password(password, user.password)
    ):
        print_result(options, "OK", {"done": True})
        return 0
    return _change(options, "set_password", name, password and passwords.hash_password(password))


def _password(options: argparse.Namespace) -> bytes:
    """Read the password from a file or a prompt. Return b"" with --no-password.

    A password is never an argument, because every local user could read it there.
    """
    if options.no_password:
        return b""
    password = _read_password(options.password_file) if options.password_file else _prompt_for_password(options.user)
    if not 0 < len(data := argument_bytes(password)) <= passwords.PASSWORD_BYTES_MAX or "\n" in password:
        raise ValueError(
            f"the password must be one line of 1 to {passwords.PASSWORD_BYTES_MAX} bytes; to set none, give"
            " --no-password"
        )
    if password != password.strip():
        warn(
            "the password begins or ends with a blank, which is part of the password: if that is unintended, "
            "run foodctl user passwd"
        )
    return data


def _read_password(path: str) -> str:
    try:
        if path == STANDARD_STREAM:
            data = standard_input().read(PASSWORD_FILE_BYTES_MAX + 1)
        else:
            data = read_bytes(path, PASSWORD_FILE_BYTES_MAX, pipe=True)[0]
        return decode_text(data).rstrip("\n")
    except UnreadableFile as error:
        if error.errno == errno.ENOENT and "/" not in path:  # --password is short for --password-file
            raise ValueError(NO_PASSWORD_FILE) from None
        raise ValueError(f"the password cannot be read from {path}: {error}") from None


def _prompt_for_password(user: str) -> str:
    from getpass import getpass  # other commands need not load it

    if not os.isatty(0):
        raise ValueError("there is no terminal to ask for a password: give --password-file or --no-password")
    try:
        password = getpass(f"Password of {display_text(argument_bytes(user))}: ", sys.stderr)
        if getpass("Repeat the password: ", sys.stderr) == password:
            return password
    except EOFError:
        raise ValueError("no password was typed: nothing was changed") from None
    raise ValueError("the two passwords differ: nothing was changed")


def key_id(public: bytes) -> str:
    return public[:KEY_ID_BYTES].hex()


def do_user_revoke_key(options: argparse.Namespace) -> int:
    keys = _user(_fetch_users(options), options.user).keys
    wanted = [key for key in keys if options.key.lower() in (key_id(key), key.hex())]
    if len(wanted) != 1:
        has = ", ".join(key.hex() if wanted else key_id(key) for key in keys) or "none"
        raise Refused(
            f"{options.key} does not identify exactly one client key of {options.user}, whose keys are: {has}"
        )
    return _change(options, "remove_key", options.user, wanted[0])


# --- Roles ---


def do_role_list(options: argparse.Namespace) -> int:
    names = sorted({ROOT, *_fetch_users(options).roles})
    print_result(options, names, {"roles": names})
    return 0


def do_role_show(options: argparse.Namespace) -> int:
    roles = {ROOT: [], **_fetch_users(options).roles}
    if options.role not in roles:
        raise Refused(f"there is no role {options.role!r}: foodctl role list shows them")
    permissions = roles[options.role]
    lines = ["everything"] if options.role == ROOT else [*map(_permission_text, permissions)] or ["nothing"]
    print_result(options, lines, {"role": options.role, "permissions": [*map(_permission_fields, permissions)]})
    return 0


def _permission_text(permission: Permission) -> str:
    """Format a permission in the argument syntax of `foodctl role grant`."""
    key, end, kind = permission
    if (key, end) == (TO_END, TO_END):
        return f"{KINDS[kind]} '' --prefix"
    how = (
        " --from-key"
        if end == TO_END
        else " --prefix"
        if end == prefix_range_end(key)
        else f" --to {display_text(end)}"
    )
    return f"{KINDS[kind]} {display_text(key)}{how if end else ''}"


def _permission_fields(permission: Permission) -> dict[str, str]:
    return {
        "access": KINDS[permission.kind],
        **json_field("key", permission.key),
        **json_field("range_end", permission[1]),
    }


def _range(options: argparse.Namespace) -> tuple[bytes, bytes]:
    """Return the (key, range end), in etcd's encoding, that KEY and --prefix, --to or --from-key select."""
    key = argument_bytes(options.key)
    if options.to == "" or not (key or options.prefix or options.from_key or options.to):
        raise ValueError("a key or range end cannot be empty: write '' --prefix for all keys")
    end = prefix_range_end(key) if options.prefix else TO_END if options.from_key else argument_bytes(options.to or "")
    return key or TO_END, end  # TO_END is also the smallest key


def do_role_grant(options: argparse.Namespace) -> int:
    key, end = _range(options)
    if b"*" in key + end and not options.prefix:  # wildcards.py covers prefixes
        warn("* is not a wildcard: for all keys that begin with KEY, leave the * out and give --prefix")
    elif not end and key.endswith(b"/"):
        warn(
            f"this permission covers only the one key {display_text(key)}: add --prefix for all keys that begin with it"
        )
    return _change(options, "grant", _name(options.role), key, end, KINDS.index(options.access))


def do_role_revoke(options: argparse.Namespace) -> int:
    return _change(options, "revoke", _name(options.role), *_range(options))


# --- Enabling and disabling authentication ---


def do_auth_status(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        enabled = client.users_on()
    print_result(
        options,
        "authentication is enabled" if enabled else "authentication is disabled: every client may do everything",
        {"enabled": enabled},
    )
    return 0


def do_auth_enable(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        table, added = client.users(), f"the user {ROOT} was added"
        if ROOT not in table.users:
            client.change_users("add_user", ROOT, b"")
            with after_change(f"{added}: run foodctl user grant-role {ROOT} {ROOT}, and then this command again"):
                client.change_users("grant_role", ROOT, ROOT)
            warn(
                f"added the user {ROOT} without a password: foodctl user passwd {ROOT} lets it log in "
                "through etcd's API"
            )
        with nullcontext() if ROOT in table.users else after_change(f"{added}: run the same command again"):
            client.change_users("enable")
    if ROOT in table.users[SHARED].roles:
        warn(SHARED_IS_ROOT)
    print_result(options, "authentication is enabled", {"enabled": True})
    return 0


def do_auth_disable(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        client.change_users("disable")
    print_result(options, "authentication is disabled: every client may do everything", {"enabled": False})
    return 0
