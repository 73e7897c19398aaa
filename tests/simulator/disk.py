"""An in-memory store that implements the contract of food/daemon/storage/store.py, and shares no code with it."""

from __future__ import annotations

from support.bit_flips import private_key

from food.conditions.timeline import Event
from food.core.memory_budget import LARGE
from food.core.raft.log import EpochStarts, Log, unpack_members
from food.core.raft.messages import NO_EPOCH, START, Entry, Epoch, Kind, Member, MemberList, Position
from food.core.raft.ready import Save
from food.core.raft.replica_state import Recovered
from food.core.raft.snapshot import StagedChunk
from food.core.state.machine import State
from food.core.state.recent_changes import SavedHistory, UnsavedHistory
from food.core.state.rows import Row, StateBuilder, StateMetadata


class Disk:
    def __init__(self, member: Member) -> None:
        self.promotions: tuple[Event, ...] = ()
        self.member = member
        self.starts = 0
        self.damaged = False  # corrupted in a way that no crash explains; the real store refuses to open
        self.promise: Epoch = NO_EPOCH
        self.base: Position = START
        self.base_members: MemberList | None = None
        self.epoch_starts: EpochStarts = ()  # up to `base`
        self.entries: list[Entry] = []
        self.commit = 0
        self.metadata_rows: dict[str, tuple[int, str]] = {}
        self.applied, self.metadata = 0, StateMetadata(0, 0)
        self.rows: dict[bytes, Row] = {}
        self.records: dict[int, bytes] = {}  # sessions, and leases under negative numbers
        self.staged: list[StagedChunk] = []  # chunks of an incomplete snapshot
        self.history: list[SavedHistory] = []  # oldest first
        self.marks: list[int | None] = []  # for each part: the revision up to which the history is complete
        self.may_have_damaged_history = False

    @property
    def members(self) -> MemberList | None:
        """The current membership according to the saved log."""
        found = [entry for entry in self.entries if entry.kind == Kind.MEMBERS]
        return unpack_members(found[-1].data) if found else self.base_members

    def copy(self) -> Disk:
        """Return an image of this disk, for a later rollback."""
        found = Disk(self.member)
        for name, value in vars(self).items():
            setattr(found, name, value.copy() if isinstance(value, list | dict) else value)
        return found

    @property
    def last(self) -> Position:
        return Position(self.entries[-1].epoch, self.entries[-1].index) if self.entries else self.base

    def entry(self, index: int) -> Entry | None:
        offset = index - self.base.index - 1
        return self.entries[offset] if 0 <= offset < len(self.entries) else None

    def position(self, index: int) -> Position | None:
        if index == self.base.index:
            return self.base
        entry = self.entry(index)
        return Position(entry.epoch, index) if entry else None

    def staged_after(self, save: Save) -> list[StagedChunk]:
        """Return the chunks that will be staged after this save."""
        staged = self.staged
        for chunk in save.staged:
            staged = [*staged, chunk] if chunk.number else [chunk]
        return staged

    def save(self, save: Save) -> None:
        """Apply a save as one transaction, in the order of its fields."""
        former = self.last
        if save.history:
            self.save_history(save.history)
        self.staged = self.staged_after(save)
        if save.snapshot:
            snapshot = save.snapshot
            self.base, self.base_members, self.entries = snapshot.at, snapshot.members, []
            self.epoch_starts = snapshot.epoch_starts
            self.applied, self.metadata = snapshot.at.index, snapshot.metadata
            builder = build_staged(self.staged)
            self.rows, self.records, self.staged = builder.rows, builder.records, []
            self.commit = max(self.commit, snapshot.at.index)
        if save.truncate_from is not None:
            assert save.truncate_from > self.base.index
            del self.entries[save.truncate_from - self.base.index - 1 :]
        for entry in save.entries:
            assert entry.index == self.last.index + 1, f"the store would have a hole before entry {entry.index}"
            self.entries.append(entry)
        if save.promise:
            self.promise = save.promise
        self.metadata_rows.update(save.metadata_rows)
        if save.changes:
            changes = save.changes
            self.applied, self.metadata = changes.applied, changes.metadata
            for key, row in changes.rows.items():
                if row is None:
                    self.rows.pop(key, None)
                else:
                    self.rows[key] = Row(row)  # a copy, which a bit flip in memory does not reach
            for number, packed in changes.records.items():
                if packed is None:
                    self.records.pop(number, None)
                else:
                    self.records[number] = packed
        if save.compact:
            self._compact(*save.compact)
            self.epoch_starts = save.epoch_starts
        self.commit = save.commit
        if save.promotions:
            self.promotions = tuple(Event(*row) for row in save.promotions)
        if former.epoch == self.promise:  # the real store's watermark would take a shorter log for lost saves
            assert self.last >= former, f"the log's end fell from {former} to {self.last} within the promised epoch"

    def save_history(self, unsaved: UnsavedHistory) -> None:
        """Append to the history. This precedes the transaction, so a node may crash between the two."""
        if not unsaved.follows:
            self.history, self.marks = [], []
        since = unsaved.since
        if self.history:
            last = self.history[-1]
            since = max(last.since, self.marks[-1] or 0, last.changes[0][0] if last.changes else 0)
        changes = [
            (revision, private_key(key), before and bytes(before)) for revision, key, _, before in unsaved.changes[::-1]
        ]
        self.history.append(SavedHistory(since, changes, unsaved.jumps))
        self.marks.append(unsaved.revision)
        while len(self.history) > 1 and self.history[1].since <= unsaved.since:
            del self.history[0], self.marks[0]

    def lose_history(self, parts: int) -> None:
        del self.history[:parts], self.marks[:parts]

    def _compact(self, position: Position, members: MemberList) -> None:
        assert position.index <= self.applied, "a compaction must not pass the applied index"
        assert self.position(position.index) == position, "a compaction must name an entry of this log"
        current = self.base_members
        for entry in self.entries[: position.index - self.base.index]:
            if entry.kind == Kind.MEMBERS:
                current = unpack_members(entry.data)
        assert members == current, "a compaction must carry the membership at its position"
        del self.entries[: position.index - self.base.index]
        self.base, self.base_members = position, members

    def state(self) -> State:
        """Build the state from the saved tables."""
        state, builder = State(), StateBuilder()
        builder.add_rows([(key, *row.stored) for key, row in self.rows.items()])
        builder.records = {number: self.records[number] for number in sorted(self.records)}
        state.restore(self.applied, self.metadata, builder)
        return state

    def recover(self, history_bytes: int = LARGE.history) -> Recovered:
        """Record a new start, and return the data that the new process starts from."""
        self.starts += 1
        self.staged = []
        state = self.state()
        whole = self.marks.index(state.revision) + 1 if state.revision in self.marks else 0
        if state.imported.is_partial:  # its history may have outlived a snapshot, and would not fit its rows
            whole = 0
        del self.history[whole:], self.marks[whole:]
        state.recent.resize(history_bytes)
        try:
            state.recent.restore(reversed(self.history), state.rows, state.compacted)
        except ValueError:  # the daemon then starts without a history, but only a flipped bit may cause that
            if not self.may_have_damaged_history:
                raise
            self.history, self.marks = [], []
        log = Log(self.base, self.base_members, self.entries, self.epoch_starts)
        metadata_rows = dict(self.metadata_rows)
        return Recovered(
            self.member, self.starts, self.promise, log, self.commit, state, metadata_rows, self.promotions
        )


def build_staged(chunks: list[StagedChunk]) -> StateBuilder:
    builder = StateBuilder()
    for chunk in chunks:
        builder.records.update(chunk.records)
        builder.add_rows(chunk.rows)
    return builder
