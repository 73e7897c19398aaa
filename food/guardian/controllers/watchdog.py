"""Decide when to kill a daemon that does not start, stalls, or does not exit.

This module does no I/O: the time is passed in.
"""

# For a start that makes no progress in loading its store. The limit ends before the start action's timeout, which is
# 60 s unless an operator has raised it. So the agent can still report why the daemon was killed.
START_LIMIT_S = 50.0
START_MARGIN_S = 10.0
STOP_LIMIT_S = 3.0  # for the exit, from the stop request or from a later heartbeat
# Heartbeats extend a stop by at most this much. The loop of an interim primary may go on for 3 s
# (food/daemon/control/successor_wait.py), and closing the store takes up to a dozen syncs, which may be slow.
STOP_DELAY_S_MAX = 9.0
# If a kill would not help the other nodes, the daemon may stall for about as long as its recovery would take. That is
# less than a monitor's timeout.
EXTENDED_TIMEOUT_S = 10.0


class Watchdog:
    def __init__(self, now: float, heartbeat_limit_ms: int) -> None:
        self.heartbeat_limit_ms = heartbeat_limit_ms
        self.isolation_ms = heartbeat_limit_ms
        self.start_limit_s = START_LIMIT_S
        self._progressed_at = now  # of the start
        self._last_beat: float | None = None  # the daemon sends a heartbeat every 50 ms, or 100 ms when idle
        self._was_paused = False  # the guardian was paused since the last heartbeat
        self._stalled = False  # since the last heartbeat
        self.timeout_extended = False  # a kill would not help the other nodes (stall.py)
        self._stopped_at: float | None = None

    def set_start_timeout(self, timeout_s: float) -> None:
        """Derive the daemon's startup deadline from `timeout_s`, the timeout of the agent's start action."""
        self.start_limit_s = max(START_LIMIT_S, timeout_s - START_MARGIN_S)

    def on_load_progress(self, now: float) -> None:
        self._progressed_at = now

    def on_heartbeat(self, now: float) -> None:
        self._last_beat, self._was_paused, self._stalled = now, False, False

    def on_guardian_pause(self, seconds: float, now: float) -> None:
        """Extend the heartbeat deadline after the guardian itself was paused, for example with the whole machine.

        The first pause since a heartbeat restarts the timeout. Later ones add only their duration, so that a busy
        machine cannot keep a hung daemon alive.
        """
        if self._last_beat is not None:
            self._last_beat = self._last_beat + seconds if self._was_paused else now
            self._was_paused = True

    def stop(self, now: float) -> None:
        self._stopped_at = now

    def stalled(self, now: float) -> bool:
        """Return whether the daemon has sent no heartbeat for so long that the other nodes must be told."""
        self._stalled = self._stalled or now >= self.stalls_at()
        return self._stalled

    def stalls_at(self) -> float:
        """Return the time at which the daemon counts as stalled: after half of `watchdog_ms` or of `isolation_ms`.

        The stall must show before either timeout, because a peer then decides whether this node could take over.
        """
        return self.half_limit_at() - max(0, self.heartbeat_limit_ms - self.isolation_ms) / 2000

    def half_limit_at(self) -> float:
        return self.limit_at() - self.heartbeat_limit_ms / 2000

    def limit_at(self) -> float:
        """Return the time at which the daemon will have sent no heartbeat for `watchdog_ms`."""
        return float("inf") if self._last_beat is None else self._last_beat + self.heartbeat_limit_ms / 1000

    def reason_to_kill(self, now: float, waits_for: str) -> str:
        """Return why the daemon must be killed now, or "". `waits_for` describes what its startup is waiting for."""
        if now < self.deadline():
            return ""
        if self._stopped_at is not None:
            return f"the daemon did not exit within {self.deadline() - self._stopped_at:.0f} s of the stop request"
        if self._last_beat is None:
            advice = waits_for or "it made no progress, so check the disk and the load"
            return f"the daemon did not come up within {self.start_limit_s:.0f} s: {advice}"
        return f"the daemon's loop stalled for {(now - self._last_beat) * 1000:.0f} ms"

    def is_checking_heartbeats(self) -> bool:
        """Return whether the deadline is that of `watchdog_ms`, and not that of a start or a stop."""
        return self._stopped_at is None and self._last_beat is not None

    def deadline(self) -> float:
        if self._stopped_at is not None:
            progressed_at = max(self._stopped_at, self._last_beat or 0.0)
            return min(progressed_at, self._stopped_at + STOP_DELAY_S_MAX) + STOP_LIMIT_S
        if self._last_beat is None:
            return self._progressed_at + self.start_limit_s
        return max(self.limit_at(), self._last_beat + EXTENDED_TIMEOUT_S) if self.timeout_extended else self.limit_at()
