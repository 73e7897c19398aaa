"""What this node sends to those who fetch: pieces of the log, or a snapshot where the log was compacted away.

food/core/replica.py has checked who may ask. Four rules keep a fetch from starving:
- One snapshot is read out at a time, for one reader. Two readers that took turns would make each other begin again.
- The log after a snapshot is kept until its reader has fetched it. Otherwise it could be compacted away before the
  snapshot has arrived, and the reader would need another one.
- A primary sends within a byte budget (throttle.py), and a request beyond it waits for the next tick.
  A reader that would otherwise have to begin again is exempt.
- If clients still fill the memory that is set aside for the reader faster than it reads, their large writes wait.
"""

from __future__ import annotations

from food.core.messages import Fetch, FetchChunk, FetchReply, Member
from food.core.replica_state import ReplicaState
from food.core.snapshot import ITEM_BYTES, SnapshotProgress, SnapshotSender
from food.core.throttle import BURST_BYTES, CatchUpThrottle, ReaderLink

RANGE_BYTES_MAX = 256 * 1024
# A reader gets one Range a turn, in which every client may add an entry. So of large entries a Range has more bytes.
LARGE_ENTRY_BYTES, LARGE_RANGE_ENTRIES = 4 * 1024, 64
READER_TIMEOUT_MS = 1_000  # a reader that is silent for this long loses its turn to another; doubles each time
BACKPRESSURE_TIMEOUT_MS = 5_000  # and after this long, writes no longer wait for it: its turns can be long
CAUGHT_UP_MS = 700  # a reader that lacks something asks again sooner, whenever it hears from the primary
SOURCE_IDLE_MS = 10_000  # this long after the last request, the snapshot is closed and the reader's log let go
HELD_COMMAND_BYTES = 1024  # smaller ones are never held back: a snapshot outruns them, and failovers need them

NOBODY = ("", -READER_TIMEOUT_MS)


class Donor:
    def __init__(self, local: ReplicaState):
        self._local = local
        self._source: SnapshotSender | None = None  # the snapshot that is being read out
        self._reader = ""  # the store that it is for
        self._opened_ms = self._read_ms = 0
        self._patience_ms = READER_TIMEOUT_MS
        self._next = NOBODY  # the store that was turned away first, and when it asked
        self._positions: dict[str, tuple[int, int]] = {}  # by reader: where its log ends, and when it last asked
        self._waiting: dict[str, tuple[Member, Fetch | FetchChunk]] = {}  # requests beyond the budget, by store
        self.throttle = CatchUpThrottle(local)
        self._links: dict[str, ReaderLink] = {}  # by store
        self._holding = False  # writes may have to wait for the reader
        self._installing: int | None = None  # the snapshot's index, from its last piece until the reader has that
        self._allowed_bytes: int | None = None  # after that: up to where clients may raise `Log.appended_bytes`
        self._sent_bytes = 0  # of the reader's last Range
        self._advanced: tuple[object, int] = (None, 0)  # what the reader has asked for last, and when first
        self._now_ms = 0  # of the last tick

    # --- Requests ---

    def on_fetch(self, sender: Member, fetch: Fetch, now_ms: int) -> None:
        local, log = self._local, self._local.log
        if sender.store == self._reader:
            self._on_readers_fetch(fetch, now_ms)
        if sender.store in self._positions:
            self._keep_log_for(sender.store, fetch.after, now_ms)
        if self._needs_snapshot(fetch.after):
            self._send_chunk(sender, fetch, None, now_ms)
        elif fetch.after <= log.last.index:
            if not self._may_send(sender, fetch, now_ms):
                return
            link = self._links[sender.store]
            entries = log.after(fetch.after, RANGE_BYTES_MAX)
            if 0 < len(entries) < LARGE_RANGE_ENTRIES and any(len(e.data) > LARGE_ENTRY_BYTES for e in entries):
                bytes_max = min(local.budget.read_bytes_per_iteration, link.chunk_bytes(now_ms, gentle=False))
                entries = log.after(fetch.after, bytes_max)[:LARGE_RANGE_ENTRIES]
            size = sum(len(entry.data) + ITEM_BYTES for entry in entries)
            self.throttle.spend(size)
            link.sent(fetch, size, now_ms)
            if sender.store == self._reader:
                self._sent_bytes = size
            local.outbox.log("debug", f"catch-up: sending entries after {fetch.after} to {sender.node}: {size} bytes")
            local.outbox.send(sender.node, FetchReply(fetch.epoch, log.position(fetch.after), entries, local.commit))

    def on_fetch_chunk(self, sender: Member, fetch: FetchChunk, now_ms: int) -> None:
        if self._needs_snapshot(0):
            self._send_chunk(sender, fetch, fetch, now_ms)

    def on_ack(self, store: str, matched: int, now_ms: int) -> None:
        """Writes stop waiting for the reader once it has the snapshot, and has all entries or fetches no more."""
        if not self._holding or store != self._reader:
            return
        if self._installing is not None and matched >= self._installing:
            self._end_installing()
        if self._allowed_bytes is not None:
            _, asked_ms = self._positions[store]
            self._holding = matched < self._local.log.last.index and now_ms - asked_ms <= CAUGHT_UP_MS

    def _needs_snapshot(self, after: int) -> bool:
        """Whether the log after that index was compacted away, or would mislead a new store.

        If an operator gave the former cluster up, the log still begins with that cluster's name. A new store that has
        received only the beginning would take itself for one of that cluster.
        """
        members = self._local.committed_members
        return after < self._local.log.base.index or (after == 0 and members is not None and bool(members.replaces))

    def take_deferred_requests(self) -> list[tuple[Member, Fetch | FetchChunk]]:
        """Requests that had to wait. The caller checks again who may ask: that may have changed meanwhile."""
        waiting, self._waiting = list(self._waiting.values()), {}
        return waiting

    # --- Snapshots ---

    def _send_chunk(self, sender: Member, fetch: Fetch | FetchChunk, wanted: FetchChunk | None, now_ms: int) -> None:
        """Sends the piece that is wanted, or the first piece of a new snapshot if that one is no longer read out."""
        if not self._is_its_turn(sender.store, now_ms) or not self._may_send(sender, fetch, now_ms):
            return  # it asks again, or its request waits
        source, chunk, link = self._source, None, self._links[sender.store]
        if source and wanted and wanted.at == source.at:
            gentle = self.throttle.has_clients(now_ms) and not self._is_urgent(sender, fetch)
            chunk = source.chunk(fetch.epoch, wanted.number, link.chunk_bytes(now_ms, gentle))
        if source is None or chunk is None:
            self._close()
            self._source = source = self._open()
            self._opened_ms, chunk = now_ms, source.chunk(fetch.epoch, 0)
            self._local.outbox.log("debug", f"catch-up: sending a snapshot at {source.at.index} to {sender.node}")
        assert chunk is not None, "piece 0 is there from the start"
        self._read_ms, self._holding, self._allowed_bytes = now_ms, True, None
        self._installing = chunk.at.index if chunk.final else None
        self._note_advance((chunk.at, chunk.number), now_ms)
        self.throttle.spend(source.cost)
        link.sent(fetch, source.cost, now_ms)
        self._keep_log_for(sender.store, chunk.at.index, now_ms)
        self._local.outbox.send(sender.node, chunk)

    def snapshot_progress(self, store: str) -> SnapshotProgress | None:
        """How much was sent of a snapshot to that store, if it is receiving one."""
        source = self._source
        if source is None or source.finished or store != self._reader:
            return None
        return SnapshotProgress(source.sent_keys, source.keys, self._opened_ms)

    def last_fetch_ms(self, store: str) -> int | None:
        """When that store last asked for a piece, if it did so lately."""
        link = self._links.get(store)
        return link.requested_ms if link else None

    def _is_its_turn(self, store: str, now_ms: int) -> bool:
        """One reader at a time; the one that was turned away first comes next."""
        unfinished = self._source is not None and not self._source.finished
        reading = unfinished and now_ms - self._read_ms < self._patience_ms
        if reading and store == self._reader:
            return True
        first, asked_ms = self._next
        others_turn = first != store and now_ms - asked_ms < READER_TIMEOUT_MS
        if reading or others_turn:
            if not others_turn:
                self._next = (store, now_ms)
            return False
        if store != self._reader:  # two that are only slow would make each other begin again for ever
            self._patience_ms = min(2 * self._patience_ms, SOURCE_IDLE_MS) if unfinished else READER_TIMEOUT_MS
            self._close()
            self._reader, self._next, self._holding = store, NOBODY, False
        return True

    def _open(self) -> SnapshotSender:
        local = self._local
        members = local.log.members_at(local.commit)
        assert members is not None, "what was committed was founded"
        return SnapshotSender(local.log.position(local.commit), members, local.state.open_view())

    def _close(self) -> None:
        if self._source:
            self._source.close()
            self._source = None

    # --- The log after a snapshot ---

    def _keep_log_for(self, store: str, index: int, now_ms: int) -> None:
        self._positions[store] = (index, now_ms)
        self._local.keep_after = min(after for after, _ in self._positions.values())

    def _note_advance(self, asked: object, now_ms: int) -> bool:
        """Whether the reader has got further, and does not merely ask again."""
        advanced = asked != self._advanced[0]
        if advanced:
            self._advanced = asked, now_ms
        return advanced

    def _on_readers_fetch(self, fetch: Fetch, now_ms: int) -> None:
        appended = self._local.log.appended_bytes
        advanced = self._note_advance(fetch.after, now_ms)
        if fetch.after == self._installing:  # a reminder while it loads the snapshot, which may take long
            self._advanced, self._read_ms = (fetch.after, now_ms), now_ms
        elif self._installing is not None:
            self._end_installing()
        elif advanced and self._allowed_bytes is not None:
            self._allowed_bytes = max(self._allowed_bytes, appended - BURST_BYTES) + self._sent_bytes // 2

    def _end_installing(self) -> None:
        self._installing, self._allowed_bytes = None, self._local.log.appended_bytes

    def must_delay_write(self, command: bytes) -> bool:
        """Whether a write must wait for the reader of a snapshot, which would otherwise begin again for ever.

        A quarter of the reader's memory may be used at once, and another half as the snapshot is read out. While it
        fetches the log behind that, clients may write half as much as it gets.
        """
        if not self._holding or len(command) < HELD_COMMAND_BYTES:
            return False
        source, (_, asked_ms) = self._source, self._positions[self._reader]
        if self._now_ms - asked_ms > BACKPRESSURE_TIMEOUT_MS or self._now_ms - self._advanced[1] > SOURCE_IDLE_MS:
            return False
        if self._allowed_bytes is not None:
            return self._local.log.appended_bytes > self._allowed_bytes
        return source is not None and self._used(source) > 0.25 + 0.5 * (source.sent_keys + 1) / (source.keys + 1)

    def tick(self, now_ms: int) -> None:
        self._now_ms = now_ms
        self.throttle.tick(now_ms)
        for store in [s for s, link in self._links.items() if now_ms - link.sent_ms > SOURCE_IDLE_MS]:
            del self._links[store]
        if self._source and now_ms - self._read_ms > SOURCE_IDLE_MS:
            self._close()
        for store in [s for s, (_, asked_ms) in self._positions.items() if now_ms - asked_ms > SOURCE_IDLE_MS]:
            del self._positions[store]
            if store == self._reader:
                self._holding = False
            self._local.keep_after = min((after for after, _ in self._positions.values()), default=None)

    # --- Byte budget ---

    def _may_send(self, sender: Member, fetch: Fetch | FetchChunk, now_ms: int) -> bool:
        """Whether to answer now. A request beyond the budget waits."""
        self._waiting.pop(sender.store, None)
        if self._links.setdefault(sender.store, ReaderLink(self._local, now_ms)).is_in_flight(fetch, now_ms):
            return False
        if self._is_urgent(sender, fetch) or self.throttle.allows(now_ms):
            return True
        self._waiting[sender.store] = (sender, fetch)
        return False

    def _is_urgent(self, sender: Member, fetch: Fetch | FetchChunk) -> bool:
        """A donor of a candidate has no clients."""
        return sender.store == fetch.epoch.candidate or self._falling_behind()

    def _falling_behind(self) -> bool:
        """Whether the memory for the log after the snapshot, or for its old rows, fills faster than it is read out."""
        source = self._source
        if source is None or source.finished:
            return False
        return self._used(source) * source.keys > source.sent_keys

    def _used(self, source: SnapshotSender) -> float:
        """Return the used share of the memory that is kept for this reader. At 1, what it needs gets dropped."""
        normal, with_reader = self._local.log_limits_bytes
        log_share = (self._local.log.size - normal) / (with_reader - normal)
        return max(log_share, source.kept_bytes / self._local.budget.views)
