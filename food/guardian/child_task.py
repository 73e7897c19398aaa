"""Work on files that a child process does, because a disk may hang and the guardian's loop must not wait."""

import os
import signal
from collections.abc import Callable

RESULT_BYTES_MAX = 64 * 1024  # what a pipe holds: the child need not wait for a reader


class ChildTask:
    def __init__(self) -> None:
        self._pid = 0  # 0 while nothing is done
        self._answer = -1

    @property
    def is_running(self) -> bool:
        return self._pid != 0

    def start(self, work: Callable[[], str]) -> None:
        """Raises OSError if there is no memory for it, or too many processes."""
        answer, writing = os.pipe()
        try:
            pid = os.fork()
        except OSError:
            os.close(answer)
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
                os._exit(0)  # it must never return into the guardian's loop
        os.close(writing)
        self._pid, self._answer = pid, answer

    def on_child_exit(self, pid: int) -> str | None:
        """What `work` returned, if this was its process; "" if it was killed."""
        if pid != self._pid:
            return None
        answer = os.read(self._answer, RESULT_BYTES_MAX).decode()
        os.close(self._answer)
        self._pid, self._answer = 0, -1
        return answer
