"""When the daemon must be killed: it does not come up, its loop stands still, or it does not end.

Pure: the time is passed in.
"""

# At every start the daemon reads and checks its store. For 1 GiB that takes some 5 s of processor time, and more on a
# cold disk. The limit ends before the start action's timeout, which is 60 s unless an operator has raised it. So the
# agent can still report why the daemon was killed.
START_LIMIT_S = 50.0
START_MARGIN_S = 10.0
STOP_LIMIT_S = 3.0
# A daemon without which no other node could go on may stand still for about as long as its recovery would take. That is
# less than a monitor's timeout.
EXTENDED_TIMEOUT_S = 10.0


class Watchdog:
    def __init__(self, now: float, limit_ms: int) -> None:
        self.limit_ms = limit_ms
        self.start_limit_s = START_LIMIT_S
        self._started_at = now
        self._last_beat: float | None = None  # the daemon's loop sends one every 50 ms, or 100 if idle
        self._overslept = False  # since the last beat
        self._stalled = False  # since the last beat
        self.timeout_extended = False  # a kill would let no other node go on (stall.py)
        self._stopped_at: float | None = None

    def set_start_timeout(self, timeout_s: float) -> None:
        """`timeout_s` is the timeout of the agent's start action."""
        self.start_limit_s = max(START_LIMIT_S, timeout_s - START_MARGIN_S)

    def on_heartbeat(self, now: float) -> None:
        self._last_beat, self._overslept, self._stalled = now, False, False

    def on_guardian_pause(self, seconds: float, now: float) -> None:
        """The guardian itself did not run, because the machine was paused, say. That is not the daemon's fault.

        So the daemon has its full time again, but only once: a busy machine must not save one that hangs.
        """
        if self._last_beat is not None:
            self._last_beat = self._last_beat + seconds if self._overslept else now
            self._overslept = True

    def stop(self, now: float) -> None:
        self._stopped_at = now

    def stalled(self, now: float) -> bool:
        """Whether the daemon stands still. True from half of the limit on, so before any guardian kills its daemon."""
        self._stalled = self._stalled or now >= self.stalls_at()
        return self._stalled

    def stalls_at(self) -> float:
        return self.limit_at() - self.limit_ms / 2000

    def limit_at(self) -> float:
        """When the daemon will have stood still for `watchdog_ms`."""
        return float("inf") if self._last_beat is None else self._last_beat + self.limit_ms / 1000

    def reason_to_kill(self, now: float, waits_for: str) -> str:
        """Empty if there is none. `waits_for` says what the daemon needs before it can come up."""
        if now < self.deadline():
            return ""
        if self._stopped_at is not None:
            return f"the daemon did not end within {STOP_LIMIT_S:.0f} s of being asked"
        if self._last_beat is None:
            return f"the daemon did not come up within {self.start_limit_s:.0f} s{waits_for and f': {waits_for}'}"
        return f"the daemon's loop stalled for {(now - self._last_beat) * 1000:.0f} ms"

    def deadline(self) -> float:
        if self._stopped_at is not None:
            return self._stopped_at + STOP_LIMIT_S
        if self._last_beat is None:
            return self._started_at + self.start_limit_s
        return max(self.limit_at(), self._last_beat + EXTENDED_TIMEOUT_S) if self.timeout_extended else self.limit_at()
