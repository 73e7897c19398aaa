"""Starts the gateway, the guardian's second child, and starts it again whenever it ends. Nothing here waits.

Role, score and monitor do not depend on the gateway. If it is down, `food-state` says so.
"""

import contextlib
import json
import os
import signal
from collections.abc import Callable, Sequence

from food.conditions.catalog import Code, Condition
from food.guardian.controllers.base import Backoff, Outbox
from food.guardian.daemon_process import start_child
from food.guardian.processes import Owner, describe_exit_status, set_oom_score

HEARTBEAT_TIMEOUT_S = 3.5  # without a heartbeat for so long, it is killed: its clients shall notice within 5 s
START_S_MAX = 60.0  # until its first heartbeat
STEADY_S = 10.0  # after running for so long, it counts as working
WARNING_PREFIX = "trouble: "  # so begins a line about a fault that the gateway goes on with, and repeats each 30 s
NOTICE_PREFIX = "note: "  # a line for the log, which is no reason for a later end
EXPIRES_PREFIX = "expires: "  # JSON follows: when its certificates do
WARNING_TTL_S = 70.0  # a fault that was not repeated for so long is over
ERRORS_BYTES_MAX = 64 * 1024
OOM_EARLY = 1000  # if memory runs out, the kernel kills it before a daemon of any size


class GatewayProcess:
    def __init__(self, owner: Owner, outbox: Outbox, log: Callable[[str, str], None]) -> None:
        self.pid = 0  # 0 while it does not run
        self.condition: Condition | None = None  # why it is down, or what it complains of
        self.expiries: object = None
        self._trouble_until = 0.0
        self._owner = owner
        self._log = log
        self._tries = Backoff("the etcd gateway", outbox)
        self._argv: Sequence[str] = ()
        self._started_at = self._beats_until = 0.0
        self._errors = -1
        self._last_error = ""

    def reconcile(self, argv: Sequence[str], now: float) -> None:
        """Makes it run with this command line, or not at all if that is empty. Call it in each turn."""
        if self.pid:
            self._read_errors(now)
            stands_still = now > self._beats_until
            if stands_still:
                self._last_error = "it stalled"
            if stands_still or argv != self._argv:
                os.kill(self.pid, signal.SIGKILL)
            elif self._tries.failures and now - self._started_at > STEADY_S:
                self._tries.on_success()
            elif not self._tries.failures and now > self._trouble_until:
                self.condition = None
        elif argv and (argv != self._argv or now >= self._tries.at):
            self._start(argv, now)
        elif not argv:
            self.condition = None

    def on_guardian_pause(self, late_s: float) -> None:
        """The guardian itself stood still, perhaps with the whole machine."""
        self._beats_until += late_s

    def _start(self, argv: Sequence[str], now: float) -> None:
        self._argv, self._started_at, self._beats_until, self._last_error = argv, now, now + START_S_MAX, ""
        self._errors, theirs = os.pipe()
        os.set_blocking(self._errors, False)
        try:
            self.pid = start_child(argv, self._owner, theirs, lambda: set_oom_score(OOM_EARLY))
        except OSError as error:  # there is no memory for it, or there are too many processes
            os.close(self._errors)
            self._failed(str(error.strerror), now)
            return
        finally:
            os.close(theirs)
        self._log("info", f"started the etcd gateway as process {self.pid}")

    def on_exit(self, status: int, wanted: Sequence[str], now: float) -> None:
        """Call it when the process has ended. `wanted` is the command line with which it should run now."""
        self._read_errors(now)
        os.close(self._errors)
        self.pid = 0
        if wanted == self._argv:
            self._failed(describe_exit_status(status) + (f": {self._last_error}" if self._last_error else ""), now)

    def _failed(self, why: str, now: float) -> None:
        self._tries.on_failure(now, why)
        self.condition = Code.GATEWAY_DOWN(cause=why)

    def _read_errors(self, now: float) -> None:
        """Reads its standard error. An empty line is a heartbeat."""
        with contextlib.suppress(BlockingIOError):
            lines = os.read(self._errors, ERRORS_BYTES_MAX).decode(errors="replace").splitlines()
            if "" in lines:
                self._beats_until = now + HEARTBEAT_TIMEOUT_S
            for line in filter(None, map(str.strip, lines)):
                if line.startswith(EXPIRES_PREFIX):
                    with contextlib.suppress(ValueError):
                        self.expiries = json.loads(line.removeprefix(EXPIRES_PREFIX))
                    continue
                if line.startswith(NOTICE_PREFIX):
                    self._log("warning", f"the etcd gateway says: {line.removeprefix(NOTICE_PREFIX)}")
                    continue
                if line.startswith(WARNING_PREFIX):
                    self.condition = Code.GATEWAY_DEGRADED(detail=line.removeprefix(WARNING_PREFIX))
                    self._trouble_until = now + WARNING_TTL_S
                if line != self._last_error:
                    self._last_error = line
                    self._log("warning", f"the etcd gateway says: {line}")
