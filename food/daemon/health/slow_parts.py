"""Finds out whether this node's disk, or its link to a peer, has been slow for a while.

The results are only warnings: no decision of the core depends on them. This module does no I/O, and its times are real,
unlike those of the core's clock.
"""

from __future__ import annotations

from collections import deque
from statistics import median_low

from food.conditions.catalog import Code, Condition

SLOW_SYNC_MS = 100
SLOW_ROUND_TRIP_MS = 200  # TCP waits at least this long before it repeats a packet after a timeout
WINDOW_S = 30
SLOW_SECONDS_MIN = 10  # of the window; one stall delays many replies, but they all arrive in the same second
# Each new text is a write to Pacemaker's CIB and a new time series. So the reported time follows only a large change.
CHANGE_FACTOR = 1.5
PROBE_INTERVAL_MS = 2_000  # without writes, a disk that was slow is measured again this often


class LastingDelay:
    """Judges one delay by its longest value in each of the last WINDOW_S seconds that have any."""

    def __init__(self, limit_ms: int) -> None:
        self.reported_ms: int | None = None  # the typical delay, or None if it has not been slow for a while
        self._limit_ms = limit_ms
        self._seconds: deque[tuple[int, int]] = deque()  # (second, longest delay in it), oldest first

    def observe(self, delay_ms: int, now_ms: int) -> None:
        second = now_ms // 1000
        if self._seconds and self._seconds[-1][0] == second:
            delay_ms = max(delay_ms, self._seconds.pop()[1])
        self._seconds.append((second, delay_ms))

    def judge(self, now_ms: int) -> None:
        """Update `reported_ms`. A report begins once half of the seconds are slow, and ends below a third."""
        while self._seconds and self._seconds[0][0] <= now_ms // 1000 - WINDOW_S:
            self._seconds.popleft()
        slow_ms = [delay_ms for _, delay_ms in self._seconds if delay_ms >= self._limit_ms]
        if self.reported_ms is None:
            if len(slow_ms) >= SLOW_SECONDS_MIN and 2 * len(slow_ms) >= len(self._seconds):
                self.reported_ms = median_low(slow_ms)
        elif 2 * len(slow_ms) < SLOW_SECONDS_MIN or 3 * len(slow_ms) < len(self._seconds):
            self.reported_ms = None
        elif not 1 / CHANGE_FACTOR < median_low(slow_ms) / self.reported_ms < CHANGE_FACTOR:
            self.reported_ms = median_low(slow_ms)


class SlowParts:
    """The delays of this node's disk and links, and the warnings that follow from them."""

    def __init__(self) -> None:
        self.conditions: list[Condition] = []
        self._disk = LastingDelay(SLOW_SYNC_MS)
        self._links: dict[str, LastingDelay] = {}  # by the peer's node
        self._judged_s = 0
        self._commit_count = 0
        self._committed_ms = 0  # when that count last rose

    def on_round_trip(self, node: str, round_trip_ms: int, sync_ms: int, peer_sync_ms: int, now_ms: int) -> None:
        """Record how long a peer took to answer a poll, apart from the time that the two disks explain."""
        # On each node, a message can wait for one save before it is read, and for another one before it is sent.
        link_ms = round_trip_ms - 2 * (sync_ms + peer_sync_ms)
        if node not in self._links:
            self._links[node] = LastingDelay(SLOW_ROUND_TRIP_MS)
        self._links[node].observe(link_ms, now_ms)

    def tick(self, sync_ms: int, nodes: tuple[str, ...], now_ms: int) -> None:
        """Record the disk's sync time and update `conditions`, once a second. `nodes` is Corosync's node list."""
        if now_ms // 1000 == self._judged_s:
            return
        self._judged_s = now_ms // 1000
        self._disk.observe(sync_ms, now_ms)
        self._disk.judge(now_ms)
        self.conditions = [Code.SLOW_DISK(ms=self._disk.reported_ms)] if self._disk.reported_ms else []
        self._links = {node: self._links[node] for node in nodes if node in self._links}
        for node, link in self._links.items():
            link.judge(now_ms)
            if link.reported_ms:
                self.conditions.append(Code.SLOW_LINK(peer=node, ms=link.reported_ms))

    def is_probe_due(self, sync_ms: int, commit_count: int, now_ms: int) -> bool:
        """Return whether to measure a sync, because an idle node would otherwise never see its disk recover."""
        if commit_count != self._commit_count:
            self._commit_count = commit_count
            self._committed_ms = now_ms
        return sync_ms >= SLOW_SYNC_MS and now_ms - self._committed_ms >= PROBE_INTERVAL_MS
