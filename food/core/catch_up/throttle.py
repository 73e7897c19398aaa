"""Throttle the catch-up traffic of a primary, so that its clients come first.

- The rate adapts to write latency. It rises while latency is near its baseline and falls otherwise, but never below
  a minimum: until a node has caught up, the cluster has one copy less.
- Clients wait while a chunk is built, so a chunk takes about as long as their own requests did since the last one.
- Heartbeats and Acks queue behind a chunk on the network, so a chunk holds what the link carries in about ROUND_MS.
"""

from __future__ import annotations

from food.core.raft.replica_state import ReplicaState

KIB = 1024
BYTES_PER_MS = 8 * KIB  # the minimum rate, for all readers together; each item also counts ITEM_BYTES
BURST_BYTES = 2048 * KIB  # more than clients write between two ticks, or a reader would never catch up
SPEEDUP_FIRST, SPEEDUP_MAX = 4, 64  # multiples of the minimum rate
EVALUATION_MS = 100  # how often write latency is evaluated
# Mean latency is degraded if it exceeds the baseline times this factor, plus this time.
SLOWDOWN_FACTOR, SLOWDOWN_MS = 1.3, 0.5

ROUND_MS = 100  # the target time from sending a chunk to the request for the next, on a link without latency
WINDOW_BYTES_MIN, WINDOW_BYTES_MAX = 16 * KIB, 4096 * KIB
GROWTH_MAX = 4  # by this factor, clients' writes can make a chunk larger than the last one
IN_FLIGHT_MS_MAX = 60_000  # then a reply is sent again even if the reader answers no poll
SMALL_CHUNK_BYTES = 64 * KIB  # clients never make a chunk smaller: about a third of a millisecond of work
BYTES_PER_WRITE, BYTES_PER_WAITED_MS = 8 * KIB, 4 * KIB  # added per write and millisecond since the last chunk
CLIENTS_MS = 2_000  # after their last request, clients count as present


class CatchUpThrottle:
    """A token bucket, in bytes, shared by all nodes that are catching up."""

    def __init__(self, local: ReplicaState):
        self._local = local
        self._budget_bytes = BURST_BYTES  # negative after a chunk larger than the remainder
        self._refilled_ms: int | None = None
        self._appended_bytes = local.log.appended_bytes  # at the last refill
        self.rate_multiplier: float = SPEEDUP_MAX
        self._last_iteration = (0, 0)  # the last iteration's time, and how many entries it left uncommitted
        self._last_evaluation = (0, local.commit)  # when, and the commit index then
        self._total_commit_wait_ms = 0  # since then, by all entries together
        self._has_sent_catch_up_data = False  # since then
        self._baseline_ms = 0.0  # the mean write latency without catch-up traffic
        self._work, self._client_active_ms = local.state.work, -CLIENTS_MS  # `State.work`, and when it last rose

    def record_iteration(self, now_ms: int) -> None:
        """Add up how long uncommitted entries have waited, from which the throttle estimates mean write latency."""
        iteration_ms, uncommitted = self._last_iteration
        if uncommitted:
            self._total_commit_wait_ms += uncommitted * min(now_ms - iteration_ms, EVALUATION_MS)
        self._last_iteration = now_ms, self._local.log.last.index - self._local.commit

    def tick(self, now_ms: int) -> None:
        """Every EVALUATION_MS, adapt the rate to the write latency, or learn its baseline if no data was sent."""
        local = self._local
        if local.state.work != self._work:  # the state machine has served clients since the last tick
            self._work = local.state.work
            self._client_active_ms = now_ms
        evaluated_ms, evaluated_commit = self._last_evaluation
        if now_ms - evaluated_ms < EVALUATION_MS:
            return
        writes = local.commit - evaluated_commit
        latency_ms = self._total_commit_wait_ms / max(1, writes)  # the mean since the last evaluation
        if not self._has_sent_catch_up_data:
            if writes:
                self._baseline_ms += (latency_ms - self._baseline_ms) / 8  # a moving average
                self.rate_multiplier = min(SPEEDUP_FIRST, SPEEDUP_MAX)  # the next catch-up starts cautiously
            else:
                self.rate_multiplier = SPEEDUP_MAX  # there are no writes to slow down
        elif latency_ms > SLOWDOWN_FACTOR * self._baseline_ms + SLOWDOWN_MS:  # the catch-up is delaying writes
            self.rate_multiplier = max(1, self.rate_multiplier / 2)
        else:
            self.rate_multiplier = min(SPEEDUP_MAX, self.rate_multiplier * 1.5)
        self._last_evaluation = (now_ms, local.commit)
        self._total_commit_wait_ms = 0
        self._has_sent_catch_up_data = False

    def has_clients(self, now_ms: int) -> bool:
        return now_ms - self._client_active_ms < CLIENTS_MS

    def allows(self, now_ms: int) -> bool:
        """Refill the token bucket, and return whether catch-up data may be sent now.

        The bucket also gains as many tokens as bytes were appended to the log. Otherwise a node would never catch up
        while clients write faster than the rate limit.
        """
        passed_ms = now_ms - (now_ms if self._refilled_ms is None else self._refilled_ms)
        appended_bytes = self._local.log.appended_bytes
        refill_bytes = int(passed_ms * BYTES_PER_MS * self.rate_multiplier) + appended_bytes - self._appended_bytes
        self._budget_bytes = min(BURST_BYTES, self._budget_bytes + refill_bytes)
        self._refilled_ms, self._appended_bytes = now_ms, appended_bytes
        return self._budget_bytes > 0

    def spend(self, size: int) -> None:
        """Deduct `size` bytes of sent catch-up data from the token bucket.

        Urgent data is sent even if the bucket is empty. The debt is capped, so that later requests do not wait long.
        """
        self._budget_bytes = max(self._budget_bytes - size, -BURST_BYTES)
        self._has_sent_catch_up_data = True


class ReaderLink:
    """Flow control for one catching-up node, which requests one chunk at a time and repeats its request meanwhile.

    Invariant: a reply is not sent again while it is in flight, however slow the link is. A timeout cannot tell a slow
    link from a lost reply, but a poll can: it follows the reply on the same connection. A reader that has answered a
    later poll and still repeats its request has lost the reply.
    """

    def __init__(self, local: ReplicaState, now_ms: int):
        self._local = local
        self.requested_ms = self.sent_ms = now_ms
        self._window_bytes = WINDOW_BYTES_MIN
        self._latency_ms = 0  # the time from a small reply to the next request, which includes the reader's disk write
        self._request: object = None  # the request whose reply may be in flight
        self._sent_bytes = 0
        self._poll_round = 0  # of the last poll before that reply
        self._log_at_last_reply = local.log.last.index, local.log.appended_bytes

    def is_in_flight(self, request: object, answered_round: int, now_ms: int) -> bool:
        """Record a fetch request, and return whether it is a retry whose reply may still be in flight.

        `answered_round` is the latest poll that the reader has answered. A request that is no retry adjusts the window
        size.
        """
        self.requested_ms, passed_ms = now_ms, now_ms - self.sent_ms
        if request == self._request:
            return answered_round <= self._poll_round and passed_ms < IN_FLIGHT_MS_MAX
        if self._request is not None:
            self._resize_window(passed_ms)
            self._request = None
        return False

    def _resize_window(self, passed_ms: int) -> None:
        """Adapt the window to the link, given that the last reply was confirmed after `passed_ms`.

        Latency lengthens the target time for a chunk. Otherwise, a distant reader or one with a slow disk would get
        only the smallest chunks, and its link would mostly be idle.
        """
        is_small = self._sent_bytes < 2 * WINDOW_BYTES_MIN
        self._latency_ms = passed_ms if is_small else min(self._latency_ms, passed_ms)
        carried_bytes = self._sent_bytes * (ROUND_MS + 2 * self._latency_ms) // max(1, passed_ms)
        self._window_bytes = max(WINDOW_BYTES_MIN, min(carried_bytes, 2 * self._window_bytes, WINDOW_BYTES_MAX))

    def chunk_bytes(self, now_ms: int, gentle: bool) -> int:
        """Return the next chunk's size limit, which is smaller if `gentle` is set to protect client latency.

        The limit is at least twice what clients have written since the last chunk, so that the lag of the node that is
        catching up keeps shrinking. It reaches that size in steps, because the link may not carry a sudden burst.
        """
        log, (index, appended_bytes) = self._local.log, self._log_at_last_reply
        bytes_max = self._window_bytes
        if gentle:
            writes, waited_ms = max(0, log.last.index - index), now_ms - self.sent_ms
            bytes_max = min(bytes_max, SMALL_CHUNK_BYTES + writes * BYTES_PER_WRITE + waited_ms * BYTES_PER_WAITED_MS)
        return max(bytes_max, min(2 * (log.appended_bytes - appended_bytes), GROWTH_MAX * self._sent_bytes))

    def on_sent(self, request: object, size: int, poll_round: int, now_ms: int) -> None:
        log = self._local.log
        self._request, self._sent_bytes, self._poll_round, self.sent_ms = request, size, poll_round, now_ms
        self._log_at_last_reply = log.last.index, log.appended_bytes
