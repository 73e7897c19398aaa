"""End a program that an operator has supplied, together with its children."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress

EXIT_S_MAX = 2.0  # a process of another user cannot be killed, and one that waits for a disk does not exit


def kill_session(process: subprocess.Popen[bytes]) -> None:
    """Kill the session that a process leads, as far as this user may, and return even if the process survives.

    One process group is not enough: commands such as `timeout` create their own. Do not use the process as a context
    manager, which waits for it without a limit.
    """
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)  # this works even if /proc shows another PID namespace
    killed: set[int] = set()
    while found := set(_session_members(process.pid)) - killed:  # a member may fork just before it is killed
        refused = set()
        for pid in found:
            try:
                os.kill(pid, signal.SIGKILL)
            except (ProcessLookupError, PermissionError):
                refused.add(pid)
        if refused == found:  # another user's process could fork forever
            break
        killed |= found
    with suppress(subprocess.TimeoutExpired):
        process.wait(EXIT_S_MAX)


def _session_members(session: int) -> Iterator[int]:
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(ProcessLookupError, PermissionError):
            if os.getsid(pid) == session:
                yield pid
