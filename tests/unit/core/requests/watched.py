"""A single member's state with its watches, for tests that drive them directly."""

from __future__ import annotations

from typing import Any

from support.blank import commit, sole_member_state
from support.commands import command

from food.core.raft.messages import Kind
from food.core.requests.watches import Watches
from food.core.state.commands import LOG_VERSION


class Watched:
    def __init__(self, log_version: int = LOG_VERSION) -> None:
        self.local = sole_member_state(log_version=log_version)
        self.watches = Watches(self.local)

    def command(self, op: str, *args: Any) -> None:
        commit(self.local, Kind.COMMAND, command(op, *args))

    def put(self, *keys: bytes) -> None:
        for key in keys:
            self.command("put", key, b"v")

    def ask(self, name: str, keys: list[Any], after: int, now_ms: int = 0) -> None:
        self.watches.add(name, ["c", *keys, after], now_ms)

    def turn(self, now_ms: int = 0, heard_ms: int | None = None) -> dict[Any, Any]:
        """Send due replies, and return them by request: a refusal's code, or the revision and the changed keys."""
        self.watches.send_due_replies(now_ms, now_ms if heard_ms is None else heard_ms)
        answers, self.local.outbox.ready.replies = self.local.outbox.ready.replies, []
        return {
            name: result.status or (result.value[1], [event[0] for event in result.value[2]])
            for name, result in answers
        }
