"""The audit trail: who has changed users, roles or members, restored keys, or deleted a range of them.

Invariant: each such act has a row from AUDIT_VERSION on. The primary stamps the act's own entry with the time and the
client's host (callers.py), and applying that entry adds the row. So no failover can separate the two. The trail is a
record of the replicated state, and so is saved with the keys and sent in snapshots. No result depends on it.

It also keeps the last notice, with which foodctl tells the timeline why a node is about to stop serving.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgpack

from food.conditions.acts import DELETION, Act, parse_acts
from food.conditions.timeline import NOTICE_MS_MAX, Purpose
from food.core.state import imports, replacement
from food.core.state.callers import Stamp
from food.core.state.commands import NOTICE, PARTIAL_RESTORE, PARTS_MAX, InvalidCommand, has_types
from food.shared.wire.unpack import unpack_one

ACTS_MAX = 200  # and as many deletions, so that an application that deletes ranges all day displaces no other act
NODE_CHARS_MAX = 255


class Notice(NamedTuple):
    purpose: str
    node: str
    epoch: int  # this and the times are those of the primary that accepted it
    at_ms: int
    expires_ms: int


class Trail(NamedTuple):
    acts: tuple[Act, ...] = ()  # oldest first
    deletions: tuple[Act, ...] = ()
    notice: Notice | None = None

    def with_act(self, act: Act) -> Trail:
        if act.action == DELETION:
            return self._replace(deletions=(*self.deletions, act)[-ACTS_MAX:])
        return self._replace(acts=(*self.acts, act)[-ACTS_MAX:])

    def with_command(self, stamp: Stamp, index: int, revision: int, op: str, args: Sequence[Any], result: Any) -> Trail:
        """Return the trail after a stamped command has succeeded with `result`. `revision` is that before it."""
        act = Act(index, *stamp, revision, op)
        if op == NOTICE:
            purpose, node, lifetime_ms = args
            return self._replace(notice=Notice(purpose, node, stamp.epoch, stamp.at_ms, stamp.at_ms + lifetime_ms))
        if op == "txn":
            _, succeeded, results = result
            keys = _count_deleted(args[1 if succeeded else 2], results)
            return self.with_act(act._replace(action=DELETION, keys=keys)) if keys > 1 else self
        if op == "auth":
            change, change_args = args
            names: list[Any] = [arg for arg in change_args if type(arg) is str]  # keys and hashes are bytes
            return self.with_act(Act(index, *stamp, revision, change, *names))
        if op == imports.ABORT and result:  # it needs more commands
            return self
        keys_position = {PARTIAL_RESTORE: 0, imports.BEGIN: 1, replacement.BEGIN: 3}.get(op)
        return self.with_act(act if keys_position is None else act._replace(keys=args[keys_position]))

    def pack(self) -> bytes:
        packed: bytes = msgpack.packb(self)
        return packed

    @classmethod
    def unpack(cls, data: bytes) -> Trail:
        """Decode a packed trail. Raise ValueError if it is malformed."""
        match unpack_one(data, PARTS_MAX):
            case [acts, deletions, notice] if notice is None or has_types(notice, [str, str, int, int, int]):
                return cls(tuple(parse_acts(acts)), tuple(parse_acts(deletions)), notice and Notice(*notice))
        raise ValueError("the stored audit trail is damaged: expected [acts, deletions, notice]")


def check(op: str, args: Sequence[Any]) -> None:
    """Raise InvalidCommand if the arguments of a notice, or of the announcement of a partial restore, are invalid."""
    if op == PARTIAL_RESTORE:
        if args[0] < 0:
            raise InvalidCommand("bad_request", f"a restore of {args[0]} keys: the number must not be negative")
        return
    purpose, node, lifetime_ms = args
    if purpose not in [*Purpose] or not 0 < len(node) <= NODE_CHARS_MAX or not 0 <= lifetime_ms <= NOTICE_MS_MAX:
        text = f"a notice has a purpose ({', '.join(Purpose)}), a node, and a lifetime of up to {NOTICE_MS_MAX} ms"
        raise InvalidCommand("bad_request", text)


def _count_deleted(branch: Sequence[Any], results: Sequence[Any]) -> int:
    """Return how many keys the deletions of ranges in a branch have removed."""
    count = 0
    for step, result in zip(branch, results, strict=True):
        match step:
            case ["del", first, end] if end != first + b"\0":
                count += result
            case ["txn", _, then, otherwise]:
                count += _count_deleted(then if result[0] else otherwise, result[1])
    return count
