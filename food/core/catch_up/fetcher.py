"""Fetch missing entries from another member, or a snapshot if the entries were compacted.

A backup fetches from the primary. A candidate fetches from the voter with the most up-to-date log.
"""

from __future__ import annotations

from food.core.catch_up.progress import CopyProgress
from food.core.raft.messages import Chunk, Epoch, Fetch, FetchChunk, Member, Position
from food.core.raft.replica_state import ReplicaState
from food.core.raft.snapshot import SnapshotReceiver
from food.core.state import growth, sharded_rows
from food.shared.plurals import pluralize

# A repeated request also tells the donor that this node is alive, so there is no backoff. The donor does not answer it
# while the first reply is in flight (throttle.py).
FETCH_RETRY_MS = 300
PREFETCH_CHUNK_BYTES_MIN = 32 * 1024  # from this size on, request the next chunk while this one is being saved


class Fetcher:
    """The receiving side of a catch-up: it requests log entries or snapshot chunks from one node, one at a time."""

    def __init__(self, local: ReplicaState, epoch: Epoch, source: Member, now_ms: int):
        self._local = local
        self._epoch = epoch
        self.source = source
        self._requested_ms: int | None = None  # None while no request is outstanding
        self._receiver: SnapshotReceiver | None = None  # the snapshot that is being received
        self._started_ms = now_ms  # when its first chunk arrived
        self.progress_ms = now_ms  # when the last reply arrived

    @property
    def snapshot_progress(self) -> CopyProgress | None:
        """The progress of the snapshot being received, or None if there is none."""
        receiver = self._receiver
        return CopyProgress(receiver.received_keys, receiver.snapshot.keys, self._started_ms) if receiver else None

    def request(self, after: int, now_ms: int) -> None:
        """Request the entries after index `after`, or the next snapshot chunk, unless a request is outstanding.

        An outstanding request is repeated after FETCH_RETRY_MS. A partly received snapshot is discarded if the commit
        index has passed it.
        """
        if self._receiver and self._receiver.at.index <= self._local.commit:
            self._receiver = None  # entries have overtaken it
        if self._requested_ms is None or now_ms - self._requested_ms >= FETCH_RETRY_MS:
            self._requested_ms = now_ms
            receiver = self._receiver
            request = FetchChunk(self._epoch, receiver.at, receiver.next) if receiver else Fetch(self._epoch, after)
            self._local.outbox.send(self.source.node, request)
            if not receiver:
                self._local.outbox.log(
                    "debug", f"catch-up: requesting entries after log index {after} from {self.source.node}"
                )

    def on_fetch_reply(self, now_ms: int) -> None:
        """Mark the outstanding request as complete, and discard any partly received snapshot.

        The caller merges the received entries.
        """
        self._requested_ms, self._receiver, self.progress_ms = None, None, now_ms

    def on_chunk(self, chunk: Chunk, now_ms: int) -> Position | None:
        """Accept a snapshot chunk, and request the next one or, after the last, install the snapshot.

        Return the snapshot's log position once it is installed, else None. Stale and duplicate chunks are ignored. An
        invalid chunk discards the partly received snapshot.
        """
        local = self._local
        if chunk.at.index <= local.commit:
            return None  # the log has overtaken this snapshot
        if local.installing:
            return None  # the last snapshot is not on disk yet; the request will be repeated
        try:
            if chunk.number == 0:  # the header; also when the source no longer had the snapshot and began another
                self._receiver = SnapshotReceiver(chunk.at, chunk.data)
                self._started_ms = now_ms
                local.require_supported_version(self._receiver.snapshot.metadata.log_version)
                local.stage(self._receiver.begin())
                local.outbox.log_change(
                    "notice", f"catch-up: receiving a snapshot at log index {chunk.at.index} from {self.source.node}"
                )
            elif self._receiver and (self._receiver.at, self._receiver.next) == (chunk.at, chunk.number):
                local.stage(self._receiver.add(chunk))  # validate it, and add it to the next disk write
                if chunk.final:
                    keys = pluralize(self._receiver.snapshot.keys, "key", grouped=False)
                    local.install(self._receiver.snapshot, self._receiver.finish(local.feed_watchdog))
                    self.on_fetch_reply(now_ms)  # as after fetched entries: end the request, and clear `_receiver`
                    local.outbox.log_change(
                        "notice", f"catch-up: installed a snapshot at log index {chunk.at.index} with {keys}"
                    )
                    return chunk.at
                self._keep_only_on_disk_if_too_large(self._receiver)
            else:
                return None  # a duplicate, or a chunk of another snapshot
        except ValueError as error:
            text = f"snapshot from {self.source.node} rejected, retrying: {error}"
            local.outbox.log_change("warning", f"{text}; if this happens often, please report it")
            self._receiver = None
            return None
        self._requested_ms = None  # no request is outstanding
        self.progress_ms = now_ms
        if len(chunk.data) < PREFETCH_CHUNK_BYTES_MIN:
            self.request(0, now_ms)  # during a snapshot, this requests the next chunk and ignores the index
        else:  # saving a large chunk takes time, in which the source can build the next one
            self._request_before_save(FetchChunk(self._epoch, chunk.at, chunk.number + 1), now_ms)
        return None

    def on_chunk_requested(self) -> None:
        """Finish the work on the last snapshot chunk, now that the request for the next one has left."""
        if self._receiver:
            self._receiver.build_pending_rows()

    def _request_before_save(self, request: FetchChunk, now_ms: int) -> None:
        """Request the next snapshot chunk without waiting for this loop iteration's disk write.

        Queued chunk requests are dropped: if one arrived after this request, the donor would restart the snapshot.
        """
        ready, self._requested_ms = self._local.outbox.ready, now_ms
        ready.send = [(node, message) for node, message in ready.send if not isinstance(message, FetchChunk)]
        ready.fetch.append((self.source.node, request))

    def _keep_only_on_disk_if_too_large(self, receiver: SnapshotReceiver) -> None:
        """Stop keeping the snapshot's rows in memory once they no longer fit beside the current state.

        From then on, rows are only validated and staged on disk. So are all those of a snapshot with very many keys,
        because only the load from disk is done in short steps.
        """
        local = self._local
        if receiver.snapshot.keys > sharded_rows.PLAIN_KEYS_MAX:
            local.staged_only = True
        elif not local.staged_only and growth.size(local.state) + receiver.size > local.budget.default_quota:
            local.staged_only = True
            local.outbox.log_change(
                "notice",
                "catch-up: the snapshot does not fit in memory beside this node's current data: staging it on disk",
            )
        if local.staged_only:
            receiver.discard_rows()
