"""Let Corosync report the cluster's activity, so that the guardian need not poll a quiet cluster.

corosync-cmapctl prints one line once it tracks the keys, and another for each change. A pause in its output is a quiet
period (controllers/quiet_period.py). The tool keeps running, because Corosync logs an error for each change that it
sends to a client that is just exiting.
"""

import os
import select
import socket
from collections.abc import Callable

from food.guardian.child_task import ChildTask
from food.guardian.controllers.quiet_period import NEVER, QuietPeriod
from food.guardian.daemon_process import die_with_guardian
from food.guardian.processes import child_environment

START_DELAY_S = 5.0  # after the tool has exited, or failed to start
PAUSE_S = 1.0  # a quiet period begins after this long without output
READ_BYTES = 16 * 1024
# With more output than this, following the changes would cost more than polling.
WINDOW_BYTES_MAX = 128 * 1024
WINDOW_S = 60.0
SUSPEND_S = 600.0  # how long the guardian only polls after that, or after the tool has missed a change
# The first prefix has Corosync's counters of the messages between Pacemaker's daemons: see cmap_keys(7).
PREFIXES = ("runtime.services.cpg.", "runtime.members.", "runtime.config.", "nodelist.", "totem.")
TRACK_KEYS = ["stdbuf", "--output=L", "corosync-cmapctl", "-T", *PREFIXES]  # the tool does not flush its output


class ActivityWatch:
    """Begins and ends the quiet periods. It has at most one child process, and never waits for it."""

    def __init__(self, quiet: QuietPeriod, poller: select.poll, report: Callable[[bool], None], now: float) -> None:
        """`report` is called with True for each output of the tool, and with False when the tool ends."""
        self._quiet = quiet
        self._report = report
        self._poller = poller
        self._task = ChildTask()
        self._socket: socket.socket | None = None  # the tool's standard input and output
        self._start_at = now  # until the tool runs, a backup node's takeover has to wait for the timers (O17)
        self._quiet_at = NEVER  # when the next quiet period begins, unless there is output before
        self._is_quiet = False
        self._window_bytes = 0
        self._window_ends_at = 0.0

    def begin_if_due(self, now: float) -> None:
        """Start the tool or begin a quiet period, if either is due. Call this after `read`."""
        if self._is_quiet and self._quiet.has_ended:  # a poll has found a change that the tool did not report
            self._stop_tool(now, SUSPEND_S)
        elif now >= self._quiet_at:
            self._quiet_at = NEVER
            self._is_quiet = True
            self._quiet.begin(now)
        elif not self._task.is_running and now >= self._start_at:
            self._start_tool(now)

    def _start_tool(self, now: float) -> None:
        self._start_at = now + START_DELAY_S
        try:
            own_end, tool_end = socket.socketpair()
        except OSError:
            return
        guardian_pid = os.getpid()
        with tool_end:
            has_started = self._task.start(lambda: _execute_tool(guardian_pid), stdout=tool_end.fileno())
        if not has_started:
            own_end.close()
            return
        own_end.setblocking(False)
        self._poller.register(own_end, select.POLLIN)
        self._socket = own_end

    def read(self, now: float) -> bool:
        """Take the tool's output, and return whether that has ended a quiet period."""
        if self._socket is None:
            return False
        try:
            output = self._socket.recv(READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:
            output = b""
        was_quiet = self._is_quiet
        if not output:
            self._stop_tool(now, START_DELAY_S)
        elif self._count_output(len(output), now) > WINDOW_BYTES_MAX:
            self._stop_tool(now, SUSPEND_S)
        else:
            self._end_quiet_period(now)
            self._quiet_at = now + PAUSE_S
            self._report(True)
        return was_quiet

    def _count_output(self, output_bytes: int, now: float) -> int:
        """Add output to the current window of WINDOW_S, and return that window's total."""
        if now >= self._window_ends_at:
            self._window_ends_at = now + WINDOW_S
            self._window_bytes = 0
        self._window_bytes += output_bytes
        return self._window_bytes

    def on_child_exit(self, pid: int, now: float) -> bool:
        """Handle the tool's exit. Return False if `pid` is another process."""
        if self._task.on_child_exit(pid) is None:
            return False
        self._stop_tool(now, START_DELAY_S)
        return True

    def cancel(self) -> None:
        self._task.cancel()

    def _end_quiet_period(self, now: float) -> None:
        self._quiet.end(now)
        self._is_quiet = False

    def _stop_tool(self, now: float, restart_after_s: float) -> None:
        if self._socket is None:
            return
        self._end_quiet_period(now)
        self._report(False)
        self._quiet_at = NEVER
        self._start_at = now + restart_after_s
        self._task.kill()  # Corosync would queue its reports without limit for a tool that hangs
        self._poller.unregister(self._socket)
        self._socket.close()
        self._socket = None


def _execute_tool(guardian_pid: int) -> str:
    """Replace a `ChildTask`'s process with the tool. Its standard output, a socket, also becomes its input.

    The tool would exit at once if its input were /dev/null.
    """
    die_with_guardian(guardian_pid)
    os.dup2(1, 0)
    null = os.open(os.devnull, os.O_WRONLY)
    os.set_inheritable(null, True)  # it may be descriptor 2 itself, which dup2 would leave as it is
    os.dup2(null, 2)
    os.execvpe(TRACK_KEYS[0], TRACK_KEYS, child_environment(os.environ))
