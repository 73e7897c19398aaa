"""The memory for large requests on their way here. ZeroMQ takes in one from each connection before the daemon sees any.

So a client asks before it sends one, and all clients share `bytes_max`. An older client does not ask.
"""

from __future__ import annotations

from typing import NamedTuple

from food.shared.codec import FRAME_BYTES_MAX

KEPT_MS = 5_000  # for a client that sends nothing after all
PROMISES_MAX = 256


class Promise(NamedTuple):
    client: object
    size: int
    until_ms: int


class RequestRoom:
    def __init__(self, bytes_max: int):
        self._bytes_max = bytes_max
        self.promises: list[Promise] = []

    def ask(self, client: object, size: int, now_ms: int) -> bool:
        """Whether the client may send a command of this size now."""
        self.promises = promises = [promise for promise in self.promises if promise.until_ms > now_ms]
        taken = sum(promise.size for promise in promises)
        if size > FRAME_BYTES_MAX or len(promises) >= PROMISES_MAX or (taken and taken + size > self._bytes_max):
            return False
        promises.append(Promise(client, size, now_ms + KEPT_MS))
        return True

    def on_command(self, client: object, size: int) -> None:
        """From here on the log's bound holds for it."""
        for at, promise in enumerate(self.promises):
            if promise.client is client and promise.size == size:
                del self.promises[at]
                return
