"""Every exception that the client raises, and which one stands for which code of a server's reply.

An application usually wants to know one thing: may the write have been executed? `maybe_executed` answers that.
"""

from __future__ import annotations

from typing import Any

from food.client.compat import refusal_detail, refusal_reason
from food.shared.codec import short_repr


class FoodError(Exception):
    """The base of all exceptions here. `maybe_executed` says whether the request may have taken effect.

    `executed` is another name for it: True means "perhaps", never "certainly".
    """

    maybe_executed = executed = False
    code = ""  # the server's, if it refused the request
    reason = ""  # which of several causes with that code, such as "key_size"; WIRE.md lists them
    detail = ""  # narrows down the reason


class Unavailable(FoodError):
    """No primary answered in time. The request was not executed, and will not be."""


class OutcomeUnknown(FoodError):
    """The write was sent, but no answer says what became of it: it took effect once, still may, or never will."""

    maybe_executed = executed = True


class CompareFailed(FoodError):
    """What the write depended on has changed: `revision` is that key's revision now, 0 if it is absent."""

    def __init__(self, text: str, revision: int):
        super().__init__(text)
        self.revision = revision


class LeaseLost(FoodError):
    """The lease has ended, and its keys are gone. Nothing was written."""


class Taken(FoodError):
    """Somebody else had the lock for as long as you wanted to wait."""


class Compacted(FoodError):
    """The changes after the revision that a watch names are no longer known: read the keys anew, and watch from there.

    `revision` is the oldest one after which all changes are known. `everywhere` is true if no member could know
    more, as for a revision that this cluster has skipped.
    """

    def __init__(self, text: str, revision: int, everywhere: bool = False):
        super().__init__(text)
        self.revision, self.everywhere = revision, everywhere


class TooLarge(FoodError):
    """A key, value, request or answer exceeds the limit that the text names."""

    def __init__(self, text: str = "", reason: str = ""):
        super().__init__(text)
        self.reason = reason


class NoSpace(FoodError):
    """The store is at its quota, or the primary's disk is nearly full. Deletes work. The write was not executed."""


class PermissionDenied(FoodError):
    """Users are on, and this one may not do that. Nothing was executed."""


class BadRequest(FoodError):
    """The server, or this library before it sent anything, found the request malformed."""


class ProtocolError(FoodError):
    """The client does not understand the server's answer."""

    maybe_executed = executed = True  # perhaps: the answer does not tell


class OlderNode(ProtocolError):
    """The node that answered runs an older food, which does not know this request."""


class Refused(FoodError):
    """What is asked for is not possible now: the text says why, and names the remedy."""


class ListChanged(Refused):
    """The member list has changed since the caller read it: read it again."""


class Behind(Refused):
    """The store must catch up first. `entries` says how many log entries it lacks."""

    def __init__(self, text: str, entries: int):
        super().__init__(text)
        self.entries = entries


class Silent(Refused):
    """This member must answer first. It may be starting at this moment."""

    def __init__(self, text: str, node: str):
        super().__init__(text)
        self.node = node


class SessionLost(FoodError):
    """The servers have dropped the session. Applications never see this: retry.py opens another session, or raises
    OutcomeUnknown."""


# The codes that end a request (food/client/WIRE.md lists all codes). Some answers carry more than a text.
_BY_CODE: dict[str, type[FoodError]] = {
    "bad_request": BadRequest,
    "denied": PermissionDenied,
    "future": Refused,
    "lease_exists": Refused,
    "list_changed": ListChanged,
    "no_key": Refused,
    "no_lease": LeaseLost,
    "no_space": NoSpace,
    "order": SessionLost,
    "refused": Refused,
    "session": SessionLost,
    "too_large": TooLarge,
}


def error_from_reply(code: Any, text: str, fields: dict[Any, Any], endpoint: str) -> FoodError:
    """The exception for a reply that ends a request. `fields` come from the server, so they may hold anything."""
    error = _error_of(code, text or f"{endpoint} answered {short_repr(code)}, without a reason", fields, endpoint)
    error.code = code if isinstance(code, str) else ""
    reason, detail = fields.get("reason"), fields.get("detail")
    error.reason = reason if isinstance(reason, str) else refusal_reason(error.code, text)
    error.detail = detail if isinstance(detail, str) else refusal_detail(error.code, text)
    return error


def _error_of(code: Any, text: str, fields: dict[Any, Any], endpoint: str) -> FoodError:
    if code == "compare":
        revision = fields.get("revision")
        if type(revision) is int:
            return CompareFailed(text, revision)
        return ProtocolError(f"{endpoint} answered compare without a revision")
    if code == "behind":
        entries = fields.get("behind")
        return Behind(text, entries if type(entries) is int else 0)
    if code == "compacted":
        revision = fields.get("revision")
        return Compacted(text, revision if type(revision) is int else 0, fields.get("everywhere") == 1)
    if code == "refused" and isinstance(silent := fields.get("silent"), str):
        return Silent(text, silent)
    kind = _BY_CODE.get(code) if isinstance(code, str) else None
    return kind(text) if kind else ProtocolError(f"{endpoint} answered {short_repr(code)}: {text}")
