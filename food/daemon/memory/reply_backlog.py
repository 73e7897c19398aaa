"""Tracks how many bytes of replies ZeroMQ still holds for each client. ZeroMQ itself counts only messages.

ZeroMQ reports when it frees a zero-copy message. Tracking every reply would cost too much, but replies to one client
leave in order. So one reply per TRACKING_BYTES is tracked (a mark), and it represents those before it.

All clients share `bytes_max`. A client gets more only while it holds less than what is still free (Choudhury and Hahne,
Dynamic Queue Length Thresholds for Shared-Memory Packet Switches, 1998). A single client thus gets half, and a few
clients that do not read always leave some capacity for the others.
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

TRACKING_BYTES = 64 * 1024
MESSAGE_BYTES = 200  # ZeroMQ's memory overhead per message
CLIENTS_MAX = 20_000  # clients without a backlog are pruned at this count, because disconnects are not reported
RECOUNT_INTERVAL_S = 0.002  # how often all backlogs are recounted while there is no capacity
STALLED_S = 5.0  # matches the kernel's timeout for TCP clients: DEAD_CLIENT_MS in transport.py
# Multiples of `bytes_max`. Above the first, a write's reply omits its reads. Above the second, even "busy" is dropped.
SOFT_LIMIT, HARD_LIMIT = 1.5, 2
BYTES_ACKED = struct.Struct("120xQ")  # in Linux's struct tcp_info


class Mark(NamedTuple):
    """A reply whose departure from ZeroMQ's queue is tracked. Its `size` includes earlier untracked replies."""

    tracker: zmq.MessageTracker
    size: int  # total bytes of the replies that it represents
    end: int  # the kernel cannot have all of it before `_bytes_written` reaches this value


@dataclass(slots=True, eq=False)
class ClientBacklog:
    """The replies still queued for one client connection, and the bytes reserved for its future replies."""

    descriptor: int = -1  # owned by ZeroMQ
    origin: zmq.Frame = field(default_factory=zmq.Frame)  # a frame of the current request; see identities.py
    untracked_bytes: int = 0  # bytes sent since the last mark
    marks: deque[Mark] = field(default_factory=deque)
    held_bytes: int = 0  # bytes in marks, plus reserved bytes
    progressed_s: float = 0.0  # when the oldest mark became the oldest


class ReplyBacklog:
    """Accounts for the reply bytes queued for all clients, and decides whether a client may get more."""

    def __init__(self, bytes_max: int):
        self.bytes_max = bytes_max
        self.bytes = 0  # total held for all clients
        self.discarding: set[object] = set()  # sockets on which the rest of a dropped request has yet to be read
        self._readers: dict[tuple[object, bytes], ClientBacklog] = {}  # by socket and routing id
        self._backlogged: set[ClientBacklog] = set()  # those with marks
        self._all_recounted_s = 0.0
        self._refused_since_tick = False

    def reader(self, socket: object, identity: bytes) -> ClientBacklog:
        """Return the backlog of the client with this routing ID, creating it if necessary."""
        backlog = self._readers.get((socket, identity))
        if backlog is None:
            if len(self._readers) % CLIENTS_MAX == CLIENTS_MAX - 1:
                self._readers = {name: other for name, other in self._readers.items() if other.held_bytes}
            backlog = self._readers[socket, identity] = ClientBacklog()
        return backlog

    # --- Capacity ---

    def has_capacity(self, reader: ClientBacklog, size: int) -> bool:
        """Return whether `size` more bytes may be queued for the client.

        A client may get more while its backlog is smaller than the unused part of `bytes_max`, the budget that all
        clients share. The last reply may overshoot; otherwise a large one would never fit. A client without a backlog
        can always get a small reply. Before refusing, this releases the replies that have been sent meanwhile.
        """
        if not reader.held_bytes and size <= TRACKING_BYTES:
            return True
        if reader.held_bytes + self.bytes >= self.bytes_max:
            self._release_sent(reader)
            if time.monotonic() - self._all_recounted_s >= RECOUNT_INTERVAL_S:
                self._release_all_sent()
        fits = reader.held_bytes + self.bytes < self.bytes_max or (not reader.held_bytes and size <= TRACKING_BYTES)
        if not fits:
            self._refused_since_tick = True  # lets `tick` disconnect stalled clients
        return fits

    def is_over_limit(self, reader: ClientBacklog, times: float = SOFT_LIMIT) -> bool:
        """Return whether this client has queued replies while all clients together hold `times` * `bytes_max`.

        The total can exceed the budget `bytes_max`, because the reply to an executed write cannot be replaced by
        "busy".
        """
        if self.bytes < times * self.bytes_max or not reader.marks:
            return False
        return not self.has_capacity(reader, 0) and self.bytes >= times * self.bytes_max

    def reserve(self, reader: ClientBacklog, size: int) -> None:
        """Reserve `size` bytes for a reply that has not been sent yet. A negative size releases them."""
        reader.held_bytes += size
        self.bytes += size

    # --- Counting ---

    def track_outgoing(self, reader: ClientBacklog, frame: bytes) -> bytes | zmq.Frame:
        """Count a reply toward the client's backlog, and return the frame to send.

        Once per TRACKING_BYTES of replies, that is a tracked zmq.Frame, which shows when ZeroMQ has sent it. Otherwise
        it is `frame` itself.
        """
        reader.untracked_bytes += len(frame) + MESSAGE_BYTES
        if reader.untracked_bytes < TRACKING_BYTES:
            return frame
        tracked = zmq.Frame(frame, track=True, copy=False)
        assert tracked.tracker is not None
        if not reader.marks:
            reader.progressed_s = time.monotonic()
            self._backlogged.add(reader)
        stream_offset = reader.marks[-1].end if reader.marks else (_bytes_written(reader.descriptor) or 0)
        reader.marks.append(Mark(tracked.tracker, reader.untracked_bytes, stream_offset + len(frame)))
        self.reserve(reader, reader.untracked_bytes)
        reader.untracked_bytes = 0
        return tracked

    def _release_sent(self, reader: ClientBacklog) -> None:
        """Subtract the replies that have left ZeroMQ's queue from the client's backlog.

        CURVE frees a message after making an encrypted copy, which stays until the kernel accepts it. So a tracked
        reply (a mark) counts until the next one is also freed, or until the kernel has accepted that many bytes.
        """
        marks = reader.marks
        while marks and marks[0].tracker.done:
            if not (len(marks) > 1 and marks[1].tracker.done) and _holds_copy(reader):
                break
            self.reserve(reader, -marks.popleft().size)
            reader.progressed_s = time.monotonic()
        if not marks:
            self._backlogged.discard(reader)

    def _release_all_sent(self) -> None:
        for reader in [*self._backlogged]:
            self._release_sent(reader)
        self._all_recounted_s = time.monotonic()

    def tick(self, local_path: str) -> int:
        """Recount all backlogs, disconnect stalled local clients if necessary, and return how many were disconnected.

        `local_path` is the Unix socket of local clients. Those that have stopped reading are disconnected only if the
        shared budget is nearly used up and replies were refused since the last call. Enough of them would otherwise
        starve the other clients forever.
        """
        self._release_all_sent()
        refused, self._refused_since_tick = self._refused_since_tick, False
        if not refused or self.bytes < self.bytes_max * 3 // 4:
            return 0
        stalled = [reader for reader in self._backlogged if self._all_recounted_s - reader.progressed_s >= STALLED_S]
        return sum(_disconnect(reader.descriptor, local_path) for reader in stalled)


def _holds_copy(reader: ClientBacklog) -> bool:
    """Return whether ZeroMQ may still hold an encrypted copy of the oldest tracked reply to this client.

    ZeroMQ writes a little to each connection in turn, so even a writable one may not have the message yet. That
    assumption expires after STALLED_S, because the descriptor may belong to another connection by then.
    """
    if _is_full(reader.descriptor):
        return True
    written = _bytes_written(reader.descriptor)
    return written is not None and written < reader.marks[0].end and time.monotonic() - reader.progressed_s < STALLED_S


def _bytes_written(descriptor: int) -> int | None:
    """Return how many bytes have been written to a TCP connection, or None for any other descriptor."""
    with (
        contextlib.suppress(OSError, struct.error),
        sockets.fromfd(descriptor, sockets.AF_INET, sockets.SOCK_STREAM) as copy,
    ):
        (acked,) = BYTES_ACKED.unpack(copy.getsockopt(sockets.IPPROTO_TCP, sockets.TCP_INFO, BYTES_ACKED.size))
        (queued,) = struct.unpack("i", fcntl.ioctl(copy, termios.TIOCOUTQ, bytes(4)))
        return int(acked + queued)
    return None


def _is_full(descriptor: int) -> bool:
    """Return whether the connection is open and its send buffer is full."""
    if descriptor < 0:
        return False
    poller = select.poll()
    poller.register(descriptor, select.POLLOUT)
    return not poller.poll(0)


def _disconnect(descriptor: int, local_path: str) -> bool:
    """Shut down a stalled connection to the Unix socket at `local_path`, and return whether that was done.

    ZeroMQ has no call for this, and may have closed the descriptor, whose number could now be another file's. So only a
    full connection of that socket is shut down. ZeroMQ sees a client disconnect and frees its queue.
    """
    with contextlib.suppress(OSError), sockets.fromfd(descriptor, sockets.AF_UNIX, sockets.SOCK_STREAM) as copy:
        if copy.getsockname() == local_path and _is_full(copy.fileno()):
            copy.shutdown(sockets.SHUT_RDWR)
            return True
    return False
