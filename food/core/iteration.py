"""The end of a turn: publish, save, send. The daemon and the simulator run this same function.

In a turn the shell first hands everything that has arrived to the core. Then `finish_iteration` publishes new entries
to the backups, saves them in one transaction, and sends what may leave only after the save. All writes of a turn share
that transaction: this is the group commit.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Protocol

from food.core.messages import Fetch, Message
from food.core.ready import Save, Severity
from food.core.replica import Replica
from food.core.state.machine import Result, State

SAVES_MAX = 8  # in one turn: a promise, a barrier, a commit; more is a bug


class Shell(Protocol):
    """Carries out the effects of a turn."""

    def publish(self, message: Message) -> None:
        """To every other node; may be lost silently."""

    def save(self, save: Save) -> None:
        """One transaction, durable on return. Any failure must end the process."""

    def load_state(self, reminders: Sequence[tuple[str, Message]]) -> State:
        """Reads the state that the last save has installed. Sends `reminders` now and then, if that takes long."""

    def send(self, node: str, message: Message) -> None:
        """To one node; may be lost silently."""

    def reply(self, request: object, result: Result) -> None:
        """To the client or operator that sent `request`."""

    def log_line(self, severity: Severity, text: str) -> None:
        """Write a log line. A debug line must have no other effect."""


def finish_iteration(replica: Replica, shell: Shell, now_ms: int) -> None:
    """Carries out what the turn's steps want, until nothing is left to save.

    A primary may publish entries before its own save, because it counts itself only after it. Nothing else leaves this
    node before everything that it speaks of is saved.
    """
    readies = []
    while True:
        ready = replica.ready(now_ms)
        readies.append(ready)
        for message in ready.publish:
            shell.publish(message)
        for node, fetch in ready.fetch:
            shell.send(node, fetch)
        if ready.save is None:
            break
        shell.save(ready.save)
        if replica.local.unloaded:
            # A donor keeps the log after its snapshot only for a reader that goes on asking.
            fetches = [(node, message) for node, message in ready.send if isinstance(message, Fetch)]
            replica.local.load(partial(shell.load_state, fetches))
        replica.saved(now_ms)
        assert len(readies) <= SAVES_MAX, "a turn does not come to rest"
    for ready in readies:
        for message in ready.publish_saved:
            shell.publish(message)
        for node, message in ready.send:
            shell.send(node, message)
        for request, result in ready.replies:
            shell.reply(request, result)
        for severity, text in ready.log_lines:
            shell.log_line(severity, text)
