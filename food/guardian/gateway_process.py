"""Supervise the etcd gateway, the guardian's second child, and restart it whenever it exits. Nothing here blocks.

Role, score and monitor do not depend on the gateway. If it is down, the `food-state` node attribute says so.
A gateway lingers if its command line is outdated or its daemon has crashed, and passes its ports to the next one
(protocol.md, G1 and G3).
"""

import contextlib
import json
import math
import os
import signal
from collections.abc import Callable, Sequence

from food.conditions.catalog import Code, Condition
from food.guardian import locks
from food.guardian.controllers.base import Backoff, Outbox
from food.guardian.daemon_process import STDERR_LINES_PER_ITERATION, start_child
from food.guardian.processes import Owner, describe_exit_status, set_oom_score
from food.shared.limits import Limit

HEARTBEAT_TIMEOUT_S = 3.5  # then the gateway is killed, so that its clients notice a stall within 5 s
START_S_MAX = 60.0  # time allowed until the gateway's first heartbeat
RECOVERED_AFTER_S = 10.0  # a restarted gateway counts as recovered after running this long
WARNING_PREFIX = "trouble: "  # marks a non-fatal error, which the gateway repeats every 30 s
EXPIRED_PREFIX = "expired: "  # the same for the line that names all expired certificates
WARNING_CODES = {WARNING_PREFIX: Code.GATEWAY_DEGRADED, EXPIRED_PREFIX: Code.GATEWAY_CERTIFICATE_EXPIRED}
NOTICE_PREFIX = "note: "  # marks a line that is only logged, and never used as an exit reason
EXPIRES_PREFIX = "expires: "  # followed by the certificates' expiry times as JSON
NEAR_LIMITS_PREFIX = "near limits: "  # followed by the shared limits that are near, as JSON; repeated every second
CERTIFICATES_PREFIX = "certificates: "  # followed by the fields of each warning about them; also repeated
LISTENING_LINE = "note: listening"  # follows the first attempt to open each port, and its warnings
INHERITED_LINE = "note: inherited the ports"  # precedes that line if the etcd port has stayed open through a restart
LINGERING_LINE = "note: lingering"  # the gateway waits for its successor, and will not die with the guardian
DRAIN_S_MAX = 2.0  # a gateway that was told to exit or to linger is killed after this long
EXIT_S_MAX = 1.0  # how long the guardian then waits for its exit, which a hung disk may delay
LEAVING_POLL_S = 0.01  # its standard error does not wake the guardian's loop
WARNING_TTL_S = 70.0  # a warning that is not repeated for this long is cleared
REPEATED_TTL_S = 5.0  # the same for those that come every second; longer than a stall of the gateway may last
ERRORS_BYTES_MAX = 64 * 1024
OOM_EARLY = 1000  # if memory runs out, the kernel kills the gateway before a daemon of any size


def parse_near_limits(line: str) -> list[Condition]:
    """Return the warnings in a gateway's line about the limits that are near. Raises ValueError if it was cut."""
    maximums = json.loads(line.removeprefix(NEAR_LIMITS_PREFIX))  # a newer gateway may name further limits
    return [limit.warning(maximums[limit.name]) for limit in Limit if limit.name in maximums]


def parse_certificate_warnings(line: str) -> list[Condition]:
    """Return the warnings in a gateway's line about certificates. Raises ValueError if it was cut."""
    fields = json.loads(line.removeprefix(CERTIFICATES_PREFIX))
    codes = Code.CERTIFICATE_LACKS_NODE, Code.CLIENT_CERTIFICATE_DUE
    return [code(**fields[str(code)]) for code in codes if str(code) in fields]


class GatewayProcess:
    def __init__(self, owner: Owner, outbox: Outbox, log: Callable[[str, str], None], lock_path: str) -> None:
        """Prepare to start a gateway. `lock_path` is the file that a lingering one locks."""
        self.pid = 0  # 0 while it does not run
        self.predecessor_pid = 0  # a child that lingers or was replaced, and that has not exited yet
        self.condition: Condition | None = None  # why the gateway is down or degraded
        self.is_starting = False  # it should run, but has not opened its ports yet
        self.is_outdated = False  # it runs with another command line than it should
        self.has_inherited_port = False
        self.may_linger = False  # the daemon has crashed, or `foodctl restart` has asked for the stop (G1)
        self.cert_expiries: object = None
        self._has_loaded_certificates = False  # the running gateway has
        self._repeated: dict[str, tuple[list[Condition], float]] = {}  # warnings and their end, by a line's prefix
        self._should_linger = self._is_lingering = False
        self._kill_at = math.inf  # finite once the running gateway was told to leave
        self._predecessor_kill_at = math.inf
        self._lock_path = lock_path
        self._warning_until = 0.0
        self._owner = owner
        self._log = log
        self._backoff = Backoff("the etcd gateway", outbox)
        self._argv: Sequence[str] = ()
        self._started_at = self._heartbeat_deadline = 0.0
        self._stderr = -1
        self._last_error = ""

    def reconcile(self, argv: Sequence[str], now: float) -> None:
        """Start, restart or end the gateway so that it runs with `argv`, or not at all if `argv` is empty.

        Call this in every loop iteration. It also kills a gateway whose heartbeats have stopped.
        """
        self.is_outdated = bool(self.pid and argv) and argv != self._argv
        self._repeated = {prefix: pair for prefix, pair in self._repeated.items() if now <= pair[1]}
        if self.predecessor_pid and not argv and not self.may_linger:
            self._end_predecessor(now)
        if self.pid:
            self._read_stderr(now)
            is_stalled = now > self._heartbeat_deadline
            if is_stalled:
                self._last_error = "it stalled"
            if self._is_lingering:
                self._let_linger(argv, now)
            elif now >= self._kill_at or (is_stalled and argv != self._argv):
                self._kill_current(now)
            elif is_stalled:
                os.kill(self.pid, signal.SIGKILL)  # it is started again after `on_exit`
                self.is_starting = True
            elif argv != self._argv:
                self._dismiss(bool(argv), now)
            elif self._backoff.failures and now - self._started_at > RECOVERED_AFTER_S:
                self._backoff.on_success()  # it has recovered from an earlier exit
            elif not self._backoff.failures and now > self._warning_until:
                self.condition = None  # it is healthy, and its last warning has expired
        elif argv and (argv != self._argv or now >= self._backoff.retry_at):
            self._start(argv, now)
        elif not argv:
            self.condition, self.is_starting = None, False

    def is_serving(self, argv: Sequence[str], needs_certificates: bool) -> bool:
        """Return whether a gateway with this command line listens, and has loaded its certificates if it needs any."""
        if not self.pid or self.is_starting or argv != self._argv:
            return False
        return self._has_loaded_certificates or not needs_certificates

    @property
    def warnings(self) -> list[Condition]:
        """The gateway's current warnings about limits and certificates."""
        return [warning for _, (warnings, _) in sorted(self._repeated.items()) for warning in warnings]

    def problem(self) -> Condition | None:
        """Return why etcd's clients cannot count on this node's ports, or None if they can."""
        is_closed = self.is_starting and self._kill_at == math.inf and not self._is_any_lingering()
        if self.condition:
            return self.condition
        if self.is_outdated and not self.is_starting:  # `_dismiss` waits for the predecessor
            return Code.GATEWAY_OUTDATED()
        return Code.GATEWAY_STARTING() if is_closed else None

    def _is_any_lingering(self) -> bool:
        """Return whether a former gateway, perhaps of another guardian, still has the ports or finishes its calls."""
        try:
            return locks.holder(self._lock_path) is not None
        except OSError:  # the gateway's user has put something else there, so no gateway can linger
            return False

    def _let_linger(self, argv: Sequence[str], now: float) -> None:
        """Stop supervising the gateway, which now waits for its successor, and start that if one should run."""
        if argv:
            self._log("notice", f"replacing the etcd gateway because its settings have changed: process {self.pid}")
        else:
            self._log("notice", f"the etcd gateway keeps its ports open for the restart, as process {self.pid}")
        self.predecessor_pid = self.pid
        self._forget_process()
        self.reconcile(argv, now)

    def _end_predecessor(self, now: float) -> None:
        if self._predecessor_kill_at == math.inf:
            os.kill(self.predecessor_pid, signal.SIGTERM)
            self._predecessor_kill_at = now + DRAIN_S_MAX
        elif now >= self._predecessor_kill_at:
            os.kill(self.predecessor_pid, signal.SIGKILL)

    def on_predecessor_exit(self) -> None:
        self.predecessor_pid, self._predecessor_kill_at = 0, math.inf

    def _dismiss(self, is_replaced: bool, now: float) -> None:
        """Tell the gateway to drain and exit, or to linger, unless it was told so already."""
        if self._kill_at < math.inf:
            return
        if is_replaced and (self.predecessor_pid or self._is_any_lingering()):
            return  # only one can linger, and ending that one would close the ports or cut its calls off
        if self.is_starting:  # it has no clients, and may still have the guardian's signal handlers
            self._kill_current(now)
        else:
            self._should_linger = is_replaced or self.may_linger
            os.kill(self.pid, signal.SIGUSR1 if self._should_linger else signal.SIGTERM)
            self._kill_at, self.is_starting = now + DRAIN_S_MAX, True

    def kill(self, now: float) -> None:
        """End the gateway and its predecessor at once, if they run. That does not count as a failure."""
        if self.predecessor_pid:
            os.kill(self.predecessor_pid, signal.SIGKILL)
        self._kill_current(now)

    def _kill_current(self, now: float) -> None:
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)
            self._kill_at, self.is_starting = min(now, self._kill_at), True

    def is_leaving(self, now: float) -> bool:
        """Return whether the guardian must wait for a gateway that was told to exit or to linger."""
        return any(now < kill_at + EXIT_S_MAX < math.inf for kill_at in (self._kill_at, self._predecessor_kill_at))

    def wake_at(self, now: float) -> float:
        if self.is_leaving(now):
            return now + LEAVING_POLL_S
        return self._heartbeat_deadline if self.pid and now < self._heartbeat_deadline else math.inf

    def on_guardian_pause(self, late_s: float) -> None:
        """Extend the gateway's heartbeat deadline by the time for which the guardian itself was paused."""
        self._heartbeat_deadline += late_s

    def _start(self, argv: Sequence[str], now: float) -> None:
        self._argv, self._started_at, self._heartbeat_deadline, self._last_error = argv, now, now + START_S_MAX, ""
        self.is_starting, self._warning_until = True, 0.0  # the new process repeats a warning that still applies
        self.has_inherited_port = self._has_loaded_certificates = False
        try:
            self._stderr, stderr_write_end = os.pipe()
        except OSError as error:  # no descriptor is free
            self._failed(str(error.strerror), now)
            return
        os.set_blocking(self._stderr, False)
        try:
            self.pid = start_child(argv, self._owner, stderr_write_end, lambda: set_oom_score(OOM_EARLY))
        except OSError as error:  # the fork failed: out of memory, or too many processes
            os.close(self._stderr)
            self._failed(str(error.strerror), now)
            return
        finally:
            os.close(stderr_write_end)
        self._log("info", f"started the etcd gateway as process {self.pid}")

    def on_exit(self, status: int, desired_argv: Sequence[str], now: float) -> None:
        """Handle the gateway's exit. It counts as a failure, and delays the restart, if it ran with `desired_argv`.

        Otherwise, or if it was told to leave, the gateway was ended on purpose.
        """
        self._read_stderr(now)
        was_dismissed = self._kill_at < math.inf
        self._forget_process()
        if desired_argv == self._argv and not was_dismissed:
            self._failed(describe_exit_status(status, self._last_error), now)

    def _forget_process(self) -> None:
        os.close(self._stderr)
        self.pid, self._kill_at = 0, math.inf
        self._should_linger = self._is_lingering = False

    def _failed(self, why: str, now: float) -> None:
        self._backoff.on_failure(now, why)
        self.condition = Code.GATEWAY_DOWN(cause=why)

    def _on_repeated(self, line: str, now: float) -> None:
        parse = parse_near_limits if line.startswith(NEAR_LIMITS_PREFIX) else parse_certificate_warnings
        with contextlib.suppress(ValueError, TypeError, KeyError):  # a newer gateway may send other fields
            self._repeated[line.partition(":")[0]] = parse(line), now + REPEATED_TTL_S

    def _read_stderr(self, now: float) -> None:
        """Process the gateway's standard error: heartbeats (empty lines), certificate expiries and warnings."""
        with contextlib.suppress(BlockingIOError):
            lines = os.read(self._stderr, ERRORS_BYTES_MAX).decode(errors="replace").splitlines()
            if "" in lines:
                self._heartbeat_deadline = now + HEARTBEAT_TIMEOUT_S
            messages = [line.strip() for line in lines if line.strip()]
            for line in messages[-STDERR_LINES_PER_ITERATION:]:
                if line.startswith(EXPIRES_PREFIX):
                    with contextlib.suppress(ValueError):
                        self.cert_expiries = json.loads(line.removeprefix(EXPIRES_PREFIX))
                        if self._has_loaded_certificates:  # they were renewed. A warning that still applies is repeated
                            self._warning_until = 0.0
                        self._has_loaded_certificates = True
                    continue
                if line.startswith((NEAR_LIMITS_PREFIX, CERTIFICATES_PREFIX)):
                    self._on_repeated(line, now)
                    continue
                if line == LISTENING_LINE:
                    self.is_starting = False
                    if not self._has_loaded_certificates:  # those of a former gateway no longer matter
                        self.cert_expiries = None
                    continue
                if line == INHERITED_LINE:
                    self.has_inherited_port = True
                    self._log("notice", "the etcd gateway has taken over the former gateway's ports")
                    continue
                if line == LINGERING_LINE:
                    self._is_lingering = self._should_linger
                    continue
                if line.startswith(NOTICE_PREFIX):
                    self._log("warning", f"etcd gateway: {line.removeprefix(NOTICE_PREFIX)}")
                    continue
                for prefix, code in WARNING_CODES.items():
                    if line.startswith(prefix):
                        self.condition = code(detail=line.removeprefix(prefix))
                        self._warning_until = now + WARNING_TTL_S
                if line != self._last_error:
                    self._last_error = line
                    self._log("warning", f"etcd gateway: {line}")
