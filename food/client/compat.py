"""Derive codes from the message texts of released daemons, which send no codes.

This is the only place where a client, the gateway or foodctl matches message texts. The texts here are those of food
0.3.0 and older, so they must not follow a rewording of today's messages.
"""

from __future__ import annotations

import re
from dataclasses import replace

from food.conditions.catalog import Code
from food.conditions.entry import Kind
from food.conditions.refusals import Reason
from food.shared.wire.status import MemberStatus, NodeStatus

_STATES = {"primary": Code.PRIMARY, "in sync": Code.IN_SYNC, "catching up": Code.CATCHING_UP}
_SECRET_CHANGED = "has changed: a node that starts now could not talk to the others"
_CODES_BY_KIND: dict[str, Code] = {
    Kind.DIFFERS: Code.PEERS_DIVERGED,
    Kind.QUOTA: Code.QUOTA_REACHED,
    Kind.IMPORT: Code.IMPORT_UNFINISHED,
    Kind.RESTORE: Code.RESTORE_UNFINISHED,
    Kind.BACKUP: Code.BACKUP_FAILED,
    Kind.MEMORY: Code.LOW_MEMORY,
    Kind.SPACE: Code.NO_SPACE,
    Kind.INODES: Code.FEW_INODES,
}
_REASONS = (
    ("too_large", r"key of .*", Reason.KEY_SIZE),
    ("too_large", r"value of .*", Reason.VALUE_SIZE),
    ("too_large", r".*do it in parts", Reason.CHANGED_KEYS),
    ("bad_request", r".* is written twice in one transaction", Reason.DUPLICATE_KEY),
    ("bad_request", r"a (query|command) is .*", Reason.UNKNOWN_OPERATION),
)


def refusal_reason(code: str, text: str) -> str:
    """Derive an error's reason code from its `code` and message `text`, for old daemons that send no reason.

    Return "" if the message matches no known reason.
    """
    return next((reason.value for status, form, reason in _REASONS if status == code and re.fullmatch(form, text)), "")


def refusal_detail(code: str, text: str) -> str:
    """Derive an error's detail code from its `code` and message `text`, for old daemons that send no detail.

    The only such detail is that the role root is needed. Return "" for any other error.
    """
    return Reason.NEEDS_ROOT.value if code == "denied" and text.endswith(" needs the role root for this") else ""


def add_status_codes(status: NodeStatus) -> NodeStatus:
    """Return the status with the codes and flags that food 0.3.0 and older omit, derived from its texts.

    A current daemon's status may need this too, because it relays the health conditions of older peers without codes.
    """
    status = replace(status, members=tuple(_add_member_codes(member, status) for member in status.members))
    if status.why_code is Code.UNSPECIFIED:
        status = replace(status, why_code=_STATES.get(status.why or "", Code.UNSPECIFIED))
    if status.plaintext is None and status.keys:
        status = replace(status, plaintext=status.keys.startswith("PLAINTEXT"))
    return status


def _add_member_codes(member: MemberStatus, status: NodeStatus) -> MemberStatus:
    if member.troubles:
        codes = tuple(_trouble_code(one.code, one.kind, one.text) for one in member.conditions)
        member = replace(member, trouble_codes=codes)
    if "state_code" in member.received:
        return member
    former = next((row for row in status.members if (row.renamed_to, row.store) == (member.node, member.store)), None)
    advice = member.state.removeprefix(f"{former.state}; ") if former else ""
    return replace(member, state_code=_STATES.get(member.state, Code.UNSPECIFIED), advice=advice)


def predates_codes(status: NodeStatus) -> bool:
    """Return whether the status lists members without state codes, as food 0.3.0 and older do."""
    return any("state_code" not in member.received for member in status.members)


def reports_changed_secret(food_state: str) -> bool:
    """Return whether the text of a node's food-state node attribute reports that the cluster secret has changed.

    Released daemons do not set the attribute food-secret, so this text is the only sign.
    """
    return _SECRET_CHANGED in food_state


def _trouble_code(code: Code, kind: Kind, text: str) -> Code:
    if code is not Code.UNSPECIFIED:
        return code
    return Code.SECRET_CHANGED if _SECRET_CHANGED in text else _CODES_BY_KIND.get(kind, code)
