"""Limits the memory used by large incoming requests.

ZeroMQ buffers one request from each connection before the daemon sees any. So a client reserves memory before it sends
a large one. All clients share `bytes_max` until their writes are applied, because only then does the daemon see how
much memory they used.
"""

from __future__ import annotations

from typing import NamedTuple

from food.shared.wire.codec import FRAME_BYTES_MAX

RESERVATION_MS = 5_000  # a reservation expires if the client does not send its request
RESERVATIONS_MAX = 256
UNAPPLIED_IGNORED_BYTES = 64 * 1024  # some small writes are always in flight, and must not block a large one
COPIES_PER_WRITE = 8  # copies of a write that are in memory on its way to the disk, the peers and the state


class Reservation(NamedTuple):
    client: object
    size: int
    until_ms: int


class RequestMemory:
    """Grants clients short-lived memory reservations for large writes."""

    def __init__(self, bytes_max: int):
        self.bytes_max = bytes_max
        self.reservations: list[Reservation] = []
        self.headroom_bytes = COPIES_PER_WRITE * bytes_max  # bytes by which the process can still grow

    @property
    def usable_bytes(self) -> int:
        """The limit, lowered to what the free memory allows."""
        return min(self.bytes_max, self.headroom_bytes // COPIES_PER_WRITE)

    def reserved_bytes(self, now_ms: int) -> int:
        return sum(reservation.size for reservation in self.reservations if reservation.until_ms > now_ms)

    def try_reserve(self, client: object, size: int, now_ms: int, unapplied: int = 0) -> bool:
        """Reserve memory for a client's command of `size` bytes, and return whether that succeeded.

        `unapplied` is the total size of the commands that are in the log but not yet applied.
        """
        self.reservations = [reservation for reservation in self.reservations if reservation.until_ms > now_ms]
        if size > FRAME_BYTES_MAX or len(self.reservations) >= RESERVATIONS_MAX:
            return False
        reserved = self.reserved_bytes(now_ms)
        fits = reserved + unapplied + size <= self.usable_bytes
        is_alone = not reserved and unapplied <= UNAPPLIED_IGNORED_BYTES
        if not (fits or is_alone):
            return False
        self.reservations.append(Reservation(client, size, now_ms + RESERVATION_MS))
        return True

    def on_command(self, client: object, size: int) -> None:
        """Release the memory that a client reserved for a write of `size` bytes, now that the write has arrived."""
        for position, reservation in enumerate(self.reservations):
            if reservation.client is client and reservation.size == size:
                del self.reservations[position]
                return
