"""A connection to a witness, on which one call runs at a time. No method blocks.

The connection stays open between calls, so a call costs one round trip. Its addresses are numeric, because a slow DNS
lookup would block the ZeroMQ I/O thread that also carries the replication.
"""

from __future__ import annotations

import select
from collections.abc import Sequence
from contextlib import suppress

import zmq

from food.shared.net.keepalive import enable_keepalive
from food.shared.security.curve import (
    DISCONNECTED,
    FAILED,
    FAILED_AUTH,
    SUCCEEDED,
    SocketMonitor,
    encrypt_connection,
    is_handshake_timeout,
)
from food.shared.security.witness_file import WitnessFile, join_address
from food.shared.wire.witness import WitnessCall, WitnessReply
from food.shared.wire.witness_requests import FRAME_BYTES_MAX, pack_call, parse_alone_ms, parse_reply

REPLY_MS = 2_500  # shorter than the core's own timeout, so that it learns why a call failed
TIMEOUTS_MAX = 4  # in a row, after which an open connection is replaced: a proxy may keep a dead one alive
DEAD_MS = 5_000
QUEUE_MAX = 4
REPLIES_PER_RECEIVE_MAX = 16
CONNECTED = int(zmq.EVENT_CONNECTED)
_SOCKET_OPTIONS = {
    zmq.LINGER: 0,
    zmq.SNDHWM: QUEUE_MAX,
    zmq.RCVHWM: QUEUE_MAX,
    zmq.MAXMSGSIZE: FRAME_BYTES_MAX,
    zmq.RECONNECT_IVL: 100,
    zmq.RECONNECT_IVL_MAX: 1_000,
}

UNREACHABLE = "accepts no connection"
SILENT = f"does not reply within {REPLY_MS / 1000:g} s"
KEY_REFUSED = "does not know this cluster's key: the cluster was removed there, or the witness has lost its data"
# A proxy without a server behind it, and a server with another key, both close the connection without a word.
HANDSHAKE_FAILED = (
    "ends the handshake: it may be down behind a proxy, or a service with other keys may have that address"
)


class WitnessLink:
    """Carries out calls to one witness. Call `receive` when `fileno` is readable, and when `deadline_ms` has come."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], file: WitnessFile, addresses: Sequence[str]):
        """Prepare a link without connecting yet. `addresses` are the host's numeric ones, which are tried in turn."""
        self.deadline_ms: int | None = None  # of the outstanding call
        self._context, self._file, self._addresses = context, file, [*addresses]
        self._epoll = select.epoll()
        self._connection: tuple[zmq.Socket[bytes], SocketMonitor] | None = None
        self._is_connected = False  # by TCP; the handshake may still run
        self._timeouts = 0
        self._call: WitnessCall | None = None
        self._alone_ms = 0  # for the reply to that call

    def fileno(self) -> int:
        return self._epoll.fileno()

    def start(self, call: WitnessCall, now_ms: int) -> WitnessReply | None:
        """Send a call in place of the outstanding one. Return its reply if that is known already."""
        assert call.witness == self._file.id
        self._call, self.deadline_ms = call, now_ms + REPLY_MS
        self._alone_ms = 0
        if not self._addresses:
            return self._fail("has a host name that cannot be resolved: check DNS, or use an IP address")
        try:
            self._connection = self._connection or self._connect()
        except (zmq.ZMQError, OSError) as error:  # for example, this process has no file descriptor left
            return self._fail(f"cannot be connected to: {error}")
        self._send()
        return self.receive(now_ms)  # sending may have consumed the descriptor's edge-triggered signal

    def receive(self, now_ms: int) -> WitnessReply | None:
        """Handle the connection's events and replies. Return the outstanding call's reply or failure, if it has one."""
        if failure := self._handle_events():
            self._disconnect()
            return self._fail(failure)
        if reply := self._take_reply():
            self._call, self.deadline_ms, self._timeouts = None, None, 0
            return reply._replace(error=self._describe(reply.error)) if reply.error else reply
        if self.deadline_ms is None or now_ms < self.deadline_ms:
            return None
        failure = SILENT if self._is_connected else UNREACHABLE
        self._timeouts += 1
        # A slow handshake must get its time: after a restart of the witness, all its clusters connect at once.
        if not self._is_connected or self._timeouts >= TIMEOUTS_MAX:
            self._disconnect()
        return self._fail(failure)

    def close(self) -> None:
        self._disconnect()
        self._epoll.close()

    def _connect(self) -> tuple[zmq.Socket[bytes], SocketMonitor]:
        address = self._addresses[0]
        socket = self._context.socket(zmq.DEALER)
        try:
            for option, value in _SOCKET_OPTIONS.items():
                socket.setsockopt(option, value)
            socket.setsockopt(zmq.IPV6, int(":" in address))
            enable_keepalive(socket, DEAD_MS)
            encrypt_connection(socket, self._file.keys)
            events = SocketMonitor(self._context, socket, CONNECTED | SUCCEEDED | FAILED | DISCONNECTED)
        except zmq.ZMQError:
            socket.disable_monitor()
            socket.close(0)
            raise
        for polled in (socket, events.socket):
            self._epoll.register(int(polled.FD), select.EPOLLIN)
        socket.connect(f"tcp://{join_address(address, self._file.port)}")
        return socket, events

    def _disconnect(self) -> None:
        """Close the connection, if any, and discard what it has not sent. The next one uses the next address."""
        if not self._connection:
            return
        (socket, events), self._connection = self._connection, None
        for polled in (socket, events.socket):
            self._epoll.unregister(int(polled.FD))
        events.close()
        socket.close(0)
        self._is_connected, self._timeouts = False, 0
        self._addresses.append(self._addresses.pop(0))

    def _send(self) -> None:
        """Queue the outstanding call, which ZeroMQ sends once it is connected. If the queue is full, it times out."""
        if self._call and self._connection:
            with suppress(zmq.Again):
                self._connection[0].send(pack_call(self._call), zmq.NOBLOCK)

    def _handle_events(self) -> str:
        """Track the connection's state. Return why its handshake has failed, or ""."""
        for event, value, _ in self._connection[1].take() if self._connection else ():
            if is_handshake_timeout(event, value):
                return SILENT
            if event & FAILED:
                return KEY_REFUSED if event == FAILED_AUTH else HANDSHAKE_FAILED
            self._is_connected = event != DISCONNECTED
            if event == DISCONNECTED:  # the call may have been lost with the connection
                self._send()
        return ""

    def _take_reply(self) -> WitnessReply | None:
        """Empty the socket, and return the reply to the outstanding call if it was there."""
        found = None
        with suppress(zmq.Again):
            for _ in range(REPLIES_PER_RECEIVE_MAX if self._connection else 0):
                assert self._connection
                frame = self._connection[0].recv(zmq.NOBLOCK)
                if self._call is None:
                    continue
                if (alone_ms := parse_alone_ms(frame, self._call.number)) is not None:
                    self._alone_ms = alone_ms
                elif (reply := parse_reply(frame)) and reply.number == self._call.number:
                    found = reply._replace(alone_ms=self._alone_ms)
        return found

    def _fail(self, failure: str) -> WitnessReply | None:
        call, self._call, self.deadline_ms = self._call, None, None
        return WitnessReply(call.number, error=self._describe(failure)) if call else None

    def _describe(self, failure: str) -> str:
        return f"{self._file.address} {failure}"
