"""Run file I/O in a forked child process, so that a hanging disk cannot block the guardian's loop."""

import os
import signal
from collections.abc import Callable

RESULT_BYTES_MAX = 64 * 1024  # a pipe's capacity, so the child never waits for a reader


class ChildTask:
    def __init__(self) -> None:
        self._pid = 0  # 0 while no task is running
        self._result_pipe = -1

    @property
    def is_running(self) -> bool:
        return self._pid != 0

    def start(self, work: Callable[[], str]) -> None:
        """Fork a child process that runs `work` and writes the returned string to a pipe.

        Raises OSError if the fork fails, for lack of memory or because of too many processes.
        """
        result, writing = os.pipe()
        try:
            pid = os.fork()
        except OSError:
            os.close(result)
            os.close(writing)
            raise
        if pid == 0:
            try:
                signal.set_wakeup_fd(-1)
                # A child that hangs must not hold the guardian's locks and pipes.
                os.dup2(writing, 0)
                os.closerange(1, os.sysconf("SC_OPEN_MAX"))
                os.write(0, work().encode()[:RESULT_BYTES_MAX])
            finally:
                os._exit(0)  # the child must never return into the guardian's loop
        os.close(writing)
        self._pid, self._result_pipe = pid, result

    def on_child_exit(self, pid: int) -> str | None:
        """Return the task's result if `pid` is its process, else None. It is "" if the task was killed or raised."""
        if pid != self._pid:
            return None
        result = os.read(self._result_pipe, RESULT_BYTES_MAX).decode()
        os.close(self._result_pipe)
        self._pid, self._result_pipe = 0, -1
        return result
