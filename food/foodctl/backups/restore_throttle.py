"""Throttle a restore by adapting the size of each round of transactions. The caller supplies all times.

Other clients' writes queue behind a round, so its duration is the latency that they see. A probe, a round of one key,
shows their latency without the restore. While other clients are active, rounds may take only slightly longer than a
probe, however slow the disks or busy the nodes. Otherwise rounds grow to their limit, unless a slow link would bring
them close to a timeout.
"""

from __future__ import annotations

from collections import deque
from math import inf

KEY_BYTES = 2 * 1024  # the fixed cost of writing a key, expressed in bytes
ROUND_BYTES_MAX = 2 * 1024 * 1024  # a small node has little memory for writes in flight
FIRST_ROUND_BYTES = 16 * KEY_BYTES
SLOWER = 1.3  # allowed ratio of a round's duration to a probe's, while other clients are active
ALONE_ROUND_S = 0.25
ALONE_AFTER_S = 2.0
PROBE_EVERY, PROBES = 8, 7  # probe every 8th round, and use the median of the last 7 probes
STEP = 1.25  # maximum factor between rounds, so that a single slow disk sync changes little


class RestoreThrottle:
    def __init__(self) -> None:
        self._bytes = float(FIRST_ROUND_BYTES)
        self._rounds = 0
        self._probes_s: deque[float] = deque(maxlen=PROBES)
        self._others_s = -inf  # when another client was last noticed

    @property
    def bytes(self) -> int:
        """The number of bytes that the restore may send in its next round of concurrent transactions.

        Each key counts 2 KiB on top of its size, and the last key may exceed the limit. The value is 1 for a round that
        measures the latency of a single key.
        """
        return 1 if self._is_probe else int(self._bytes)

    @property
    def _is_probe(self) -> bool:
        return self._rounds % PROBE_EVERY == 1  # the first round also connects, and opens a session

    def is_alone(self, now_s: float) -> bool:
        return now_s - self._others_s >= ALONE_AFTER_S

    def on_other_writes(self, now_s: float) -> None:
        self._others_s = now_s

    def on_round(self, took_s: float, now_s: float) -> None:
        """Record how long a round of restore transactions took, and resize later rounds to meet a target latency."""
        if self._is_probe:
            self._probes_s.append(took_s)
        elif self._probes_s:
            baseline_s = sorted(self._probes_s)[len(self._probes_s) // 2]
            allowed_s = max(SLOWER * baseline_s, ALONE_ROUND_S if self.is_alone(now_s) else 0.0)
            step = min(max(allowed_s / max(took_s, 1e-6), 1 / STEP), STEP)
            self._bytes = min(max(self._bytes * step, KEY_BYTES), ROUND_BYTES_MAX)
        self._rounds += 1
