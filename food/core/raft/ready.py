"""The core's output: effects for the daemon to carry out, like `Ready` in etcd's raft library.

The protocol is safe only if a Ready is carried out in the order of its fields (iteration.py).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from food.core.raft.local_metadata import MetadataRows
from food.core.raft.log import EpochStarts
from food.core.raft.messages import COMMAND, Entry, Epoch, FetchChunk, MemberList, Message, Position
from food.core.raft.promotions import Row
from food.core.raft.snapshot import SnapshotHeader, StagedChunk
from food.core.state.machine import Changes, Result
from food.core.state.recent_changes import UnsavedHistory

STAGE_CHUNKS = 4  # snapshot chunks per transaction, unless something else needs a save earlier
STAGE_BYTES = 512 * 1024  # a larger chunk is saved at once, while the donor encodes the next one

# error: an assumption that safety rests on is violated. warning: service or redundancy is reduced.
# notice: a normal change of state. debug: a step of a promotion or a catch-up, never of a write or a read.
Severity = Literal["error", "warning", "notice", "debug"]


@dataclass(slots=True)
class Save:
    """The changes to write to disk in one transaction, in field order. If any fails, the process must exit."""

    staged: list[StagedChunk] = field(default_factory=list)  # snapshot chunks; unused until the snapshot is installed
    snapshot: SnapshotHeader | None = None  # the staged chunks become the state, and the log is emptied
    truncate_from: int | None = None  # cut saved entries from this index on
    entries: list[Entry] = field(default_factory=list)
    promise: Epoch | None = None
    metadata_rows: MetadataRows = field(default_factory=dict)  # the changed rows of the local metadata
    history: UnsavedHistory | None = None  # written before the transaction; a failure is not fatal
    changes: Changes | None = None  # to the state tables
    promotions: tuple[Row, ...] = ()  # the history for operators, if it changed; never forces a transaction
    compact: tuple[Position, MemberList] | None = None  # remove entries through this position; the membership there
    epoch_starts: EpochStarts = ()  # up to the position in `compact`, and saved only with it
    commit: int = 0  # saved with every transaction; only a committed membership change forces one
    commit_epoch: int = 0  # the epoch number of that entry, for the watermark
    members_committed: bool = False

    @property
    def is_lone_command(self) -> bool:
        """Whether the only change to save is one command that is appended to the log."""
        if len(self.entries) != 1 or self.staged or self.promotions:
            return False
        return self.entries[0].kind == COMMAND and not self.has_more_than_entries

    @property
    def delays_replies(self) -> bool:
        """Whether the replies of this iteration may depend on this save, and so must wait for it (protocol.md, L5).

        They cannot depend on new commands that are not applied yet, nor on a flush, which repeats the saved log.
        """
        if self.promise or self.metadata_rows or self.members_committed or self.snapshot:
            return True
        if self.truncate_from is not None:
            return True
        if self.entries and self.entries[0].index <= self.commit:
            return True  # a backup node has applied entries as they arrived, so a reply could show what its disk lacks
        # A membership takes effect on append, so a quorum that a restart would not know may have confirmed a read.
        return any(entry.kind != COMMAND for entry in self.entries)

    @property
    def is_only_new_commands(self) -> bool:
        """Whether this save only appends commands that are not applied yet, so that reads may be served during it."""
        return not (self.has_more_than_entries or self.staged or self.delays_replies)

    @property
    def has_more_than_entries(self) -> bool:
        """Whether there are changes besides log entries, which need a transaction to be saved."""
        return bool(
            self.promise
            or self.history
            or self.changes
            or (self.staged and (len(self.staged) >= STAGE_CHUNKS or self.staged[-1].size_bytes >= STAGE_BYTES))
            or self.snapshot
            or self.metadata_rows
            or self.truncate_from is not None
            or self.compact
            or self.epoch_starts
            or self.members_committed
        )

    def truncate(self, index: int) -> None:
        """Remove the entries from `index` on, both on disk and among those that this transaction would add."""
        self.entries = [entry for entry in self.entries if entry.index < index]
        self.truncate_from = index if self.truncate_from is None else min(self.truncate_from, index)

    def install(self, snapshot: SnapshotHeader, suffix: list[Entry]) -> None:
        """Install `snapshot` with `suffix` as the new log, discarding pending changes to the log and the state."""
        self.snapshot, self.truncate_from, self.entries = snapshot, None, suffix
        self.history, self.changes, self.compact = None, None, None


class Ready:
    """A batch of disk writes, messages, replies and log lines for the daemon to carry out, like etcd's raft.Ready.

    Only the messages in `publish` and `fetch` may be sent before `save` is durable. So may the replies, unless
    `save.delays_replies` is true.
    """

    def __init__(self) -> None:  # every iteration needs one, and a dataclass's default factories take twice as long
        self.publish: list[Message] = []  # to all nodes; may leave before the save
        self.fetch: list[tuple[str, FetchChunk]] = []  # may also leave before the save
        self.save: Save | None = None
        self.publish_saved: list[Message] = []  # to all nodes, after the save
        self.send: list[tuple[str, Message]] = []  # (node, message), after the save
        self.replies: list[tuple[object, Result]] = []  # (request, result)
        self.log_lines: list[tuple[Severity, str]] = []
        self.has_state_changed = False  # in a way that may need ticks to progress, or that Pacemaker must learn


class Outbox:
    """The buffer for outgoing messages, replies and log lines until the next Ready is taken."""

    def __init__(self) -> None:
        self.ready = Ready()

    def send(self, node: str, message: Message) -> None:
        self.ready.send.append((node, message))

    def reply(self, request: object, result: Result) -> None:
        self.ready.replies.append((request, result))

    def log(self, severity: Severity, text: str) -> None:
        """Log a line, with no other effect."""
        self.ready.log_lines.append((severity, text))

    def log_change(self, severity: Severity, text: str) -> None:
        """Log a change of this node's state, and tell the daemon to follow it up, whatever the severity."""
        self.log(severity, text)
        self.ready.has_state_changed = True

    def take(self) -> Ready:
        ready, self.ready = self.ready, Ready()
        return ready
