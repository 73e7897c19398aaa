"""Effects: what the core wants done, and in which order.

The protocol is safe only if a Ready is carried out in the order of its fields (food/core/iteration.py).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from food.core.messages import Entry, Epoch, FetchChunk, MemberList, Message, Position
from food.core.promotions import Promotion
from food.core.snapshot import SnapshotHeader, StagedChunk
from food.core.state.machine import Changes, Result
from food.core.state.recent_changes import UnsavedHistory

STAGE_CHUNKS = 4  # pieces of a snapshot that share a transaction, unless something else needs one earlier

# error: an assumption that safety rests on is violated. warning: service or redundancy is reduced.
# notice: a normal change of state. debug: a step of a promotion or a catch-up, never of a write or a read.
Severity = Literal["error", "warning", "notice", "debug"]


@dataclass(slots=True)
class Save:
    """One transaction, carried out in the order of the fields. If any of it fails, the process must end."""

    staged: list[StagedChunk] = field(
        default_factory=list
    )  # pieces of a snapshot; without effect until it is installed
    snapshot: SnapshotHeader | None = None  # the staged pieces become the state, and the log is emptied
    truncate_from: int | None = None  # cut saved entries from this index on
    entries: list[Entry] = field(default_factory=list)
    promise: Epoch | None = None
    known_starts: dict[str, tuple[int, str]] = field(default_factory=dict)  # store: (starts, incarnation)
    history: UnsavedHistory | None = None  # outside the transaction, and before it; its failure ends nothing
    changes: Changes | None = None  # to the state tables
    promotions: tuple[Promotion, ...] = ()  # the last ones, if there is a new one; not worth a transaction of its own
    compact: tuple[Position, MemberList] | None = None  # remove entries up to this position; the list that ruled there
    commit: int = 0  # saved with every transaction; only the end of a change of members is worth one of its own
    members_committed: bool = False

    @property
    def needed(self) -> bool:
        return bool(
            self.entries
            or self.promise
            or self.history
            or self.changes
            or len(self.staged) >= STAGE_CHUNKS
            or self.snapshot
            or self.known_starts
            or self.truncate_from is not None
            or self.compact
            or self.members_committed
        )

    def truncate(self, index: int) -> None:
        """Cuts entries from `index` on, and those that this transaction would have added."""
        self.entries = [entry for entry in self.entries if entry.index < index]
        self.truncate_from = index if self.truncate_from is None else min(self.truncate_from, index)

    def install(self, snapshot: SnapshotHeader, suffix: list[Entry]) -> None:
        """The log becomes `suffix`, which follows the snapshot. Drops what this transaction had of both so far."""
        self.snapshot, self.truncate_from, self.entries = snapshot, None, suffix
        self.history, self.changes, self.compact = None, None, None


@dataclass(slots=True)
class Ready:
    """What one turn of the core wants. Only `publish` and `fetch` may leave the node before `save` is durable."""

    publish: list[Message] = field(default_factory=list)  # to all nodes; may leave before the save
    fetch: list[tuple[str, FetchChunk]] = field(default_factory=list)  # so may these: they speak of nothing saved
    save: Save | None = None
    publish_saved: list[Message] = field(default_factory=list)  # to all nodes, after the save
    send: list[tuple[str, Message]] = field(default_factory=list)  # (node, message), after the save
    replies: list[tuple[object, Result]] = field(default_factory=list)  # (request, result), after the save
    log_lines: list[tuple[Severity, str]] = field(default_factory=list)


class Outbox:
    """Collects what is to leave the node, until the turn's next Ready is taken."""

    def __init__(self) -> None:
        self.ready = Ready()

    def send(self, node: str, message: Message) -> None:
        self.ready.send.append((node, message))

    def reply(self, request: object, result: Result) -> None:
        self.ready.replies.append((request, result))

    def log(self, severity: Severity, text: str) -> None:
        self.ready.log_lines.append((severity, text))

    def take(self) -> Ready:
        ready, self.ready = self.ready, Ready()
        return ready
