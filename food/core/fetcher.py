"""Fetching what this log lacks from another member: entries, or a snapshot where the entries were compacted away.

A backup fetches from the primary, and a candidate from the member with the best log.
"""

from __future__ import annotations

from food.core.messages import Chunk, Epoch, Fetch, FetchChunk, Member, Position
from food.core.replica_state import ReplicaState
from food.core.snapshot import SnapshotProgress, SnapshotReceiver
from food.core.state import growth
from food.shared.plurals import pluralize

FETCH_RETRY_MS = 300
OVERLAP_BYTES = 32 * 1024  # while a piece of this size is saved, the donor puts the next one together


class Fetcher:
    """Has one request outstanding: for entries, or for the next piece of a snapshot."""

    def __init__(self, local: ReplicaState, epoch: Epoch, source: Member, now_ms: int):
        self._local = local
        self._epoch = epoch
        self.source = source
        self._requested_ms: int | None = None  # None while no answer is awaited
        self._assembly: SnapshotReceiver | None = None  # the snapshot that is being received
        self._began_ms = now_ms  # when its first piece came
        self.progress_ms = now_ms  # when an answer last came

    @property
    def snapshot_progress(self) -> SnapshotProgress | None:
        """How much has arrived of a snapshot, if one is being received."""
        assembly = self._assembly
        return SnapshotProgress(assembly.received_keys, assembly.snapshot.keys, self._began_ms) if assembly else None

    def request(self, after: int, now_ms: int) -> None:
        """Asks for the entries after that index, or for the snapshot's next piece, unless an answer is awaited."""
        if self._assembly and self._assembly.at.index <= self._local.commit:
            self._assembly = None  # entries have overtaken it
        if self._requested_ms is None or now_ms - self._requested_ms >= FETCH_RETRY_MS:
            self._requested_ms = now_ms
            assembly = self._assembly
            request = FetchChunk(self._epoch, assembly.at, assembly.next) if assembly else Fetch(self._epoch, after)
            self._local.outbox.send(self.source.node, request)
            if not assembly:
                self._local.outbox.log("debug", f"catch-up: requesting entries after {after} from {self.source.node}")

    def on_range(self, now_ms: int) -> None:
        """Entries have arrived; the caller merges them."""
        self._requested_ms, self._assembly, self.progress_ms = None, None, now_ms

    def on_chunk(self, chunk: Chunk, now_ms: int) -> Position | None:
        """Takes a piece of a snapshot. Returns the snapshot's position once all of it is here and installed."""
        local = self._local
        if chunk.at.index <= local.commit or local.installing:
            return None  # too late, or too early: then it is requested again
        try:
            if chunk.number == 0:  # also when the source no longer had the snapshot and began another
                self._assembly, self._began_ms = SnapshotReceiver(chunk.at, chunk.data), now_ms
                local.require_version(self._assembly.snapshot.numbers.log_version)
                local.stage(self._assembly.begin())
                local.outbox.log(
                    "notice", f"catch-up: receiving a snapshot at {chunk.at.index} from {self.source.node}"
                )
            elif self._assembly and (self._assembly.at, self._assembly.next) == (chunk.at, chunk.number):
                local.stage(self._assembly.add(chunk))
                if chunk.final:
                    keys = pluralize(self._assembly.snapshot.keys, "key", grouped=False)
                    local.install(self._assembly.snapshot, self._assembly.finish())
                    self.on_range(now_ms)
                    local.outbox.log("notice", f"catch-up: installed a snapshot at {chunk.at.index} with {keys}")
                    return chunk.at
                self._stage_if_too_large(self._assembly)
            else:
                return None  # a piece of another snapshot, or a piece that came twice
        except ValueError as error:
            local.outbox.log("warning", f"snapshot from {self.source.node} refused, asking again: {error}")
            self._assembly = None
            return None
        self._requested_ms, self.progress_ms = None, now_ms
        if len(chunk.data) < OVERLAP_BYTES:
            self.request(0, now_ms)
        else:
            self._request_before_save(FetchChunk(self._epoch, chunk.at, chunk.number + 1), now_ms)
        return None

    def _request_before_save(self, request: FetchChunk, now_ms: int) -> None:
        """It must not overtake a repeated request for the last piece: that would make the donor begin again."""
        ready, self._requested_ms = self._local.outbox.ready, now_ms
        ready.send = [(node, message) for node, message in ready.send if not isinstance(message, FetchChunk)]
        ready.fetch.append((self.source.node, request))

    def _stage_if_too_large(self, assembly: SnapshotReceiver) -> None:
        """Once the snapshot no longer fits beside the state, its rows are only checked and staged."""
        local = self._local
        if not local.staged_only and growth.size(local.state) + assembly.size > local.budget.default_quota:
            local.staged_only = True
            local.outbox.log(
                "notice", "catch-up: the snapshot does not fit beside the old keys: it will be read from the disk"
            )
        if local.staged_only:
            assembly.discard_rows()
