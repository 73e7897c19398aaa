"""The rows of the audit trail that `foodctl history` shows, and their words. food/core/state/audit.py derives them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any, NamedTuple

from food.conditions.timeline import AT_MS_MAX

DELETION = "delete_range"
# By action. The actions are stored and appear in JSON, so they must not change.
WORDS = {
    DELETION: "deleted {keys} after revision {revision}",
    "enable": "enabled authentication",
    "disable": "turned authentication off",
    "add_user": "added the user {name}",
    "delete_user": "deleted the user {name}",
    "set_password": "changed the password of the user {name}",
    "add_key": "gave the user {name} a client key",
    "remove_key": "revoked a client key of the user {name}",
    "grant_role": "granted the role {role} to the user {name}",
    "revoke_role": "revoked the role {role} from the user {name}",
    "add_role": "added the role {name}",
    "delete_role": "deleted the role {name}",
    "grant": "granted a permission to the role {name}",
    "revoke": "revoked a permission from the role {name}",
    "load": "replaced all users and roles",
    "add_member": "added the member {name}",
    "remove_member": "removed the member {name}",
    "import_begin": "began to restore {keys} into the empty store",
    "import_end": "finished the restore",
    "import_give_up": "gave the restore up",
    "replace_begin": "began a restore that replaces all keys with {keys}, after revision {revision}",
    "replace_end": "finished the restore",
    "replace_give_up": "gave the restore up",
    "partial_restore": "began to restore up to {keys} after revision {revision}",
}
RESTORE_OPS = ("import_begin", "import_end", "import_give_up", "replace_begin", "replace_end", "replace_give_up")
STAMPED_OPS = frozenset({"auth", "notice", "partial_restore", *RESTORE_OPS})


class Act(NamedTuple):
    """One administrative act. It has no key, range or password hash."""

    entry: int  # its index in the log
    at_ms: int  # when the primary accepted it, in Unix time by that node's clock
    epoch: int
    user: str  # "" if the client named none
    host: str  # a node's name, or the client's address
    revision: int  # the store's, just before the act
    action: str  # a key of WORDS, or a word of a later release
    name: str = ""  # the user, role or node that it changed
    role: str = ""  # that was granted to the user `name`, or revoked
    keys: int = 0  # how many it deleted or restores


FIELD_TYPES = [int, int, int, str, str, int, str, str, str, int]


def may_be_act(op: str, args: Sequence[Any]) -> bool:
    """Return whether a well-formed command may get a row, and so needs its time and its client's host."""
    if op != "txn":
        return op in STAMPED_OPS
    for step in chain(args[1], args[2]):  # every transaction passes here, and `any` would be slower
        if (step[0] == "del" and len(step) == 3) or (step[0] == "txn" and may_be_act("txn", step[1:])):
            return True
    return False


def parse_acts(rows: object) -> list[Act]:
    """Return the acts in a list of rows, or raise ValueError. Additional fields are ignored."""
    if isinstance(rows, list) and all(map(_is_act, rows)):
        return [Act(*row[: len(FIELD_TYPES)]) for row in rows]
    raise ValueError("invalid audit trail: expected a list of acts with all their fields")


def _is_act(row: object) -> bool:
    return isinstance(row, list) and [*map(type, row[: len(FIELD_TYPES)])] == FIELD_TYPES and 0 <= row[1] < AT_MS_MAX


def describe_act(act: Act) -> str:
    """Return who did what, such as "the user 'root' on n1 deleted 2 keys after revision 7"."""
    who = f"the user {act.user!r}" if act.user else "a client without a user"
    what = WORDS.get(act.action, "did {action}").format(
        action=act.action,
        name=repr(act.name),
        role=repr(act.role),
        keys="1 key" if act.keys == 1 else f"{act.keys:,} keys",
        revision=act.revision,
    )
    return f"{who} on {act.host} {what}"
