"""When the loop tells the core the time. Ticks are most of what an idle daemon costs, so it has few while all is calm.

Calm is a member that has seen only routine for a while, and leads or follows all that are not long gone. Whatever a
failover waits for begins with a message or an order, which ends the calm at once, or with a silence beyond HEARD_MS.
Heartbeats and questions leave on time in any case, and leases end on time.
"""

from __future__ import annotations

from collections.abc import Iterable

from food.core.messages import Ack, Append, Digest, Heartbeat, Message, Poll, PollReply, SupportedVersion
from food.core.peers import POLL_INTERVAL_MS
from food.core.primary import HEARTBEAT_MS
from food.core.replica import Replica

TICK_MS = 20
IDLE_TICK_MS = POLL_INTERVAL_MS
# Between such ticks it looks whether one is needed: in a turn that happens anyway after the first of these times, and
# after the second at the latest, which lets a heartbeat come first.
LOOK_MS, LOOK_MS_MAX = 80, HEARTBEAT_MS + TICK_MS
IDLE_AFTER_MS = 1_000
HEARD_MS = 2 * HEARTBEAT_MS
GONE_MS = 10_000  # a member that is silent for so long may stay away for days
LIMIT_MS_MIN = 1_000  # with a shorter watchdog_ms or isolation_ms it is never calm
ROUTINE = frozenset({Poll, PollReply, Digest, SupportedVersion, Append, Heartbeat, Ack})


class TickScheduler:
    def __init__(self, replica: Replica, now_ms: int):
        self.watchdog_ms = LIMIT_MS_MIN
        self.idle = False  # at the last tick
        self._replica = replica
        self._began_ms = self._now_ms = self._stirred_ms = self._looked_ms = self._tick_ms = now_ms
        self._ask_ms = self._heartbeat_ms = now_ms  # when the next ones are due; in the past if this node sends none

    @property
    def sleep_s(self) -> float:
        """For how long the loop may wait after this turn."""
        wake_ms = min(self._tick_ms, self._looked_ms + LOOK_MS_MAX)
        if self._now_ms < self._heartbeat_ms < wake_ms:
            wake_ms = self._heartbeat_ms
        return max(0, wake_ms - self._now_ms) / 1000

    def begin_iteration(self, now_ms: int) -> None:
        self._now_ms = now_ms

    def is_due(self) -> bool:
        """Whether this turn has a tick. To be asked after its messages."""
        now_ms = self._now_ms
        if now_ms >= self._tick_ms:
            return True
        if now_ms - self._looked_ms < LOOK_MS:
            return False
        self._looked_ms, primary = now_ms, self._replica.primary
        return not self._is_calm() or (primary is not None and primary.leases.needs_tick(now_ms))

    def wake(self) -> None:
        """Something has happened that is not routine, and may need ticks to go on."""
        self._stirred_ms = self._now_ms
        self._tick_ms = min(self._tick_ms, self._now_ms + TICK_MS)

    def on_message(self, message: Message) -> None:
        """Of this node or of another."""
        if type(message) not in ROUTINE:
            self.wake()

    def on_sent(self, message: Message) -> None:
        if type(message) is Heartbeat:
            self._heartbeat_ms = self._now_ms + HEARTBEAT_MS
        elif type(message) is Poll:
            self._ask_ms = self._now_ms + POLL_INTERVAL_MS
        else:
            self.on_message(message)

    def on_tick(self) -> None:
        """At the end of a turn that had a tick."""
        self.idle, self._looked_ms = self._is_calm(), self._now_ms
        self._tick_ms = self._now_ms + (IDLE_TICK_MS if self.idle else TICK_MS)
        if self._now_ms < self._ask_ms < self._tick_ms:
            self._tick_ms = self._ask_ms

    def _is_calm(self) -> bool:
        replica, now_ms = self._replica, self._now_ms
        limit_ms = min(self.watchdog_ms, replica.environment.isolation_ms)
        if now_ms - self._stirred_ms < IDLE_AFTER_MS or limit_ms < LIMIT_MS_MIN or replica.candidate:
            return False
        if primary := replica.primary:
            others = {*replica.local.voters}.difference(primary.in_sync(now_ms - HEARD_MS))
            return primary.serving and not primary.draining and (not others or self._are_gone(others))
        backup = replica.backup
        if backup is not None and now_ms - backup.received_ms < HEARD_MS:
            return not backup.lag_entries
        return self._are_gone(replica.peers.known)

    def _are_gone(self, stores: Iterable[str]) -> bool:
        known = self._replica.peers.known
        heard_ms = max((known[store].polled_ms for store in stores if store in known), default=self._began_ms)
        return self._now_ms - heard_ms >= GONE_MS
