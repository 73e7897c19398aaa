"""Carry out the effects of one event loop iteration: publish, save, send.

The shell (the daemon or the simulator) first passes all received input to the core. `finish_iteration` then
publishes new entries to the backups, saves them in one transaction, and sends the messages that had to wait for the
save. All writes of an iteration share that transaction (group commit).

On a slow disk, the save may stay *open* (protocol.md, L5). The shell then continues the iteration like this:

    while the save is in flight and `Replica.accepts_input`:
        pass on requests and messages, but no tick and nothing else; then call `finish_read_iteration`
    wait for the save, and call `end_open_save`
    if `Replica.open_save` is set again, the primary gathers writes: repeat these steps, with no save to wait for
    begin the next iteration with `Replica.replay_waiting`
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Protocol

from food.core.raft.messages import Fetch, Message
from food.core.raft.ready import Ready, Save, Severity
from food.core.replica import Replica
from food.core.state.machine import Result, State

SAVES_MAX = 8  # per iteration: a promise, a barrier, a commit; more is a bug


class Shell(Protocol):
    """The I/O that the core needs, implemented by the daemon and by the simulator."""

    def publish(self, message: Message) -> None:
        """Broadcast a message to all other nodes; it may be lost silently."""

    def save(self, save: Save) -> None:
        """Write `save` to disk in one durable transaction; any failure must terminate the process."""

    def begin_save(self, save: Save) -> None:
        """Start to write `save` like `save`, but return before it is durable."""

    def load_state(self, reminders: Sequence[tuple[str, Message]]) -> State:
        """Load the state from the snapshot that the last save installed on disk.

        Loading can take long. Meanwhile, periodically resend `reminders`, which are (node, message) pairs, so that the
        snapshot's sender keeps the log entries that this node will need next.
        """

    def send(self, node: str, message: Message) -> None:
        """Send a message to one node; it may be lost silently."""

    def reply(self, request: object, result: Result) -> None:
        """Send `result` to the client or operator that made `request`."""

    def log_line(self, severity: Severity, text: str) -> None:
        """Write a log line, with no other effect."""


def finish_iteration(replica: Replica, shell: Shell, now_ms: int, may_open: bool = False) -> bool:
    """Carry out the replica's pending disk writes, then send its messages, replies and log lines.

    Return whether the core has reported a change of its state, which the shell should follow up with ticks. With
    `may_open`, the save may still be in flight on return, which `replica.open_save` then shows.

    A primary may publish entries before saving them, because it counts itself toward the quorum only after the save.
    Fetch requests promise nothing, so they go first too, and so do replies that the save cannot affect. Nothing else
    leaves this node before the state that it refers to is durable (protocol.md, L5).
    """
    # A save can make another one necessary: for example, a durable vote wins an election, which appends an entry.
    readies = []
    while True:
        ready = replica.ready(now_ms)
        readies.append(ready)
        for message in ready.publish:
            shell.publish(message)
        for node, fetch in ready.fetch:
            shell.send(node, fetch)
            # The donor can now build the next snapshot chunk, so use that time to process the one already received.
            replica.on_chunk_requested()
        if ready.save is None:
            break
        # Only before the first save, or these replies could overtake earlier ones, such as a watch's earlier events.
        if ready.replies and len(readies) == 1 and not ready.save.delays_replies:
            for request, result in ready.replies:
                shell.reply(request, result)
            ready.replies.clear()
        if may_open and len(readies) == 1 and replica.may_serve_during(ready.save):
            replica.begin_open_save(ready, now_ms)
            shell.begin_save(ready.save)
            return finish_read_iteration(replica, shell, now_ms)
        shell.save(ready.save)
        if replica.local.needs_state_load:  # the save has installed a snapshot
            # Loading it takes long, so the shell repeats our fetches, or its sender would discard the entries after it.
            fetches = [(node, message) for node, message in ready.send if isinstance(message, Fetch)]
            replica.local.load(partial(shell.load_state, fetches))
        replica.saved(now_ms)
        assert len(readies) <= SAVES_MAX, "a loop iteration needs too many saves"

    return _release(readies, shell)  # everything is durable now


def finish_read_iteration(replica: Replica, shell: Shell, now_ms: int) -> bool:
    """Send what the input during an open save has made due. Return whether the core has reported a change."""
    ready = replica.ready_without_save(now_ms)
    for message in ready.publish:
        shell.publish(message)
    return _release([ready], shell)


def end_open_save(replica: Replica, shell: Shell, now_ms: int) -> bool:
    """Finish the iteration, now that its open save is durable. Return whether the core has reported a change."""
    has_state_changed = _release([replica.end_open_save(now_ms)], shell)
    return finish_read_iteration(replica, shell, now_ms) or has_state_changed


def _release(readies: Sequence[Ready], shell: Shell) -> bool:
    """Send the messages, replies and log lines that needed a save, and return whether a change is among them."""
    has_state_changed = False
    for ready in readies:
        for message in ready.publish_saved:
            shell.publish(message)
        for node, message in ready.send:
            shell.send(node, message)
        for request, result in ready.replies:
            shell.reply(request, result)
        for severity, text in ready.log_lines:
            shell.log_line(severity, text)
        if ready.has_state_changed:
            has_state_changed = True
    return has_state_changed
