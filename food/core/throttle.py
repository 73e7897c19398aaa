"""How fast a primary feeds those who catch up, and in how large pieces. Its time belongs to its clients first.

- The rate follows from how long writes wait. It rises while they wait about as long as usual, and falls when they wait
  longer, but never below a floor: until a node has caught up, the cluster has one disk less.
- Clients wait while a piece is put together. So it takes about as long as their own requests did since the last one.
- Heartbeats and acknowledgements wait behind a piece on the network. So it has what the link carries in ROUND_MS.
"""

from __future__ import annotations

from food.core.replica_state import ReplicaState

KIB = 1024
BYTES_PER_MS = 8 * KIB  # the floor, to all readers together; every item counts ITEM_BYTES besides its own bytes
BURST_BYTES = 2048 * KIB  # more than clients write between two ticks, or a reader would never catch up
SPEEDUP_FIRST, SPEEDUP_MAX = 4, 64  # times the floor
JUDGE_MS = 100  # how often the writes' wait is looked at
SLOWDOWN_FACTOR, SLOWDOWN_MS = (
    1.3,
    0.5,
)  # a mean wait is felt if it exceeds the usual one by this factor, and then by this time

ROUND_MS = 100  # from a piece to the request for the next
WINDOW_BYTES_MIN, WINDOW_BYTES_MAX = 256 * KIB, 4096 * KIB
ON_ITS_WAY_MS = 128  # for each quarter of the window: at the least window, that is a link of 4 Mbit/s
SMALL_CHUNK_BYTES = 64 * KIB  # of a piece, however little the clients do: about a third of a millisecond
BYTES_PER_WRITE, BYTES_PER_WAITED_MS = 8 * KIB, 4 * KIB  # more for each write and millisecond since the last piece
CLIENTS_MS = 2_000  # after their last request, clients count as present


class CatchUpThrottle:
    """A budget in bytes for all readers."""

    def __init__(self, local: ReplicaState):
        self._local = local
        self._budget_bytes = BURST_BYTES  # below 0 after a piece that was larger than what was left
        self._refilled_ms: int | None = None
        self._appended_bytes = local.log.appended_bytes  # at the last refill
        self.speedup: float = SPEEDUP_MAX
        self._turn = (0, 0)  # when the last one was, and how many entries it left uncommitted
        self._judged = (0, local.commit)  # when, and the commit index then
        self._waited_ms = 0  # since then, by all entries together
        self._spent = False  # since then
        self._usual_ms = 0.0  # the mean wait while nobody is fed
        self._work = (-CLIENTS_MS, local.state.work)  # when `State.work` last changed, and to what

    def record_iteration(self, now_ms: int) -> None:
        """Little's law gives the writes' mean wait without a time for each."""
        turn_ms, uncommitted = self._turn
        self._waited_ms += uncommitted * min(now_ms - turn_ms, JUDGE_MS)
        self._turn = now_ms, self._local.log.last.index - self._local.commit

    def tick(self, now_ms: int) -> None:
        local, (judged_ms, commit) = self._local, self._judged
        if local.state.work != self._work[1]:
            self._work = now_ms, local.state.work
        if now_ms - judged_ms < JUDGE_MS:
            return
        writes = local.commit - commit
        mean_ms = self._waited_ms / max(1, writes)
        if not self._spent:
            self._usual_ms += (mean_ms - self._usual_ms) / 8 if writes else 0
            self.speedup = min(SPEEDUP_FIRST, SPEEDUP_MAX) if writes else SPEEDUP_MAX
        elif mean_ms > SLOWDOWN_FACTOR * self._usual_ms + SLOWDOWN_MS:
            self.speedup = max(1, self.speedup / 2)
        else:
            self.speedup = min(SPEEDUP_MAX, self.speedup * 1.5)
        self._judged, self._waited_ms, self._spent = (now_ms, local.commit), 0, False

    def has_clients(self, now_ms: int) -> bool:
        return now_ms - self._work[0] < CLIENTS_MS

    def allows(self, now_ms: int) -> bool:
        """What was appended meanwhile is added to the budget, or a reader would never catch up with a fast writer."""
        passed_ms = now_ms - (now_ms if self._refilled_ms is None else self._refilled_ms)
        appended_bytes = self._local.log.appended_bytes
        more = int(passed_ms * BYTES_PER_MS * self.speedup) + appended_bytes - self._appended_bytes
        self._budget_bytes = min(BURST_BYTES, self._budget_bytes + more)
        self._refilled_ms, self._appended_bytes = now_ms, appended_bytes
        return self._budget_bytes > 0

    def spend(self, size: int) -> None:
        """The debt is bounded: what was sent without regard to the budget need not be waited for afterwards."""
        self._budget_bytes = max(self._budget_bytes - size, -BURST_BYTES)
        self._spent = True


class ReaderLink:
    """The way to one reader, which asks for one piece at a time, and asks again if that takes long."""

    def __init__(self, local: ReplicaState, now_ms: int):
        self._local = local
        self.requested_ms = self.sent_ms = now_ms
        self._window_bytes = WINDOW_BYTES_MIN
        self._asked: object = None  # for the piece that may be on its way
        self._sent_bytes = 0
        self._log = local.log.last.index, local.log.appended_bytes  # at that time

    def is_in_flight(self, asked: object, now_ms: int) -> bool:
        """Takes a request. On a slow link, a second copy of its piece would only delay the next one."""
        self.requested_ms, passed_ms = now_ms, now_ms - self.sent_ms
        if asked == self._asked:
            return passed_ms < 4 * self._sent_bytes // self._window_bytes * ON_ITS_WAY_MS
        if self._asked is not None:
            carried = self._sent_bytes * ROUND_MS // max(1, passed_ms)
            self._window_bytes = max(WINDOW_BYTES_MIN, min(carried, 2 * self._window_bytes, WINDOW_BYTES_MAX))
            self._asked = None
        return False

    def chunk_bytes(self, now_ms: int, gentle: bool) -> int:
        """At least twice what was written since the last piece, so that the reader gains on the writers."""
        log, (index, appended_bytes) = self._local.log, self._log
        size = self._window_bytes
        if gentle:
            writes, waited_ms = max(0, log.last.index - index), now_ms - self.sent_ms
            size = min(size, SMALL_CHUNK_BYTES + writes * BYTES_PER_WRITE + waited_ms * BYTES_PER_WAITED_MS)
        return max(size, 2 * (log.appended_bytes - appended_bytes))

    def sent(self, asked: object, size: int, now_ms: int) -> None:
        log = self._local.log
        self._asked, self._sent_bytes, self.sent_ms = asked, size, now_ms
        self._log = log.last.index, log.appended_bytes
