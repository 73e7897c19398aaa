"""Run the cluster's CLI tools as subprocesses: start them, collect their output, and kill those that hang.

Nothing here blocks. The reconciler decides which jobs to run and interprets their results.
"""

import contextlib
import errno
import os
import select
import signal
from collections.abc import Callable, Sequence

from food.guardian.controllers.base import Job
from food.guardian.processes import child_environment, close_descriptors
from food.guardian.reconciler import Reconciler
from food.pacemaker.tools import EXIT_NOT_FOUND

TOOLS_MAX = 32  # more than one per job kind, so that hanging tools cannot block the deletion of the score
OUTPUT_BYTES_MAX = 1024 * 1024  # of standard output; a tool that prints more fails, because a part could mislead
ERROR_TAIL_BYTES = 32 * 1024  # how much of standard error is kept; more than the longest attribute, once escaped
ERROR_CHARS_MAX = 500  # of its last line, which goes into packets to the daemon
READ_BYTES = 65536
WAKEUPS_MAX = 64  # how often one tool's output may wake the loop
THROTTLED_READ_S = 0.02  # the interval at which it is read after that
LOCK_DESCRIPTOR = 3
EXIT_FAILED = 1


class CliProcess:
    """A running CLI tool. It gets its own process group, because crm_master is a shell script with children."""

    def __init__(self, argv: Sequence[str], now: float, limit_s: float, lock: int, poller: select.poll) -> None:
        """Start the tool, which holds the descriptor `lock` open while it runs, and register its pipes with `poller`.

        Raises OSError if no file descriptors or processes are left.
        """
        self.name = argv[0]  # a Pacemaker or Corosync CLI tool, or getent
        self.limit_s, self.deadline = limit_s, now + limit_s
        self.status: int | None = None  # the exit status; None while it runs
        self.overflowed = False  # it was killed because it printed too much
        # `_wakeups_left`: how often its output may still wake the loop. After that, the pipes are read on a timer.
        self._output, self._error_tail, self._wakeups_left = bytearray(), b"", WAKEUPS_MAX
        self._poller = poller
        with contextlib.ExitStack() as write_ends, contextlib.ExitStack() as read_ends:
            self._stdout, tool_stdout = _pipe(read_ends, write_ends)
            self._stderr, tool_stderr = _pipe(read_ends, write_ends)
            self.pid = _spawn(argv, tool_stdout, tool_stderr, lock)
            read_ends.pop_all()  # the tool runs, so keep these open; each becomes -1 once it is closed
        poller.register(self._stdout, select.POLLIN)
        poller.register(self._stderr, select.POLLIN)

    @property
    def is_throttled(self) -> bool:
        """Whether the tool has printed so often that its pipes no longer wake the loop, and are read on a timer."""
        return self._wakeups_left == 0

    def read(self) -> bool:
        """Read one chunk from each of the tool's pipes, and return whether there was any.

        This kills the tool if its output is too long.
        """
        self._stdout, output = self._read_pipe(self._stdout)
        self._stderr, errors = self._read_pipe(self._stderr)
        self._output += output
        self._error_tail = (self._error_tail + errors)[-ERROR_TAIL_BYTES:]
        if len(self._output) > OUTPUT_BYTES_MAX and not self.overflowed:
            self.overflowed = True
            self.kill()
            self.close()
        if (output or errors) and self._wakeups_left:
            self._wakeups_left -= 1
            if self.is_throttled:  # from now on, the pipes are read on a timer
                self._unregister(self._stdout)
                self._unregister(self._stderr)
        return bool(output or errors)

    def _read_pipe(self, descriptor: int) -> tuple[int, bytes]:
        """Return the descriptor and the data that was waiting. At end of file, close it and return -1 instead.

        A pipe at end of file would wake the loop all the time, and the tool may not exit for a long time.
        """
        try:
            if descriptor >= 0 and (data := os.read(descriptor, READ_BYTES)):
                return descriptor, data
        except BlockingIOError:
            return descriptor, b""
        self._close_pipe(descriptor)
        return -1, b""

    def _close_pipe(self, descriptor: int) -> None:
        if descriptor >= 0:
            self._unregister(descriptor)
            os.close(descriptor)

    def _unregister(self, descriptor: int) -> None:
        with contextlib.suppress(KeyError, ValueError):  # it is throttled or closed already
            self._poller.unregister(descriptor)

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)

    def stdout_text(self) -> str:
        return self._output.decode(errors="replace")

    def error(self, job: Job) -> str:
        """Return an error message for a failed tool: the timeout, its last line of stderr, or its exit status."""
        if self.status == -signal.SIGKILL:
            return f"{self.name}: timed out after {self.limit_s:.0f} s"
        # attrd_updater quotes the value. The error becomes a part of food-state, which would then contain itself.
        errors = self._error_tail.decode(errors="replace").replace(f"{job.name}={job.value}", job.name)
        last_line = errors.strip().split("\n")[-1][:ERROR_CHARS_MAX]
        return f"{self.name}: {last_line or f'exit status {self.status}'}"

    def close(self) -> None:
        self._close_pipe(self._stdout)
        self._close_pipe(self._stderr)
        self._stdout = self._stderr = -1


def _spawn(argv: Sequence[str], stdout: int, stderr: int, lock: int) -> int:
    """Start a program in a new process group, and return its PID. Raises OSError if the fork fails.

    posix_spawn would wait until the program is loaded, which a hung disk or fapolicyd can delay without limit.
    The program inherits `lock` (-1 for none), so that the next guardian can wait for it if this one is killed.
    """
    env = child_environment(os.environ)
    paths = [os.path.join(directory, argv[0]) for directory in env["PATH"].split(":")]
    if pid := os.fork():
        with contextlib.suppress(OSError):  # fails if the child has already set its group and called exec
            os.setpgid(pid, pid)
        return pid
    # The rest runs in the child.
    status, why = EXIT_NOT_FOUND, os.strerror(errno.ENOENT)
    try:
        signal.set_wakeup_fd(-1)
        os.setpgid(0, 0)
        for source, target in ((stdout, 1), (stderr, 2), (lock, LOCK_DESCRIPTOR)):
            if source >= 0:
                os.dup2(source, target)
        close_descriptors(first=LOCK_DESCRIPTOR + 1 if lock >= 0 else LOCK_DESCRIPTOR)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and the tool would inherit that
        for path in paths:
            try:
                os.execve(path, list(argv), env)
            except (FileNotFoundError, NotADirectoryError):
                continue
            except OSError as error:
                status, why = EXIT_FAILED, str(error.strerror)
        os.write(2, f"{argv[0]} cannot be run: {why}".encode())
        os._exit(status)
    finally:
        os._exit(EXIT_FAILED)  # the child must never return into the guardian's loop


def _pipe(read_ends: contextlib.ExitStack, write_ends: contextlib.ExitStack) -> tuple[int, int]:
    """Create a non-inheritable pipe and return (non-blocking read end, write end). Each stack will close its end."""
    read_end, write_end = os.pipe()
    read_ends.callback(os.close, read_end)
    write_ends.callback(os.close, write_end)
    os.set_blocking(read_end, False)
    return read_end, write_end


class CliRunner:
    """The set of running CLI subprocesses, each of which executes one of the reconciler's jobs."""

    def __init__(self, reconciler: Reconciler, poller: select.poll) -> None:
        self._reconciler = reconciler
        self._poller = poller
        self._running: list[tuple[Job, CliProcess]] = []
        self.lock = -1  # the lock that the tools share, by which the next guardian waits for orphaned ones (locks.py)

    def is_full(self) -> bool:
        return len(self._running) >= TOOLS_MAX

    def start(self, job: Job, now: float) -> None:
        argv = self._reconciler.command(job)
        try:
            tool = CliProcess(argv, now, self._reconciler.timeouts.timeout_s(job.kind), self.lock, self._poller)
        except OSError as error:
            self._reconciler.on_job_done(job, EXIT_FAILED, "", f"{argv[0]} cannot be run: {error.strerror}", now)
            return
        self._running.append((job, tool))

    def read(self) -> None:
        for _, tool in self._running:
            tool.read()

    def on_child_exit(self, pid: int, status: int, now: float) -> None:
        """Finish the job whose tool exited with this wait status. Ignore other PIDs, such as a canceled tool's."""
        for job, tool in list(self._running):
            if tool.pid == pid:
                tool.status = os.waitstatus_to_exitcode(status)
                self._finish(job, tool, now)

    def _finish(self, job: Job, tool: CliProcess, now: float) -> None:
        for _ in range(OUTPUT_BYTES_MAX // READ_BYTES + 1):  # bounded, because a child of the tool may still print
            if not tool.read():
                break
        self._unregister(job, tool)
        assert tool.status is not None
        if tool.overflowed:
            error = f"{tool.name}: its output exceeds the limit of {OUTPUT_BYTES_MAX} bytes"
            self._reconciler.on_job_done(job, EXIT_FAILED, "", error, now)
        else:
            self._reconciler.on_job_done(job, tool.status, tool.stdout_text(), tool.error(job), now)

    def _unregister(self, job: Job, tool: CliProcess) -> None:
        self._running.remove((job, tool))
        tool.close()

    def cancel(self, is_unwanted: Callable[[Job], bool]) -> None:
        """Kill the tools whose jobs match `is_unwanted`, and discard their results."""
        for job, tool in list(self._running):
            if is_unwanted(job):
                tool.kill()
                self._unregister(job, tool)
                self._reconciler.on_job_cancelled(job)

    def kill_timed_out(self, now: float) -> None:
        """Kill the tools that exceeded their timeout. Their results are reported once the processes are reaped."""
        for _, tool in self._running:
            if now >= tool.deadline:
                tool.kill()
                tool.deadline = now + tool.limit_s

    def kill_all(self) -> None:
        for _, tool in self._running:
            tool.kill()

    def wake_at(self) -> float:
        return min((tool.deadline for _, tool in self._running), default=float("inf"))

    def read_at(self, now: float) -> float:
        """Return the time at which `read` must be called even if no pipe wakes the loop."""
        return now + THROTTLED_READ_S if any(tool.is_throttled for _, tool in self._running) else float("inf")
