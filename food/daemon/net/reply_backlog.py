"""What ZeroMQ still holds of the answers to each client, in bytes. ZeroMQ itself counts only messages.

It says when it has freed a message that was sent without a copy. That costs too much for every answer, but answers to
one client leave in order. So one is tracked for every MARK_BYTES, and stands for those before it.

All clients share `bytes_max`. One gets more only while it has less than what is still free (Choudhury and Hahne,
Dynamic Queue Length Thresholds for Shared-Memory Packet Switches, 1998): alone it gets half, and a few that do not read
always leave some for the others.
"""

from __future__ import annotations

import contextlib
import fcntl
import select
import socket as sockets
import struct
import termios
import time
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

import zmq

MARK_BYTES = 64 * 1024
MESSAGE_BYTES = 200  # of memory that ZeroMQ takes for a message besides its content
CLIENTS_MAX = 20_000  # that are remembered although they have nothing unread; nobody says when one has gone
COUNT_EVERY_S = 0.002  # a look at all that are behind, as long as there is no room
STALLED_S = 5.0  # as the kernel does for tcp: DEAD_CLIENT_MS in transport.py
BYTES_ACKED = struct.Struct("120xQ")  # in Linux's struct tcp_info


class Mark(NamedTuple):
    tracker: zmq.MessageTracker
    size: int  # of the answers that it stands for
    end: int  # the kernel has all of it no sooner than `_taken` says so


@dataclass(slots=True, eq=False)
class ClientBacklog:
    """One client's connection."""

    descriptor: int = -1  # ZeroMQ's
    origin: zmq.Frame = field(default_factory=zmq.Frame)  # of the request that is being handled: identities.py
    unmarked: int = 0  # bytes sent since the last mark
    marks: deque[Mark] = field(default_factory=deque)
    held: int = 0  # bytes of the marks, and of what is reserved
    moved_s: float = 0.0  # when the oldest mark became the oldest


class ReplyBacklog:
    def __init__(self, bytes_max: int):
        self.bytes_max = bytes_max
        self.bytes = 0  # what all readers hold
        self._readers: dict[tuple[object, bytes], ClientBacklog] = {}  # by socket and routing id
        self._behind: set[ClientBacklog] = set()  # those with marks
        self._counted_s = 0.0
        self._refused = False  # since the last `tick`

    def reader(self, socket: object, identity: bytes) -> ClientBacklog:
        found = self._readers.get((socket, identity))
        if found is None:
            if len(self._readers) % CLIENTS_MAX == CLIENTS_MAX - 1:
                self._readers = {name: one for name, one in self._readers.items() if one.held}
            found = self._readers[socket, identity] = ClientBacklog()
        return found

    # --- Is there room? ---

    def has_capacity(self, reader: ClientBacklog, size: int) -> bool:
        """Whether the client may get `size` more. One answer may pass the bound, or a large one would never fit."""
        if not reader.held and size <= MARK_BYTES:
            return True
        if reader.held + self.bytes >= self.bytes_max:
            self._count(reader)
            if time.monotonic() - self._counted_s >= COUNT_EVERY_S:
                self._count_all()
        fits = reader.held + self.bytes < self.bytes_max or (not reader.held and size <= MARK_BYTES)
        self._refused |= not fits
        return fits

    def is_over_limit(self, reader: ClientBacklog, times: float = 1.5) -> bool:
        """Whether the client is behind, and what could not be refused has gone far beyond the bound."""
        if self.bytes < times * self.bytes_max or not reader.marks:
            return False
        return not self.has_capacity(reader, 0) and self.bytes >= times * self.bytes_max

    def is_over_hard_limit(self, reader: ClientBacklog) -> bool:
        """Whether even refusals have piled up, so that nothing more is sent."""
        return self.is_over_limit(reader, 2)

    def reserve(self, reader: ClientBacklog, size: int) -> None:
        """For what is not sent yet. A negative size gives it back."""
        reader.held += size
        self.bytes += size

    # --- Counting ---

    def outgoing(self, reader: ClientBacklog, frame: bytes) -> bytes | zmq.Frame:
        """What to give ZeroMQ for this answer."""
        reader.unmarked += len(frame) + MESSAGE_BYTES
        if reader.unmarked < MARK_BYTES:
            return frame
        tracked = zmq.Frame(frame, track=True, copy=False)
        assert tracked.tracker is not None
        if not reader.marks:
            reader.moved_s = time.monotonic()
            self._behind.add(reader)
        begin = reader.marks[-1].end if reader.marks else _taken(reader.descriptor) or 0
        reader.marks.append(Mark(tracked.tracker, reader.unmarked, begin + len(frame)))
        self.reserve(reader, reader.unmarked)
        reader.unmarked = 0
        return tracked

    def _count(self, reader: ClientBacklog) -> None:
        """CURVE frees a message once it has made an encrypted copy, which stays until the kernel has taken it. So a
        mark counts until the next one is freed, too, or until the kernel has taken as much."""
        marks = reader.marks
        while marks and marks[0].tracker.done:
            if not (len(marks) > 1 and marks[1].tracker.done) and _holds_copy(reader):
                break
            self.reserve(reader, -marks.popleft().size)
            reader.moved_s = time.monotonic()
        if not marks:
            self._behind.discard(reader)

    def _count_all(self) -> None:
        for reader in [*self._behind]:
            self._count(reader)
        self._counted_s = time.monotonic()

    def tick(self, local_path: str) -> int:
        """If answers were refused, disconnects clients of the socket at `local_path` that have stopped reading: many of
        them would leave nothing for the others, for ever. Returns how many."""
        self._count_all()
        refused, self._refused = self._refused, False
        if not refused or self.bytes < self.bytes_max * 3 // 4:
            return 0
        stalled = [reader for reader in self._behind if self._counted_s - reader.moved_s >= STALLED_S]
        return sum(_disconnect(reader.descriptor, local_path) for reader in stalled)


def _holds_copy(reader: ClientBacklog) -> bool:
    """ZeroMQ writes a little to each connection in turn, so one that has room may not have got the message yet. That
    does not last: the descriptor may be another connection's by now."""
    if _is_full(reader.descriptor):
        return True
    taken = _taken(reader.descriptor)
    return taken is not None and taken < reader.marks[0].end and time.monotonic() - reader.moved_s < STALLED_S


def _taken(descriptor: int) -> int | None:
    """How many bytes were written to a TCP connection so far; None for any other descriptor."""
    with (
        contextlib.suppress(OSError, struct.error),
        sockets.fromfd(descriptor, sockets.AF_INET, sockets.SOCK_STREAM) as copy,
    ):
        (acked,) = BYTES_ACKED.unpack(copy.getsockopt(sockets.IPPROTO_TCP, sockets.TCP_INFO, BYTES_ACKED.size))
        (queued,) = struct.unpack("i", fcntl.ioctl(copy, termios.TIOCOUTQ, bytes(4)))
        return int(acked + queued)
    return None


def _is_full(descriptor: int) -> bool:
    """Whether the connection is open, and takes no more."""
    if descriptor < 0:
        return False
    poller = select.poll()
    poller.register(descriptor, select.POLLOUT)
    return not poller.poll(0)


def _disconnect(descriptor: int, local_path: str) -> bool:
    """ZeroMQ has no call for it. It may have closed the descriptor, whose number is then another file's: so only a full
    connection of that socket is shut down. ZeroMQ takes that for the client's end, and frees what it holds."""
    with contextlib.suppress(OSError), sockets.fromfd(descriptor, sockets.AF_UNIX, sockets.SOCK_STREAM) as copy:
        if copy.getsockname() == local_path and _is_full(copy.fileno()):
            copy.shutdown(sockets.SHUT_RDWR)
            return True
    return False
