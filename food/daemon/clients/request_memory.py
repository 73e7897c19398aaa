"""The memory for large requests on their way here. ZeroMQ takes in one from each connection before the daemon sees any.

So a client asks before it sends one, and all clients share `bytes_max` until their writes are applied: only then does
the daemon see what memory they have taken. An older client does not ask.
"""

from __future__ import annotations

from typing import NamedTuple

from food.shared.codec import FRAME_BYTES_MAX

KEPT_MS = 5_000  # for a client that sends nothing after all
PROMISES_MAX = 256
UNAPPLIED_FREE_BYTES = 64 * 1024  # small writes, of which some are always under way, must not bar a large one
COPIES = 8  # of a write are in memory on its way to the disk, the other nodes and the state


class Reservation(NamedTuple):
    client: object
    size: int
    until_ms: int


class RequestMemory:
    def __init__(self, bytes_max: int):
        self._bytes_max = bytes_max
        self.reservations: list[Reservation] = []
        self.memory_left = COPIES * bytes_max  # by how much the process can still grow

    def try_reserve(self, client: object, size: int, now_ms: int, unapplied: int = 0) -> bool:
        """Whether the client may send a command of this size now. `unapplied`: bytes of the commands in the log."""
        self.reservations = promises = [promise for promise in self.reservations if promise.until_ms > now_ms]
        taken, most = sum(promise.size for promise in promises), min(self._bytes_max, self.memory_left // COPIES)
        is_alone = not taken and unapplied <= UNAPPLIED_FREE_BYTES
        if (
            size > FRAME_BYTES_MAX
            or len(promises) >= PROMISES_MAX
            or not (is_alone or taken + unapplied + size <= most)
        ):
            return False
        promises.append(Reservation(client, size, now_ms + KEPT_MS))
        return True

    def on_command(self, client: object, size: int) -> None:
        """From here on it counts as unapplied."""
        for at, promise in enumerate(self.reservations):
            if promise.client is client and promise.size == size:
                del self.reservations[at]
                return
