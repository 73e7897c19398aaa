"""Give each change of a lock or a queue to only one of the clients that wait for it.

Otherwise all of them would wake up and write, and all but one in vain.

Rule W9. The waiters for one of food's own locks or queues take turns, so a handover costs a few log entries however
many wait. A node gives each change to only one of them, whose write is the next change. That one is drawn by lot,
because a fixed order could starve a waiter. If no change follows within 250 ms and four syncs, twice as many waiters
get the last change, and so on. So a waiter may miss changes, but never the last one, and a dead waiter delays the
others only briefly. Turns decide nothing: a lock or a job is still taken by a transaction on its key.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import NamedTuple

from food.core.state.transaction import Span

TURN_MS = 250  # if no further change follows this soon, the chosen client may be dead, so others get the change too
TURN_SYNCS = 4  # the chosen client's write also waits for the disks


def draw_waiter(count: int, revision: int) -> int:
    """Return which of `count` waiters gets the changes up to `revision`. Each has the same chance.

    Any fixed order could starve a waiter: among clients that lock in a rhythm, it would only ever be woken to learn
    that another has taken the lock.
    """
    return int.from_bytes(blake2b(b"%d" % revision, digest_size=8).digest(), "big") % count


class Turn(NamedTuple):
    revision: int  # of the change
    began_ms: int
    waiters: int  # how many have got the change in this turn


class Turns:
    """The current turn of each key range whose waiters do not all have its last change yet."""

    def __init__(self) -> None:
        self._turns: dict[Span, Turn] = {}  # oldest first

    def claim(self, keys: Span, revision: int, now_ms: int) -> bool:
        """Return whether a waiter may have the change at `revision`, because no other has had it or a later one."""
        if keys in self._turns and revision <= self._turns[keys].revision:
            return False
        self._turns.pop(keys, None)
        self._turns[keys] = Turn(revision, now_ms, 1)
        return True

    def end_overdue(self, now_ms: int, sync_ms: int, release: Callable[[Span, int], bool]) -> None:
        """Follow each turn in which nothing has changed by one for twice as many waiters.

        `release` gives the change to up to that many, and returns whether any waited. Waking all at once could make
        every later turn overdue too, because the chosen client would be slowed down by the others.
        """
        while self._turns:
            keys, turn = next(iter(self._turns.items()))
            if now_ms - turn.began_ms < TURN_MS + TURN_SYNCS * sync_ms:
                return
            del self._turns[keys]
            if release(keys, 2 * turn.waiters):
                self._turns[keys] = Turn(turn.revision, now_ms, 2 * turn.waiters)
