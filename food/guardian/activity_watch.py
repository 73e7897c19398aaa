"""Let Corosync report the cluster's next activity, so that the guardian need not poll a quiet cluster.

corosync-cmapctl prints one line once it tracks the keys, and another for each change. It is ended at the first change,
so a busy cluster cannot keep the guardian busy. controllers/quiet_period.py says what the guardian makes of this.
"""

import contextlib
import os
import select
import socket

from food.guardian.child_task import ChildTask
from food.guardian.controllers.quiet_period import QuietPeriod
from food.guardian.daemon_process import die_with_guardian
from food.guardian.processes import child_environment

RESTART_S = 5.0  # after any activity, because more usually follows
READ_BYTES = 4096
# The first prefix has Corosync's counters of the messages between Pacemaker's daemons: see cmap_keys(7).
PREFIXES = ("runtime.services.cpg.", "runtime.members.", "runtime.config.", "nodelist.", "totem.")
TRACK_KEYS = ["stdbuf", "--output=L", "corosync-cmapctl", "-T", *PREFIXES]  # the tool does not flush its output


class ActivityWatch:
    """Begins and ends the quiet periods. It has at most one child process, and never waits for it."""

    def __init__(self, quiet: QuietPeriod, poller: select.poll, now: float) -> None:
        self._quiet = quiet
        self._poller = poller
        self._task = ChildTask()
        self._socket: socket.socket | None = None  # the tool's standard input and output
        self._is_tracking = False
        self._start_at = now + RESTART_S

    def begin_if_due(self, now: float) -> None:
        if self._task.is_running or now < self._start_at:
            return
        self._start_at = now + RESTART_S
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
        """Take the tool's output, and return whether there was any."""
        if self._socket is None:
            return False
        try:
            output = self._socket.recv(READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:
            output = b""
        is_only_first_line = not self._is_tracking and len(output.splitlines()) == 1
        if is_only_first_line:
            self._is_tracking = True
            self._quiet.begin(now)
        else:  # a change, or the tool has exited
            self._stop_tracking(now)
        return True

    def on_child_exit(self, pid: int, now: float) -> bool:
        """Handle the tool's exit. Return False if `pid` is another process."""
        if self._task.on_child_exit(pid) is None:
            return False
        self._stop_tracking(now)
        return True

    def cancel(self) -> None:
        self._task.cancel()

    def _stop_tracking(self, now: float) -> None:
        """End the quiet period, and the tool's input, which makes it exit."""
        if self._socket is None:
            return
        self._quiet.end(now)
        self._poller.unregister(self._socket)
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # closing is not enough while a forked child has a copy
        self._socket.close()
        self._socket = None
        self._is_tracking = False
        self._start_at = now + RESTART_S


def _execute_tool(guardian_pid: int) -> str:
    """Replace a `ChildTask`'s process with the tool. Its standard output, a socket, also becomes its input.

    The tool exits at the end of that input. If its input were a pipe, it would spin instead.
    """
    die_with_guardian(guardian_pid)  # it reads no input while it waits for a Corosync that hangs
    os.dup2(1, 0)
    null = os.open(os.devnull, os.O_WRONLY)
    os.set_inheritable(null, True)  # it may be descriptor 2 itself, which dup2 would leave as it is
    os.dup2(null, 2)
    os.execvpe(TRACK_KEYS[0], TRACK_KEYS, child_environment(os.environ))
