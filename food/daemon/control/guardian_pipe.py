"""The daemon's end of the pipe to its guardian.

The daemon sends heartbeats and requests, such as a new promotion score. The guardian executes and confirms each
request. The packets are defined in food/shared/wire/guardian_packets.py, where `order` is a request's number.
"""

from __future__ import annotations

import json
import socket
from typing import Any, Unpack

from food.shared.wire.guardian_packets import GuardianRequest, Hello, ToDaemon, ToGuardian

PACKET_BYTES_MAX = 64 * 1024
HEARTBEAT_MS = 50
UNSENT_MAX = 1_000
TEXT_CHARS_MAX = 2_000  # so that every packet stays below PACKET_BYTES_MAX
EXIT_REASON_MS = 500  # how long an exiting daemon waits for a guardian that is slow to read


class GuardianExited(Exception):
    """The guardian (the daemon's supervisor) has exited or stopped reading. The daemon must not run without it."""


class GuardianPipe:
    """The daemon's socket to its supervisor, the guardian. Queues outgoing packets and tracks open requests."""

    def __init__(self, descriptor: int):
        self._socket = socket.socket(fileno=descriptor)
        self._last_request = 0
        self._unconfirmed: set[int] = set()
        self._last_failure = (0, "")  # the number and error of the last request that failed
        self._unsent: list[dict[str, Any]] = []  # in order; filled only while the guardian is slow to read
        self._heartbeat_ms = 0
        self._heartbeats = 0

    def fileno(self) -> int:
        return self._socket.fileno()

    # --- Receiving ---

    def receive_hello(self) -> Hello:
        """Wait for the guardian's first packet: the settings, this node's name, the cluster's nodes and the keys."""
        hello = self._receive()["hello"]
        self._socket.setblocking(False)
        return hello

    def receive(self) -> list[ToDaemon]:
        """Return the packets that have arrived, without blocking, and mark confirmed requests as done."""
        packets: list[ToDaemon] = []
        while True:
            try:
                packet = self._receive()
            except BlockingIOError:
                return packets
            if "done" in packet:
                self._unconfirmed.discard(packet["done"])
                if error := packet.get("error"):
                    self._last_failure = packet["done"], error
            packets.append(packet)

    def _receive(self) -> ToDaemon:
        try:
            data = self._socket.recv(PACKET_BYTES_MAX)
        except ConnectionError:
            data = b""
        if not data:
            raise GuardianExited("the daemon's supervisor process (guardian) has exited")
        packet: ToDaemon = json.loads(data)
        return packet

    # --- Sending (non-blocking, except for the exit reason) ---

    def request(self, **fields: Unpack[GuardianRequest]) -> int:
        """Send a request to the guardian, and return its number for `is_pending` and `error`."""
        self._last_request += 1
        self._unconfirmed.add(self._last_request)
        self.send(order=self._last_request, **fields)
        return self._last_request

    def is_pending(self, number: int) -> bool:
        return number in self._unconfirmed

    def error(self, number: int) -> str:
        """Return the guardian's error for the request with this number, or "". Only the latest failure is kept."""
        failed, why = self._last_failure
        return why if failed == number else ""

    def send(self, **fields: Unpack[ToGuardian]) -> None:
        if len(self._unsent) >= UNSENT_MAX:
            raise GuardianExited(
                f"the guardian (supervisor) is not reading the daemon's messages: {UNSENT_MAX} are queued"
            )
        self._unsent.append(
            {name: value[:TEXT_CHARS_MAX] if isinstance(value, str) else value for name, value in fields.items()}
        )
        self._flush()

    def send_exit_reason(self, reason: str) -> None:
        self._socket.settimeout(EXIT_REASON_MS / 1000)
        self.send(exiting=reason)

    def feed_watchdog(self, now_ms: int) -> None:
        """Send the guardian's watchdog a heartbeat if one is due. Call this often."""
        if self._unsent:
            self._flush()
        if now_ms - self._heartbeat_ms >= HEARTBEAT_MS and not self._unsent:
            self._heartbeat_ms = now_ms
            self._heartbeats += 1
            self.send(beat=self._heartbeats)

    def _flush(self) -> None:
        while self._unsent:
            try:
                self._socket.send(json.dumps(self._unsent[0]).encode())
            except (BlockingIOError, TimeoutError):
                return
            except OSError:
                raise GuardianExited("the daemon's supervisor process (guardian) has exited") from None
            self._unsent.pop(0)
