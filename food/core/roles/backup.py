"""The backup role (Raft's follower): match the primary's log, fetch missing entries and acknowledge them.

raft_node.py has already checked the epoch of every message that arrives here. Invariant: commit <= matched. An Ack
reports the matched index, never the length of the local log (protocol.md, L2).
"""

from __future__ import annotations

from collections.abc import Mapping

from food.core.catch_up.fetcher import Fetcher
from food.core.catch_up.progress import CopyProgress
from food.core.raft.messages import Ack, Append, Chunk, Epoch, FetchReply, Heartbeat, Member, Position
from food.core.raft.peers import Peer
from food.core.raft.replica_state import ReplicaState
from food.shared.wire.unpack import new


class Backup:
    """The follower state for one epoch, created when the first message from its primary arrives."""

    def __init__(self, local: ReplicaState, primary: Member, epoch: Epoch, now_ms: int):
        self._local = local
        self.primary = primary
        self.epoch = epoch
        # A new epoch starts from the commit index: later entries look right, and may still be replaced.
        self.matched = max(local.commit, local.commit_target)
        self.received_ms = now_ms  # when the primary's last message came
        self.primary_last = local.log.last  # where the primary's log ends, as far as we know
        self._round = 0
        self._early_round = 0  # the newest that was confirmed during a save
        self._ack_due = False
        self._fetcher = Fetcher(local, epoch, primary, now_ms)

    @property
    def lag_entries(self) -> int:
        """The number of entries in the primary's log that this backup is not yet known to hold."""
        lag = self.primary_last.index - self.matched
        return lag if lag > 0 else 0

    def is_in_sync(self, responsive: Mapping[str, Peer]) -> bool:
        """Return whether this backup has reached the index that the primary's poll reply names (catch_up/in_sync.py).

        Without a recent reply that names one, it must have every entry that it knows of.
        """
        primary = responsive.get(self.primary.store)
        if primary and primary.reply.promise == self.epoch and primary.reply.in_sync_index:
            return self.matched >= primary.reply.in_sync_index
        return not self.lag_entries

    @property
    def snapshot_progress(self) -> CopyProgress | None:
        return self._fetcher.snapshot_progress

    def on_append(self, message: Append | FetchReply, now_ms: int) -> None:
        self.received_ms = now_ms
        if isinstance(message, FetchReply):
            self._fetcher.on_fetch_reply(now_ms)
        if message.entries:
            newest = message.entries[-1]
            self.primary_last = max(self.primary_last, new(Position, (newest.epoch, newest.index)))
        matched = self._local.merge(message.prev, message.entries, self.matched)
        if matched is not None:
            self._match(matched, message.commit)
        if matched is None or (isinstance(message, FetchReply) and self.lag_entries):
            self._fetcher.request(self.matched, now_ms)

    def on_heartbeat(self, message: Heartbeat, now_ms: int) -> None:
        self.received_ms = now_ms
        self._round = max(self._round, message.round)
        self._ack_due = True
        self.primary_last = message.last
        if self._local.log.has(message.last):
            self._match(message.last.index, message.commit)
        elif message.last.index > self.matched:  # published entries were lost
            self._fetcher.request(self.matched, now_ms)

    def on_chunk_requested(self) -> None:
        self._fetcher.on_chunk_requested()

    def on_chunk(self, chunk: Chunk, now_ms: int) -> None:
        self.received_ms = now_ms
        if self._fetcher.on_chunk(chunk, now_ms):
            self._match(chunk.at.index, chunk.at.index)
            self._fetcher.request(self.matched, now_ms)

    def _match(self, index: int, commit: int) -> None:
        self.matched = max(self.matched, index)
        self._ack_due = True
        # Commit up to `matched` only: later entries may be replaced.
        if (commit := min(commit, self.matched)) > self._local.commit:
            if commit > self._local.commit_target:
                self._local.iteration.on_primary_committed()
            self._local.advance(commit)
        assert self._local.commit <= self.matched <= self._local.log.last.index

    def confirm_round(self, saved_index: int, read_round: int = 0) -> None:
        """Queue an Ack for the newest read round during an open save, whose own Ack must wait (protocol.md, L5).

        The log is on disk up to `saved_index`. `read_round` is that of a heartbeat which has not been handled yet.
        """
        read_round = max(read_round, self._round)
        if read_round > self._early_round:
            self._early_round = read_round
            matched = min(self.matched, saved_index)  # or the primary could commit entries that a crash here loses
            self._local.outbox.send(self.primary.node, new(Ack, (self.epoch, matched, read_round)))

    def acknowledge(self) -> None:
        """Queue an Ack with the matched log index if one is due; it is sent after the entries are saved.

        One Ack covers all of the primary's messages in this loop iteration.
        """
        if self._ack_due:
            self._ack_due = False
            self._local.outbox.send(self.primary.node, new(Ack, (self.epoch, self.matched, self._round)))
