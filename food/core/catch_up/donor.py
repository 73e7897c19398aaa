"""Serve catch-up requests with log entries, or with a snapshot if the entries were compacted.

The donor is the node that serves; a reader is a node that fetches. raft_node.py has already checked that the reader
may fetch. Four rules keep a reader from starving:

- Only one snapshot is sent at a time, to one reader. Alternating readers would force each other to restart.
- The log after a snapshot is retained until the reader has fetched it. Otherwise it could be compacted during the
  transfer, and the reader would need another snapshot.
- A primary sends within a byte budget (throttle.py), and defers other requests to the next tick. A reader that would
  otherwise have to restart is exempt.
- If clients still fill the memory reserved for the reader faster than it reads, large writes are delayed.
"""

from __future__ import annotations

from food.core.catch_up.progress import CopyProgress, LogCopy
from food.core.catch_up.throttle import BURST_BYTES, CatchUpThrottle, ReaderLink
from food.core.raft.messages import Fetch, FetchChunk, FetchReply, Member
from food.core.raft.peers import Peers
from food.core.raft.replica_state import ReplicaState
from food.core.raft.snapshot import ITEM_BYTES, SnapshotSender
from food.core.state.sorted_keys import RowDamaged

RANGE_BYTES_MAX = 256 * 1024
# A reader gets one FetchReply per loop iteration, in which every client may add an entry. To keep up, a reply with
# large entries may exceed RANGE_BYTES_MAX.
LARGE_ENTRY_BYTES, LARGE_RANGE_ENTRIES = 4 * 1024, 64
RECEIVER_TIMEOUT_MS = 1_000  # a reader that is silent this long loses its place to another; doubles each time
BACKPRESSURE_TIMEOUT_MS = 5_000  # writes stop waiting for a reader that is silent this long; its iterations can be slow
CAUGHT_UP_MS = 700  # a lagging reader fetches again sooner than this, whenever it hears from the primary
SOURCE_IDLE_MS = 10_000  # this long after the last request, close the snapshot and stop retaining the log
DELAYED_COMMAND_BYTES_MIN = 1024  # smaller commands are never delayed: a snapshot outruns them, and failovers need them

NO_NEXT_RECEIVER = ("", -RECEIVER_TIMEOUT_MS)


class Donor:
    def __init__(self, local: ReplicaState, peers: Peers):
        self._local, self._peers = local, peers
        self.sent_snapshot_index = 0  # of the last snapshot whose final chunk was sent
        self._snapshot: SnapshotSender | None = None  # the snapshot being sent
        self._receiver = ""  # the store ID of the node that it is for
        self._opened_ms = self._chunk_requested_ms = 0
        self._receiver_timeout_ms = RECEIVER_TIMEOUT_MS
        self._next_receiver = NO_NEXT_RECEIVER  # the next store in line for a snapshot, and the time of its request
        # For each store that gets a snapshot: the index after which we keep the log for it, and when it last asked.
        self._log_holds: dict[str, tuple[int, int]] = {}
        self._deferred: dict[str, tuple[Member, Fetch | FetchChunk]] = {}  # requests beyond the budget, by store
        self.send_throttle = CatchUpThrottle(local)  # limits catch-up traffic, to protect clients' latency
        self._links: dict[str, ReaderLink] = {}  # flow control for each fetching node, by store
        self._log_copies: dict[str, LogCopy] = {}  # of the fetching nodes that have not reached the log's end
        self._backpressure = False  # large client writes may be refused, so that the receiver can catch up
        self._installing_index: int | None = None  # the snapshot's index, from its last chunk until it is installed
        # Once the receiver has installed the snapshot, large writes wait while `Log.appended_bytes` exceeds this.
        self._appended_bytes_max: int | None = None
        self._last_batch_bytes = 0  # size of the last FetchReply to the receiver
        self._latest_request: object = None  # what the receiver asked for last, to tell progress from a retry
        self._progress_ms = 0  # when it first made that request
        self._now_ms = 0  # of the last tick

    # --- Requests ---

    def on_fetch(self, sender: Member, fetch: Fetch, now_ms: int) -> None:
        """Send the entries after `fetch.after` if the rate limit allows it, or a snapshot if they were compacted."""
        if sender.store == self._receiver:  # the receiver of the latest snapshot
            self._on_receivers_fetch(fetch, now_ms)
        if sender.store in self._log_holds:  # we keep old entries for it, but it no longer needs those up to `after`
            self._keep_log_for(sender.store, fetch.after, now_ms)
        if self._needs_snapshot(fetch.after):
            self._send_chunk(sender, fetch, now_ms)
        elif fetch.after <= self._local.log.last.index and self._admit_or_defer(sender, fetch, now_ms):
            self._send_entries(sender, fetch, now_ms)

    def _send_entries(self, sender: Member, fetch: Fetch, now_ms: int) -> None:
        """Reply to a fetch with the next batch of log entries, and charge it to the catch-up rate limit."""
        local = self._local
        log = local.log
        link = self._links[sender.store]  # the flow control for this node
        # `gentle` asks for a smaller reply that delays clients less, which is done only for snapshot chunks.
        bytes_max = self._reply_bytes_max(link, now_ms, gentle=False)
        entries = log.after(fetch.after, min(RANGE_BYTES_MAX, bytes_max))
        # Only a few large entries fit in a normal batch, and clients could append them faster. So send a larger one.
        has_few_entries = 0 < len(entries) < LARGE_RANGE_ENTRIES
        if has_few_entries and any(len(entry.data) > LARGE_ENTRY_BYTES for entry in entries):
            bytes_max = min(local.budget.read_bytes_per_iteration, bytes_max)
            entries = log.after(fetch.after, bytes_max)[:LARGE_RANGE_ENTRIES]
        data_bytes = sum(len(entry.data) for entry in entries)
        cost_bytes = data_bytes + len(entries) * ITEM_BYTES  # each entry also costs processing time
        self.send_throttle.spend(cost_bytes)
        link.on_sent(fetch, data_bytes, self._peers.round, now_ms)
        # If this node has received the latest snapshot, remember the batch's size. Its next fetch confirms the batch,
        # and then lets delayed client writes proceed in proportion to that size.
        if sender.store == self._receiver:
            self._last_batch_bytes = cost_bytes
        local.outbox.log(
            "debug", f"catch-up: sending entries after log index {fetch.after} to {sender.node}: {cost_bytes} bytes"
        )
        local.outbox.send(sender.node, FetchReply(fetch.epoch, log.position(fetch.after), entries, local.commit))
        self._track_log_copy(sender.store, fetch.after, len(entries), now_ms)

    def _track_log_copy(self, store: str, after: int, sent_entries: int, now_ms: int) -> None:
        log = self._local.log
        copy = self._log_copies.pop(store, None)
        if after + sent_entries < log.last.index:
            self._log_copies[store] = copy if copy and copy.advance(after) else LogCopy(log, after, now_ms)

    def log_progress(self, store: str) -> CopyProgress | None:
        """Return how many bytes of the log the node with this store ID has copied, or None if it copies none."""
        copy = self._log_copies.get(store)
        return copy.progress if copy else None

    def on_fetch_chunk(self, sender: Member, fetch: FetchChunk, now_ms: int) -> None:
        if sender.store in self._log_holds:
            self._keep_log_for(sender.store, fetch.at.index, now_ms)
        if self._needs_snapshot(0):
            self._send_chunk(sender, fetch, now_ms)

    def on_ack(self, store: str, matched: int, now_ms: int) -> None:
        """Process a backup's Ack, and stop delaying client writes once it no longer needs to catch up.

        Large writes are delayed while a backup catches up from a snapshot. That ends once it has installed the
        snapshot, and has either reached the end of the log or stopped fetching.
        """
        if not self._backpressure or store != self._receiver:
            return
        if self._installing_index is not None and matched >= self._installing_index:
            self._end_installing()
        if self._appended_bytes_max is not None:
            _, requested_ms = self._log_holds[store]
            self._backpressure = matched < self._local.log.last.index and now_ms - requested_ms <= CAUGHT_UP_MS

    def _needs_snapshot(self, after: int) -> bool:
        """Return whether a catching-up node needs a snapshot instead of the log entries after index `after`.

        It does if those entries were compacted. After `foodctl member survive`, which changes the cluster ID, an empty
        node needs one too. The log's early entries still carry the former ID, so a node that had received only those
        would conclude that it belongs to the former cluster.
        """
        members = self._local.committed_members
        return after < self._local.log.base.index or (after == 0 and members is not None and bool(members.replaces))

    def take_deferred_requests(self) -> list[tuple[Member, Fetch | FetchChunk]]:
        """Remove and return the fetch requests that the throttle deferred.

        The caller must check again that each sender may fetch, because the epoch may have changed.
        """
        deferred, self._deferred = list(self._deferred.values()), {}
        return deferred

    # --- Snapshots ---

    def _send_chunk(self, sender: Member, fetch: Fetch | FetchChunk, now_ms: int) -> None:
        """Send the snapshot chunk that a FetchChunk names; for a Fetch or an unavailable chunk, start a new snapshot.

        Send nothing if the state is damaged or has diverged, another node is receiving a snapshot, or the rate limit
        defers the request. Sending also keeps the log after the snapshot from being compacted, and lets the primary
        delay large client writes (backpressure), so that the receiver can catch up.
        """
        scrubber = self._local.scrubber
        if scrubber.damage or self._local.recorded_divergence.log_index:
            return  # a wrong state must not spread
        if not self._acquire_snapshot(sender.store, now_ms):
            return  # the sender retries
        self._chunk_requested_ms = now_ms  # a node that waits for a chunk must not lose its turn for being silent
        if not self._admit_or_defer(sender, fetch, now_ms):
            return

        link = self._links[sender.store]  # the flow control for this node
        snapshot = self._snapshot
        chunk = None
        if snapshot and isinstance(fetch, FetchChunk) and fetch.at == snapshot.at:  # continue the open snapshot
            # Clients wait while a chunk is built, so keep it small for them unless the transfer is urgent.
            gentle = self.send_throttle.has_clients(now_ms) and not self._is_urgent(sender, fetch)
            try:
                chunk = snapshot.chunk(fetch.epoch, fetch.number, self._reply_bytes_max(link, now_ms, gentle))
            except RowDamaged as error:
                scrubber.report(error.key)
                self._close_snapshot()
                self._local.outbox.log_change(
                    "error", f"snapshot for {sender.node} aborted: the data in memory is damaged"
                )
                return
        if snapshot is None or chunk is None:  # begin a new one
            if snapshot and snapshot.finished:  # the receiver may have rejected it, for example for a damaged lease
                scrubber.verify_soon()
            self._close_snapshot()
            self._snapshot = snapshot = self._open_snapshot()
            self._opened_ms = now_ms
            chunk = snapshot.chunk(fetch.epoch, 0)
            self._local.outbox.log(
                "debug", f"catch-up: sending a snapshot at log index {snapshot.at.index} to {sender.node}"
            )
        assert chunk is not None, "chunk 0 is always available"

        self._backpressure = True
        # The limit on the log's growth applies only after the receiver has installed the snapshot.
        self._appended_bytes_max = None
        self._installing_index = chunk.at.index if chunk.final else None
        if chunk.final:
            self.sent_snapshot_index = chunk.at.index
        self._record_progress((chunk.at, chunk.number), now_ms)
        self.send_throttle.spend(snapshot.chunk_cost_bytes)
        link.on_sent(fetch, snapshot.chunk_cost_bytes, self._peers.round, now_ms)
        self._keep_log_for(sender.store, chunk.at.index, now_ms)
        self._local.outbox.send(sender.node, chunk)

    def snapshot_progress(self, store: str) -> CopyProgress | None:
        """Return the progress of the snapshot being sent to the node with this store ID, or None if there is none."""
        snapshot = self._snapshot
        if snapshot is None or snapshot.finished or store != self._receiver:
            return None
        return CopyProgress(snapshot.sent_keys, snapshot.keys, self._opened_ms)

    def last_fetch_ms(self, store: str) -> int | None:
        """Return when the node with this store ID last sent a fetch request, or None if it has not recently."""
        link = self._links.get(store)
        return link.requested_ms if link else None

    def _acquire_snapshot(self, store: str, now_ms: int) -> bool:
        """Try to reserve the snapshot transfer for the node with this store ID, and return whether that succeeded.

        Only one node receives a snapshot at a time, and the first one to be turned away goes next. Taking over from a
        receiver that has fallen silent closes its snapshot.
        """
        is_unfinished = self._snapshot is not None and not self._snapshot.finished
        is_being_read = is_unfinished and now_ms - self._chunk_requested_ms < self._receiver_timeout_ms
        if is_being_read and store == self._receiver:
            return True
        # The node that is next in line keeps its place only while it keeps asking. That timeout never grows.
        next_store, next_requested_ms = self._next_receiver
        other_is_next = next_store != store and now_ms - next_requested_ms < RECEIVER_TIMEOUT_MS
        if other_is_next:
            return False
        if is_being_read:  # by another node
            self._next_receiver = (store, now_ms)
            return False
        if store != self._receiver:
            if is_unfinished:  # wait longer for the new receiver, or two slow ones would restart each other forever
                self._receiver_timeout_ms = min(2 * self._receiver_timeout_ms, SOURCE_IDLE_MS)
            else:
                self._receiver_timeout_ms = RECEIVER_TIMEOUT_MS
            self._close_snapshot()
            self._receiver = store
            self._next_receiver = NO_NEXT_RECEIVER
            self._backpressure = False  # writes no longer wait for the former receiver
        return True

    def _open_snapshot(self) -> SnapshotSender:
        local = self._local
        members = local.committed_members
        assert members is not None, "a committed log has a membership"
        at = local.log.position(local.commit)
        return SnapshotSender(at, members, local.state.open_view(), local.log.epoch_starts(at.index))

    def _close_snapshot(self) -> None:
        if self._snapshot:
            self._snapshot.view.close()
            self._snapshot = None

    # --- The log after a snapshot ---

    def _keep_log_for(self, store: str, index: int, now_ms: int) -> None:
        self._log_holds[store] = (index, now_ms)
        self._local.keep_log_after = min(after for after, _ in self._log_holds.values())

    def _record_progress(self, request: object, now_ms: int) -> bool:
        """Record what the snapshot's receiver requested, and return whether the request is new and not a retry."""
        is_new = request != self._latest_request
        if is_new:
            self._latest_request, self._progress_ms = request, now_ms
        return is_new

    def _on_receivers_fetch(self, fetch: Fetch, now_ms: int) -> None:
        appended_bytes = self._local.log.appended_bytes
        is_new_request = self._record_progress(fetch.after, now_ms)
        if fetch.after == self._installing_index:  # a keepalive while it loads the snapshot, which may be slow
            self._progress_ms = self._chunk_requested_ms = now_ms
        elif self._installing_index is not None:
            self._end_installing()
        elif is_new_request and self._appended_bytes_max is not None:
            self._appended_bytes_max = (
                max(self._appended_bytes_max, appended_bytes - BURST_BYTES) + self._last_batch_bytes // 2
            )

    def _end_installing(self) -> None:
        self._installing_index, self._appended_bytes_max = None, self._local.log.appended_bytes

    def must_delay_large_writes(self) -> bool:
        """Return whether large client writes must wait because they would outrun a node that is catching up.

        During a snapshot transfer, new entries and overwritten rows are retained in limited memory. If that fills up,
        the transfer must restart. So writes may fill a quarter of it at the start, rising to three quarters at the
        end. While the node then fetches the log after the snapshot, clients may write half as many bytes as it
        receives.
        """
        if not self._backpressure:
            return False
        snapshot, (_, requested_ms) = self._snapshot, self._log_holds[self._receiver]
        if self._now_ms - requested_ms > BACKPRESSURE_TIMEOUT_MS or self._now_ms - self._progress_ms > SOURCE_IDLE_MS:
            return False
        if self._appended_bytes_max is not None:
            return self._local.log.appended_bytes > self._appended_bytes_max
        return snapshot is not None and self._retention_usage(snapshot) > _retention_share_max(snapshot)

    def tick(self, now_ms: int) -> None:
        self._now_ms = now_ms
        self.send_throttle.tick(now_ms)
        for store in [s for s, link in self._links.items() if now_ms - link.requested_ms > SOURCE_IDLE_MS]:
            del self._links[store]
            self._log_copies.pop(store, None)
        if self._snapshot and now_ms - self._chunk_requested_ms > SOURCE_IDLE_MS:
            self._close_snapshot()
        for store in [s for s, (_, requested_ms) in self._log_holds.items() if now_ms - requested_ms > SOURCE_IDLE_MS]:
            del self._log_holds[store]
            if store == self._receiver:
                self._backpressure = False
            self._local.keep_log_after = min((after for after, _ in self._log_holds.values()), default=None)

    # --- Byte budget ---

    def _reply_bytes_max(self, link: ReaderLink, now_ms: int, gentle: bool) -> int:
        return min(link.chunk_bytes(now_ms, gentle), self._local.environment.bounds.message_bytes)

    def _admit_or_defer(self, sender: Member, fetch: Fetch | FetchChunk, now_ms: int) -> bool:
        """Return whether a fetch request may be served now.

        A request that exceeds the catch-up rate limit is queued for the next tick. A retry whose reply may
        still be in flight is dropped.
        """
        self._deferred.pop(sender.store, None)
        link = self._links.setdefault(sender.store, ReaderLink(self._local, now_ms))
        peer = self._peers.known.get(sender.store)
        if link.is_in_flight(fetch, peer.reply.round if peer else 0, now_ms):
            return False
        if self._is_urgent(sender, fetch) or self.send_throttle.allows(now_ms):
            return True
        self._deferred[sender.store] = (sender, fetch)
        return False

    def _is_urgent(self, sender: Member, fetch: Fetch | FetchChunk) -> bool:
        """Return whether a fetch request is exempt from the catch-up rate limit.

        The limit protects the latency of clients. A candidate's request is exempt, because no clients are served during
        an election. A request is also exempt if client writes threaten to outrun a snapshot transfer.
        """
        return sender.store == fetch.epoch.candidate or self._falling_behind()

    def _falling_behind(self) -> bool:
        """Return whether client writes threaten to outrun the snapshot transfer.

        They do if the memory for data retained during the transfer fills faster than the keys are sent.
        """
        snapshot = self._snapshot
        if snapshot is None or snapshot.finished:
            return False
        return self._retention_usage(snapshot) * snapshot.keys > snapshot.sent_keys

    def _retention_usage(self, snapshot: SnapshotSender) -> float:
        """Return how full the memory is that retains log entries and overwritten rows during a snapshot transfer.

        The result is the higher of the two fractions. At 1, data that the receiver still needs is dropped.
        """
        normal, with_reader = self._local.log_limits_bytes
        log_share = (self._local.log.size - normal) / (with_reader - normal)
        return max(log_share, snapshot.view.kept_bytes / self._local.budget.views)


def _retention_share_max(snapshot: SnapshotSender) -> float:
    return 0.25 + 0.5 * (snapshot.sent_keys + 1) / (snapshot.keys + 1)
