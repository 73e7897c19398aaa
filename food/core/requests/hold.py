"""Hold clients' requests during an election that is expected to take only milliseconds (protocol.md, H3).

A held request has had no effect, so that holding it is no different from a delay in the network.
"""

from __future__ import annotations

from collections.abc import Callable

from food.core.raft.messages import NO_EPOCH, Epoch
from food.core.raft.ready import Outbox
from food.core.state.machine import Result

HOLD_MS_MAX = 300
HELD_MAX, HELD_BYTES_MAX = 2_000, 4 * 1024 * 1024
HOLD_FULL = Result("busy", {"text": "the primary is changing, and many requests are waiting for that: try again"})

Resume = Callable[[int], None]  # handles a held request at the given time


class RequestHold:
    """The requests that wait for the end of an epoch, in their order of arrival."""

    def __init__(self, outbox: Outbox):
        self._outbox = outbox
        self.is_active = False
        self._epoch, self._until_ms = NO_EPOCH, 0
        self._held: list[Resume] = []
        self._held_bytes = 0

    def begin(self, epoch: Epoch, now_ms: int) -> None:
        """Hold requests until the primary of `epoch` has a successor. A hold that is active is not extended."""
        if not self.is_active:
            self.is_active, self._epoch, self._until_ms = True, epoch, now_ms + HOLD_MS_MAX

    def add(self, request: object, resume: Resume, size_bytes: int = 0) -> None:
        if len(self._held) >= HELD_MAX or self._held_bytes + size_bytes > HELD_BYTES_MAX:
            self._outbox.reply(request, HOLD_FULL)
            return
        self._held.append(resume)
        self._held_bytes += size_bytes

    def release_if_due(self, served_epoch: Epoch | None, now_ms: int) -> None:
        """Resume the held requests if the time is up, or if `served_epoch`, which has a primary, is a newer one."""
        if now_ms >= self._until_ms or served_epoch not in (None, self._epoch):
            self.release(now_ms)

    def release(self, now_ms: int) -> None:
        held = self._held
        self.is_active, self._held, self._held_bytes = False, [], 0
        for resume in held:
            resume(now_ms)
