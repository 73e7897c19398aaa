"""Slow down large writes until a node without a vote is in sync, so that it can join or rejoin under any load.

Writes do not wait for such a node. If it is slower than the primary, its lag would otherwise never shrink.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from food.core.catch_up.donor import BACKPRESSURE_TIMEOUT_MS, DELAYED_COMMAND_BYTES_MIN
from food.core.catch_up.throttle import BURST_BYTES
from food.core.raft.replica_state import ReplicaState


class Progress(NamedTuple):
    """How far a lagging node has come, and how much clients may therefore write."""

    matched: int
    appended_bytes_max: int  # large writes are delayed while `Log.appended_bytes` is above this
    expires_ms: int  # when that limit ends unless it is renewed: a node that cannot catch up must not stop writes
    deficit_bytes: int = 0  # by how much the small writes exceed what it has received, since it last gained on them


class JoinThrottle:
    """A limit that lets clients write half as many bytes as each lagging node receives, valid for one epoch."""

    def __init__(self, local: ReplicaState):
        self._local = local
        self._progress: dict[str, Progress] = {}  # by store
        self._now_ms = 0
        self._last_index = local.log.last.index  # of the log, at the last tick

    def tick(self, lagging: Mapping[str, int], now_ms: int) -> None:
        """Update the limit. `lagging` has the matched index of each node that has to catch up to join, by store.

        Only this call lifts the limit. So a node stays in sync until the same tick has had the chance to let it rejoin.
        """
        log = self._local.log
        appended = log.between(max(self._last_index, log.base.index), log.last.index) if self._progress else []
        small_bytes = sum(len(entry.data) for entry in appended if len(entry.data) < DELAYED_COMMAND_BYTES_MIN)
        self._now_ms, self._last_index = now_ms, log.last.index
        self._progress = {
            store: self._advance(store, matched, small_bytes)
            for store, matched in lagging.items()
            if matched >= log.base.index  # the donor limits writes during a snapshot
        }

    def _advance(self, store: str, matched: int, small_bytes: int) -> Progress:
        """Return a lagging node's new progress, which limits how far the log may grow before large writes are delayed.

        `matched` is the last log index that the node has. The limit rises by half of the bytes that the node has
        received since the last tick, so that its lag shrinks.

        Small writes are never delayed, and have appended `small_bytes` since the last tick. If the node cannot keep up
        even with those, delaying large writes is useless. So the limit expires unless the node receives more than the
        small writes append.
        """
        log, former = self._local.log, self._progress.get(store)
        if former is None:  # its limit starts out expired, because the node has not shown yet that it can catch up
            return Progress(matched, appended_bytes_max=log.appended_bytes + BURST_BYTES, expires_ms=self._now_ms)
        deficit_bytes = min(former.deficit_bytes + small_bytes, BURST_BYTES)  # how far small writes have outrun it
        if matched == former.matched:  # it has received nothing
            return former._replace(deficit_bytes=deficit_bytes)

        received_bytes = sum(len(entry.data) for entry in log.between(max(former.matched, log.base.index), matched))
        # Small writes can take the log far past the limit. Move the limit up to within BURST_BYTES of the log's end, or
        # large writes would have to wait until the node has made up for all of that.
        base_bytes = max(former.appended_bytes_max, log.appended_bytes - BURST_BYTES)
        appended_bytes_max = base_bytes + received_bytes // 2

        if received_bytes > deficit_bytes:  # it gains on the small writes
            renewed_ms = self._now_ms + BACKPRESSURE_TIMEOUT_MS
            return Progress(matched, appended_bytes_max, expires_ms=renewed_ms, deficit_bytes=0)
        return Progress(matched, appended_bytes_max, former.expires_ms, deficit_bytes - received_bytes)

    def must_delay_large_writes(self) -> bool:
        if not self._progress:
            return False
        appended_bytes = self._local.log.appended_bytes
        return any(
            self._now_ms < progress.expires_ms and appended_bytes > progress.appended_bytes_max
            for progress in self._progress.values()
        )
