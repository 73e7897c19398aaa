"""Run the cluster's CLI tools as subprocesses: start them, collect their output, and kill those that hang.

Nothing here blocks. The reconciler decides which jobs to run and interprets their results.
"""

import contextlib
import os
import select
import signal
from collections.abc import Callable, Sequence

from food.guardian.controllers.base import Job
from food.guardian.processes import environment
from food.guardian.reconciler import Reconciler

TOOLS_MAX = 32  # more than one per job kind, so that hanging tools cannot block the deletion of the score
OUTPUT_BYTES_MAX = 1024 * 1024
READ_BYTES = 65536
EXIT_FAILED = 1
EXIT_NOT_FOUND = 127


class CliProcess:
    """A running CLI tool. It gets its own process group, because crm_master is a shell script with children."""

    __slots__ = ("_chunks", "deadline", "errors", "limit_s", "name", "output", "pid", "status")

    def __init__(self, argv: Sequence[str], now: float, limit_s: float, lock: int = -1) -> None:
        """Spawn the tool, which holds the descriptor `lock` open while it runs.

        Raises OSError if no file descriptors are left.
        """
        self.name = argv[0]
        self.limit_s, self.deadline = limit_s, now + limit_s
        self.status: int | None = None
        self._chunks: tuple[list[bytes], list[bytes]] = ([], [])
        self.output, output_end = _pipe()
        try:
            self.errors, errors_end = _pipe()
        except OSError:
            os.close(self.output)
            os.close(output_end)
            raise
        self.pid = 0
        try:
            self.pid = os.posix_spawnp(
                argv[0],
                list(argv),
                environment(os.environ),
                file_actions=[
                    (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                    (os.POSIX_SPAWN_DUP2, output_end, 1),
                    (os.POSIX_SPAWN_DUP2, errors_end, 2),
                    *([(os.POSIX_SPAWN_DUP2, lock, 3)] if lock >= 0 else []),
                ],
                setpgroup=0,
                setsigmask=[],
                setsigdef=[signal.SIGPIPE],  # Python ignores it, and the tool would inherit that
            )
        except OSError as error:
            os.write(errors_end, f"{argv[0]} cannot be run: {error.strerror}".encode())
            self.status = EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_FAILED
        finally:
            os.close(output_end)
            os.close(errors_end)

    def read(self) -> None:
        for descriptor, chunks in ((self.output, self._chunks[0]), (self.errors, self._chunks[1])):
            while sum(map(len, chunks)) < OUTPUT_BYTES_MAX:
                try:
                    chunk = os.read(descriptor, READ_BYTES)
                except BlockingIOError:
                    break
                if not chunk:
                    break
                chunks.append(chunk)

    def kill(self) -> None:
        if not self.pid:
            return  # the spawn failed, and killpg(0) would kill our own group
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)

    def stdout_text(self) -> str:
        return b"".join(self._chunks[0]).decode(errors="replace")

    def error(self) -> str:
        """Return an error message for a failed tool: the timeout, its last line of stderr, or its exit status."""
        if self.status == -signal.SIGKILL:
            return f"{self.name}: timed out after {self.limit_s:.0f} s"
        last_line = b"".join(self._chunks[1]).decode(errors="replace").strip().split("\n")[-1]
        return f"{self.name}: {last_line or f'exit status {self.status}'}"

    def close(self) -> None:
        os.close(self.output)
        os.close(self.errors)


def _pipe() -> tuple[int, int]:
    """Create a non-inheritable pipe and return (non-blocking read end, write end)."""
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    return reading, writing


class CliRunner:
    """The set of running CLI subprocesses, each of which executes one of the reconciler's jobs."""

    def __init__(self, reconciler: Reconciler, poller: select.poll) -> None:
        self._reconciler = reconciler
        self._poller = poller
        self._running: list[tuple[Job, CliProcess]] = []
        self.lock = -1  # the descriptor of the lock that the tools share

    def is_full(self) -> bool:
        return len(self._running) >= TOOLS_MAX

    def start(self, job: Job, now: float) -> None:
        argv = self._reconciler.command(job)
        try:
            tool = CliProcess(argv, now, self._reconciler.timeouts.timeout_s(job.kind), self.lock)
        except OSError as error:
            self._reconciler.on_job_done(job, EXIT_FAILED, "", f"{argv[0]} cannot be run: {error.strerror}", now)
            return
        self._poller.register(tool.output, select.POLLIN)
        self._poller.register(tool.errors, select.POLLIN)
        self._running.append((job, tool))
        if tool.status is not None:  # the spawn failed
            self._finish(job, tool, now)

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
        tool.read()
        self._unregister(job, tool)
        assert tool.status is not None
        self._reconciler.on_job_done(job, tool.status, tool.stdout_text(), tool.error(), now)

    def _unregister(self, job: Job, tool: CliProcess) -> None:
        self._running.remove((job, tool))
        self._poller.unregister(tool.output)
        self._poller.unregister(tool.errors)
        tool.close()

    def cancel(self, is_unwanted: Callable[[Job], bool]) -> None:
        """Kill the tools whose jobs match `is_unwanted`, and discard their results."""
        for job, tool in list(self._running):
            if is_unwanted(job):
                tool.kill()
                self._unregister(job, tool)
                self._reconciler.on_job_cancelled(job)

    def kill_overdue(self, now: float) -> None:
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
