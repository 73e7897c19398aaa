"""Stop a member that holds committed entries which the primary lacks (protocol.md, L8).

Raft rules that out, so it means that other members have lost acknowledged writes unnoticed. This store may then be the
only one that has them. It must not follow that primary, whose snapshot would overwrite them, nor help it to commit.
Only an operator can choose between the two histories, so the conflict is recorded on disk.
"""

from __future__ import annotations

from food.conditions.catalog import Code, Condition
from food.core.raft.local_metadata import DivergenceRecord
from food.core.raft.messages import Append, Chunk, FetchReply, Heartbeat, Member, Position
from food.core.raft.replica_state import ReplicaState
from food.core.raft.snapshot import unpack_header

LogMessage = Append | Heartbeat | FetchReply | Chunk


def contradicts_commit(local: ReplicaState, message: LogMessage) -> bool:
    """Return whether `message` shows that its sender's log has another entry in the place of a committed one.

    One position is enough, because logs that agree at an entry agree up to it. The order of messages does not matter.
    """
    if isinstance(message, Heartbeat):
        position = message.last
    elif isinstance(message, Chunk):
        if message.number == 0 and message.at.index > local.commit:
            return _snapshot_lacks(message, local.log.position(local.commit))
        position = message.at
    elif message.entries and message.prev.index < local.commit:
        entry = message.entries[min(len(message.entries), local.commit - message.prev.index) - 1]
        position = Position(entry.epoch, entry.index)
    else:
        position = message.prev
    if position.index > local.commit:
        return False
    if position.index < local.log.base.index:  # compacted here, but epochs never fall along a log
        return position.epoch > local.log.base.epoch
    return not local.log.has(position)


def _snapshot_lacks(header: Chunk, committed: Position) -> bool:
    """Return whether a snapshot's header shows that its log had another entry in the place of `committed`."""
    try:
        starts = unpack_header(header.at, header.data).epoch_starts or (header.at,)
    except ValueError:
        return False  # the fetcher rejects this snapshot, and says why
    for start in reversed(starts):
        if start.index <= committed.index:
            return start.epoch != committed.epoch
    # The list does not reach back that far, but epochs never fall along a log.
    return starts[0].epoch < committed.epoch


class CommitConflict:
    def __init__(self, local: ReplicaState):
        self._local = local

    @property
    def exists(self) -> bool:
        return bool(self._local.metadata.commit_conflict.log_index)

    @property
    def reason(self) -> Condition | None:
        """Why this node must not be promoted, or None."""
        if not self.exists:
            return None
        return Code.PRIMARY_LACKS_WRITES(primary=self._local.metadata.commit_conflict.node)

    def record(self, primary: Member) -> None:
        """Record that the log of `primary` lacks entries that are committed here."""
        local = self._local
        local.save_metadata(local.metadata._replace(commit_conflict=DivergenceRecord(local.commit, primary.node)))
        local.outbox.log_change("error", Code.PRIMARY_LACKS_WRITES(primary=primary.node).text)

    def forget(self) -> None:
        """Record that an operator has chosen this store's history."""
        if self.exists:
            self._local.save_metadata(self._local.metadata._replace(commit_conflict=DivergenceRecord()))
