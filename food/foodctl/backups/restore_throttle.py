"""How much a restore writes at a time. It reads no clock: it is told how long each round took.

A round takes the same way as other clients' writes, which wait for it. So the time of a round is what they feel, and
that of a probe, a round of one key, is what they would feel without the restore. While there are others, rounds are
kept to a little more than that, however slow the disks are and however busy the nodes. Otherwise they grow to their
limit, unless the link is so narrow that they would come near a timeout.
"""

from __future__ import annotations

from collections import deque
from math import inf

KEY_BYTES = 2 * 1024  # writing a key takes as long as this many more bytes
ROUND_BYTES_MAX = 2 * 1024 * 1024  # a small node has little room for writes under way
FIRST_ROUND_BYTES = 16 * KEY_BYTES
SLOWER = 1.3  # than a probe a round may be, while there are other clients
ALONE_ROUND_S = 0.25
ALONE_AFTER_S = 2.0
PROBE_EVERY, PROBES = 8, 7  # rounds; the median of so many counts
STEP = 1.25  # from one round to the next, so that a single slow save changes little


class RestoreThrottle:
    def __init__(self) -> None:
        self._bytes = float(FIRST_ROUND_BYTES)
        self._rounds = 0
        self._probes_s: deque[float] = deque(maxlen=PROBES)
        self._others_s = -inf  # when another client was last noticed

    @property
    def bytes(self) -> int:
        """Of the next round, with KEY_BYTES for each key. It ends with the key that takes it to so many."""
        return 1 if self._is_probe else int(self._bytes)

    @property
    def _is_probe(self) -> bool:
        return self._rounds % PROBE_EVERY == 1  # the first round also connects, and opens a session

    def is_alone(self, now_s: float) -> bool:
        return now_s - self._others_s >= ALONE_AFTER_S

    def on_other_writes(self, now_s: float) -> None:
        self._others_s = now_s

    def on_round(self, took_s: float, now_s: float) -> None:
        if self._is_probe:
            self._probes_s.append(took_s)
        elif self._probes_s:
            usual_s = sorted(self._probes_s)[len(self._probes_s) // 2]
            allowed_s = max(SLOWER * usual_s, ALONE_ROUND_S if self.is_alone(now_s) else 0.0)
            step = min(max(allowed_s / max(took_s, 1e-6), 1 / STEP), STEP)
            self._bytes = min(max(self._bytes * step, KEY_BYTES), ROUND_BYTES_MAX)
        self._rounds += 1
