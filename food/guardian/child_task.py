"""Run file I/O or a command in a forked child process, so that a hanging disk cannot block the guardian's loop."""

import contextlib
import os
import signal
from collections.abc import Callable

from food.guardian.processes import child_environment, close_descriptors, set_oom_score

RESULT_BYTES_MAX = 64 * 1024  # a pipe's capacity, so the child never waits for a reader
COMMAND_S_MAX = 60
OOM_FIRST = 1000  # a command is tried again later, so it must not cost the daemon its life


class ChildTask:
    def __init__(self) -> None:
        self._pid = 0  # 0 while no task is running
        self._result_pipe = -1

    @property
    def is_running(self) -> bool:
        return self._pid != 0

    def start(self, work: Callable[[], str], stdout: int = -1) -> bool:
        """Fork a child process that runs `work` and writes the returned string to a pipe.

        The child inherits only the descriptor `stdout`, as its standard output. Return False if memory, processes or
        descriptors have run out; the caller then tries again later.
        """
        pipe: tuple[int, ...] = ()
        try:
            read_end, write_end = pipe = os.pipe()
            pid = os.fork()
        except OSError:
            for descriptor in pipe:
                os.close(descriptor)
            return False
        if pid == 0:
            try:
                signal.set_wakeup_fd(-1)
                os.dup2(write_end, 0)  # the lowest number, so that one call can close all other descriptors
                if stdout >= 0:
                    os.dup2(stdout, 1)
                close_descriptors(first=2 if stdout >= 0 else 1)
                os.write(0, work().encode()[:RESULT_BYTES_MAX])
            finally:
                os._exit(0)  # the child must never return into the guardian's loop
        os.close(write_end)
        self._pid, self._result_pipe = pid, read_end
        return True

    def start_command(self, argv: list[str]) -> bool:
        """Start a command as the task. Its standard output is the result."""
        return self.start(lambda: _execute(argv))

    def on_child_exit(self, pid: int) -> str | None:
        """Return the task's result if `pid` is its process, else None. It is "" if the task was killed or raised."""
        if pid != self._pid:
            return None
        result = os.read(self._result_pipe, RESULT_BYTES_MAX).decode(errors="replace")
        self._forget()
        return result

    def reap(self) -> None:
        """Discard the task's result if it has exited, for a caller that does not reap the children itself."""
        with contextlib.suppress(ChildProcessError):  # it was reaped together with other children
            if not self._pid or not os.waitpid(self._pid, os.WNOHANG)[0]:
                return
        self._forget()

    def kill(self) -> None:
        """Kill the running task, if any. It counts as running until it has exited."""
        if self._pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)

    def cancel(self) -> None:
        """Kill the running task, if any, and discard its result."""
        if self._pid:
            self.kill()
            self._forget()

    def _forget(self) -> None:
        os.close(self._result_pipe)
        self._pid, self._result_pipe = 0, -1


def _execute(argv: list[str]) -> str:
    """Replace a `ChildTask`'s process with a command, whose standard output becomes the task's result.

    The alarm outlasts the exec, and ends a command that hangs, even if the guardian has been killed.
    """
    set_oom_score(OOM_FIRST)
    os.dup2(0, 1)
    null = os.open(os.devnull, os.O_RDWR)
    os.set_inheritable(null, True)  # it may be descriptor 2 itself, which dup2 would leave as it is
    for descriptor in (0, 2):
        os.dup2(null, descriptor)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(COMMAND_S_MAX)
    os.execvpe(argv[0], argv, child_environment(os.environ))
