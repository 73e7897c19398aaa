"""The guardian's log, which never blocks its loop.

The sockets of journald and syslog do not block. A file on a hung disk does, and so does a standard error that nobody
reads. Lines for those are queued, and written by a child process.
"""

import time

from food.guardian.child_task import ChildTask
from food.shared.logger import Logger

QUEUED_LINES_MAX = 1000  # further lines are dropped, as by a full socket
DRAIN_S_MAX = 1.0  # how long an exiting guardian waits for its last lines to be written
DRAIN_POLL_S = 0.002


class QueuedLogger(Logger):
    def __init__(self, instance_id: str, process: str, level: str, *, foreground: bool) -> None:
        super().__init__(instance_id, process, level, foreground=foreground)
        self.reset()

    def reset(self) -> None:
        """Forget the queued lines and their writer. In a forked process, both belong to the parent."""
        self._lines: list[bytes] = []
        self._writer = ChildTask()

    def _output(self, line: bytes) -> None:
        if len(self._lines) < QUEUED_LINES_MAX:
            self._lines.append(line)

    def flush(self) -> None:
        """Fork a writer for the queued lines, unless the previous one is still running."""
        if self._lines and not self._writer.is_running and self._writer.start(self._write_lines, self._descriptor()):
            self._lines = []

    def _write_lines(self) -> str:
        for line in self._lines:
            self._append(1, line)
        return ""

    def on_child_exit(self, pid: int) -> bool:
        """Return whether `pid` was the writer."""
        return self._writer.on_child_exit(pid) is not None

    def drain(self) -> None:
        """Wait up to DRAIN_S_MAX until all lines are written. Call this before the process exits."""
        deadline = time.monotonic() + DRAIN_S_MAX
        while (self._lines or self._writer.is_running) and time.monotonic() < deadline:
            self.flush()
            time.sleep(DRAIN_POLL_S)
            self._writer.reap()
