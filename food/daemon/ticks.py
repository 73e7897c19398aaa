"""Schedules the core's ticks. They are most of an idle daemon's CPU cost, so an idle daemon ticks less often.

A member is idle if it has seen only routine messages for a while, and is in sync with every node that has not been
silent for long. Anything that a failover waits for starts with a message or a request, which ends idle mode at once, or
with a silence longer than RECENT_CONTACT_MS. Heartbeats, polls and lease expiry stay on time in either mode.
"""

from __future__ import annotations

from collections.abc import Iterable

from food.core.raft.messages import Ack, Append, Digest, Goodbye, Heartbeat, Message, Poll, PollReply, SupportedVersion
from food.core.raft.peers import POLL_INTERVAL_MS
from food.core.replica import Replica
from food.core.roles.primary import HEARTBEAT_MS

TICK_MS = 20
IDLE_TICK_MS = POLL_INTERVAL_MS
# Between idle ticks, the scheduler checks whether a tick is needed: after the first interval if the loop runs anyway,
# and after the second at the latest, which lets a heartbeat arrive first.
IDLE_CHECK_MS, IDLE_CHECK_MS_MAX = 80, HEARTBEAT_MS + TICK_MS
IDLE_AFTER_MS = 1_000
RECENT_CONTACT_MS = 2 * HEARTBEAT_MS
LONG_SILENCE_MS = 10_000  # a member that is silent for so long may stay away for days
LIMIT_MS_MIN = 1_000  # a shorter watchdog_ms or isolation_ms disables idle mode
TICKS_AFTER_GOODBYE = 2  # one of two members needs these to continue alone, and writes wait for them
ROUTINE = frozenset({Poll, PollReply, Digest, SupportedVersion, Append, Heartbeat, Ack})


class TickScheduler:
    """Decides which loop iterations tick the core, and how long the loop may sleep."""

    def __init__(self, replica: Replica, now_ms: int):
        self.watchdog_ms = LIMIT_MS_MIN
        self.idle = False  # as of the last tick, unless `wake` was called since
        self._replica = replica
        self._started_ms = self._began_ms = self._now_ms = self._checked_ms = self._tick_ms = now_ms
        self._awake_until_ms = now_ms + IDLE_AFTER_MS
        self._immediate_ticks = 0
        self._poll_ms = self._heartbeat_ms = now_ms  # when the next ones are due; in the past if this node sends none

    @property
    def sleep_s(self) -> float:
        """How long the loop may sleep after this iteration, in seconds."""
        wake_ms = self._checked_ms + IDLE_CHECK_MS_MAX
        if self._tick_ms < wake_ms:  # every iteration gets here, and `min` and `max` are slow
            wake_ms = self._tick_ms
        if self._now_ms < self._heartbeat_ms < wake_ms:
            wake_ms = self._heartbeat_ms
        return (wake_ms - self._now_ms) / 1000 if wake_ms > self._now_ms else 0

    def begin_iteration(self, now_ms: int) -> None:
        self._began_ms = self._now_ms = now_ms

    def advance(self, now_ms: int) -> None:
        """Let time pass within an iteration, as it does during an open save."""
        self._now_ms = now_ms

    def is_due(self) -> bool:
        """Return whether this loop iteration should tick the core. Call this after handling its messages."""
        now_ms = self._now_ms
        if now_ms >= self._tick_ms:
            return True
        if now_ms - self._checked_ms < IDLE_CHECK_MS:
            return False
        self._checked_ms, primary = now_ms, self._replica.primary
        return not self._is_idle() or (primary is not None and primary.leases.needs_tick(now_ms))

    def wake(self, duration_ms: int = IDLE_AFTER_MS) -> None:
        """Leave idle mode for at least `duration_ms`, because something may need frequent ticks to progress."""
        self.idle = False
        self._awake_until_ms = max(self._awake_until_ms, self._now_ms + duration_ms)
        self._tick_ms = min(self._tick_ms, self._now_ms + TICK_MS)

    def on_message(self, message: Message) -> None:
        """Leave idle mode if a sent or received message is not routine."""
        if type(message) not in ROUTINE:
            self.wake()
            if type(message) is Goodbye:
                self._tick_ms, self._immediate_ticks = self._now_ms, TICKS_AFTER_GOODBYE - 1

    def on_sent(self, message: Message) -> None:
        if type(message) is Heartbeat:
            self._heartbeat_ms = self._now_ms + HEARTBEAT_MS
        elif type(message) is Poll:
            self._poll_ms = self._now_ms + POLL_INTERVAL_MS
        elif type(message) not in ROUTINE:
            self.wake()

    def on_tick(self) -> None:
        """Schedule the next tick. Call this at the end of a loop iteration that ticked the core."""
        self.idle, self._checked_ms = self._is_idle(), self._now_ms
        # Counted from the end of an open save, ticks would be two slow syncs apart, which the core takes for a stall.
        self._tick_ms = self._began_ms + (IDLE_TICK_MS if self.idle else TICK_MS)
        if self._now_ms < self._poll_ms < self._tick_ms:
            self._tick_ms = self._poll_ms
        if self._immediate_ticks:
            self._tick_ms, self._immediate_ticks = self._now_ms, self._immediate_ticks - 1

    def _is_idle(self) -> bool:
        """Return whether the node may tick less often, because no election, catch-up or other change is in progress."""
        replica, now_ms = self._replica, self._now_ms
        limit_ms = min(self.watchdog_ms, replica.environment.isolation_ms)
        if now_ms < self._awake_until_ms or limit_ms < LIMIT_MS_MIN or replica.candidate:
            return False
        if replica.local.scrubber.is_urgent:  # that pass advances with each tick
            return False
        if primary := replica.primary:
            out_of_sync = {*replica.local.voters}.difference(primary.in_sync(now_ms - RECENT_CONTACT_MS))
            return primary.serving and not primary.draining and (not out_of_sync or self._are_long_silent(out_of_sync))
        backup = replica.backup
        if backup is not None and now_ms - backup.received_ms < RECENT_CONTACT_MS:
            return not backup.lag_entries
        return self._are_long_silent(replica.peers.known)

    def _are_long_silent(self, stores: Iterable[str]) -> bool:
        """Return whether the peers with these store IDs have all been silent for LONG_SILENCE_MS."""
        known = self._replica.peers.known
        last_reply_ms = max((known[store].polled_ms for store in stores if store in known), default=self._started_ms)
        return self._now_ms - last_reply_ms >= LONG_SILENCE_MS
