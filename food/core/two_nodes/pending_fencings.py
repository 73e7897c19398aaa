"""Limit how long each pending entry of the fencing history keeps the peer from rejoining (protocol.md, O9).

A fencer ends a fencing at its timeout. But an entry stays pending if its fencer hangs, and sometimes for good. Entries
have neither an ID nor a start time, so they are told apart by a checksum of their origin, client and action.

Invariant: an entry that has expired stays expired for as long as the history shows it, also after a restart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

PENDING_MS_MAX = 900_000
MINUTE_MS = 60_000

Ages = tuple[tuple[int, int], ...]  # for each entry: its checksum, and the whole minutes for which it has been pending


class Entry(NamedTuple):
    since_ms: int
    checksum: int


class PendingFencings:
    """The pending fencings of the peer that the last peer check showed."""

    def __init__(self) -> None:
        self._entries: list[Entry] = []  # oldest first
        self._completed: object = None  # the completed fencings that the last check showed; None before the first

    def on_peer_check(self, checksums: Iterable[int], completed: object, saved: Ages, now_ms: int) -> None:
        """Record the pending entries. `saved` is the result of `ages` from an earlier process, if any."""
        if self._completed is None:
            self._entries = sorted(Entry(now_ms - minutes * MINUTE_MS, checksum) for checksum, minutes in saved)
        unmatched = Counter(checksums)
        kept = []
        for entry in self._entries:  # of equal entries, the youngest is the one that has ended
            if unmatched[entry.checksum]:
                unmatched[entry.checksum] -= 1
                kept.append(entry)
        is_retry = self._completed not in (None, completed) and kept == self._entries
        self._entries = kept
        self._completed = completed
        if is_retry:  # a fencing has ended, and an equal entry has taken its place
            self.renew_youngest(now_ms)
        self._entries += (Entry(now_ms, checksum) for checksum in unmatched.elements())

    def renew_youngest(self, now_ms: int) -> None:
        """Restart the time of the youngest entry, unless that has expired."""
        if self.is_any_current(now_ms):
            self._entries[-1] = self._entries[-1]._replace(since_ms=now_ms)

    def is_any_current(self, now_ms: int) -> bool:
        return bool(self._entries) and now_ms - self._entries[-1].since_ms < PENDING_MS_MAX

    def ages(self, now_ms: int) -> Ages:
        """Return what to save for a restart. That changes once a minute for each entry, and not during a failover."""
        minutes = ((one.checksum, min(now_ms - one.since_ms, PENDING_MS_MAX) // MINUTE_MS) for one in self._entries)
        return tuple((checksum, count) for checksum, count in minutes if count)
