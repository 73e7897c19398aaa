"""The fast channel: a small request goes straight to the local daemon over gateway.sock, bypassing ZeroMQ.

A packet consists of one length byte, the credential frame, and the request. Only first attempts use this channel, and
the retry logic is unaware of it: a lost request is resent over ZeroMQ with the same session and sequence number.

The feed's subscription (subscription.py) shares the connection.
"""

from __future__ import annotations

import os
import select
import socket
import time
from collections.abc import Sequence
from typing import Any

from food.aio.channels import POLL_S, Channels
from food.client.channels import CLOSE_WAIT_S, Settings
from food.client.retry import Request, Requester, parse_reply
from food.gateway.backend.subscription import Subscription
from food.shared.wire import credentials
from food.shared.wire.codec import PACKET_BYTES_MAX, PACKETS_MAX, REPLY_PACKET_BYTES_MAX
from food.shared.wire.queries import CURRENT_REVISION, SUBSCRIPTION_REPLIES_MAX, WATCH_START, WITHOUT_KEYS

BUSY_S = 0.1  # how long to use ZeroMQ after more than PACKETS_MAX requests overlapped: its batches are then faster
CONNECT_EVERY_S = 1.0  # while the daemon restarts, nothing listens on the socket
COMMAND_BYTES_MAX = 16 * 1024
SMALL_OPS = ("grant", "renew", "revoke", "may", "brief", "short_gets")  # their replies are always short


def _fits_packet(requester: Requester, request: Request) -> bool:
    """Return whether a request's reply is sure to fit into a packet. `_send_packet` measures the request itself."""
    if request.kind == "e":
        return request.args == WATCH_START
    if request.kind == "w" and request.op in ("put", "txn"):
        is_short = requester.call is not None and len(requester.call.body) <= COMMAND_BYTES_MAX
        return is_short and (request.op == "put" or not _has_get(request.args))
    if request.op == "lease":
        return WITHOUT_KEYS in request.args
    return request.op in SMALL_OPS or (request.op, request.args) == CURRENT_REVISION


def _has_get(txn: Sequence[Any]) -> bool:
    """Return whether a transaction has a get at any depth. Nothing else can make its reply longer than itself."""
    _compares, then, otherwise = txn
    return any(op[0] == "get" or (op[0] == "txn" and _has_get(op[1:])) for op in (*then, *otherwise))


class FastChannel(Channels):
    def __init__(self, settings: Settings):
        super().__init__(settings)
        self._own = settings.target.endpoints[0]
        self._connection: socket.socket | None = None
        self._poller = select.poll()  # of `_connection`; cheaper than a `recv` that fails
        self._connect_at = self._busy_until = 0.0
        self.subscription = Subscription(self._send_subscription)

    @property
    def knows_primary(self) -> bool:
        finder = self._sockets.finder
        # A daemon that has exited refuses nothing, and the other nodes still name it as the primary for a while.
        is_doubtful = finder.target == self._own or finder.epoch < 0
        return finder.target is not None and not (is_doubtful and finder.is_seeking)

    async def close(self, wait_s: float = CLOSE_WAIT_S) -> None:
        self._disconnect()
        await super().close(wait_s)

    def _send_soon(self, requester: Requester) -> None:
        request = requester.request
        is_small = request and (request.small or _fits_packet(requester, request))
        if not (request and is_small and self._has_room(requester) and self._send_now(requester, request)):
            super()._send_soon(requester)

    def _has_room(self, requester: Requester) -> bool:
        """Return whether few requests have recently overlapped, including the one from `requester`.

        A few requests are fastest over the direct socket to the local daemon. Many are faster in batches over ZeroMQ.
        """
        if len(self._in_flight) > PACKETS_MAX:
            self._busy_until = requester.started + BUSY_S
        return requester.started >= self._busy_until

    def _send_now(self, requester: Requester, request: Request) -> bool:
        """Try to send the request directly to the local daemon over gateway.sock, and return whether it was sent.

        This applies only to a first attempt that has a credential, and whose retry logic chose the local daemon.
        """
        now = time.monotonic()
        is_first_attempt = requester.call is not None and not requester.call.attempts
        if not request.credential or not is_first_attempt or requester.due(now) != self._own:
            return False
        if not self._send_packet(request.credential, requester.frame(), now):
            return False
        requester.on_sent(self._own, now)
        self._tick_by(now + POLL_S, now)
        return True

    def _send_subscription(self, frame: bytes) -> bool:
        self._bind_loop()
        return self._send_packet(credentials.GATEWAY, frame, time.monotonic())

    def _send_packet(self, credential: bytes, frame: bytes, now: float) -> bool:
        if not (connection := self._connection or self._connect(now)):
            return False
        credential_frame = credentials.frame(credential)
        packet = b"%c%b%b" % (len(credential_frame), credential_frame, frame)
        if len(packet) > PACKET_BYTES_MAX:  # because of long keys. The daemon would read only its beginning
            return False
        try:
            connection.send(packet)
        except OSError:  # the socket is full, or closed and its EOF not yet read
            return False
        return True

    def _connect(self, now: float) -> socket.socket | None:
        assert self._loop
        if now >= self._connect_at and os.path.isabs(self._own):
            self._connect_at = now + CONNECT_EVERY_S
            try:
                self._connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
                self._connection.connect(os.path.join(os.path.dirname(self._own), "gateway.sock"))
                self._poller = select.poll()
                self._poller.register(self._connection, select.POLLIN)
                self._loop.add_reader(self._connection, self._receive_packets, self._connection)
            except OSError:
                self._disconnect()
        return self._connection

    def _receive_packets(self, connection: socket.socket) -> None:
        """Handle one packet. After a reply to the subscription, also handle those behind it, for the feed to merge."""
        if self._receive_packet(connection):
            for _ in range(SUBSCRIPTION_REPLIES_MAX + PACKETS_MAX):
                if connection is not self._connection or not self._poller.poll(0):
                    break
                self._receive_packet(connection)

    def _receive_packet(self, connection: socket.socket) -> bool:
        """Handle the next packet, and return whether it was a reply to the subscription."""
        try:
            packet = connection.recv(REPLY_PACKET_BYTES_MAX)
        except OSError:  # after a reset, the next recv returns EOF
            return False
        if not packet:
            self._disconnect()
        elif reply := parse_reply(packet):
            if reply.attempt < 0:
                self.subscription.on_reply(reply)
                return True
            self._take(self._own, reply, time.monotonic())
        return False

    def _disconnect(self) -> None:
        if self._connection and self._loop:
            self._loop.remove_reader(self._connection)
            self._connection.close()
        self._connection = None
        self.subscription.on_disconnect()
