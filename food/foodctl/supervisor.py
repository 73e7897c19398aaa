"""Run the command of `foodctl lock` or `elect` under a supervisor: a process that enforces the lease's deadline.

Invariant: if a signal ends or stops foodctl, the command and its descendants end before the lease expires.

    foodctl ──deadlines──► supervisor ──► command ──► descendants
            ◄───reports───

- The supervisor terminates them when a deadline passes, or when foodctl's end of the pipe closes.
- It has a session of its own, so signals to foodctl's process group miss it. The command stays in that group, and so
  keeps the terminal and the shell's job control.
- It is a subreaper, so a descendant cannot escape by calling setsid or by losing its parent.
- It is forked and imports nothing, so an upgrade cannot replace its code.
- If it is killed, foodctl inherits its descendants and kills them.
"""

from __future__ import annotations

import ctypes
import gc
import math
import os
import select
import signal
import struct
import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, NoReturn, Self

from food.client.leases import now_s
from food.client.text import escape_line
from food.foodctl.messages import warn

NAME = b"lock-supervisor"  # in ps; the kernel keeps 15 characters
GRACE_S = 5.0  # time for the command to exit after SIGTERM, if the deadlines allow it
IDLE_POLL_S = 0.2  # timeouts do not count the time in suspend, but deadlines do
EXIT_POLL_S = 0.02  # how often to look for survivors after SIGKILL
STUCK_S = 2.0  # processes that survive SIGKILL for this long are reported
STUCK_SHOWN_MAX = 10
PIPE_BYTES = 65_536
CANNOT_EXECUTE, NOT_FOUND = 126, 127  # the exit codes of a shell
FORWARDED = {signal.SIGINT, signal.SIGTERM}  # to foodctl, so that `kill $PPID` in the command reaches it
PR_SET_PDEATHSIG, PR_SET_NAME, PR_SET_CHILD_SUBREAPER = 1, 15, 36
# Columns of /proc/PID/stat, counted from behind the program's name
PARENT, ARGUMENTS = 1, slice(45, 47)

_LIBC = ctypes.CDLL(None, use_errno=True)
_ORDER = struct.Struct("dd")


class _Deadlines(NamedTuple):
    terminate_at_s: float
    kill_at_s: float


_DETACH = _Deadlines(math.inf, math.inf)  # tells the supervisor to exit, and to leave the remaining processes alone


class SupervisedCommand:
    """foodctl's handle on a running command. When its `with` block ends, the supervisor has exited.

    Use it only while SIGINT and SIGTERM raise no exception.

    Attributes:
        code: The command's exit code, or 128 plus the signal that ended it. It is None while the command runs, and if
            the supervisor had to terminate it or one of its descendants.
        kill_at_s: The time for SIGKILL that the supervisor was last given.
        is_supervised: Whether the supervisor still runs.
        failure: Why the supervisor ended before its work was done, or "".
    """

    def __init__(self, argv: Sequence[str], variables: Mapping[str, str], terminate_at_s: float, kill_at_s: float):
        """Start the supervisor, which starts `argv` with the additional environment `variables`."""
        self.code: int | None = None
        self.kill_at_s = kill_at_s
        self.is_supervised = True
        self.failure = "was killed"  # until it reports otherwise
        self._unrelated = _descendants()  # a shell that replaces itself with foodctl can leave it children
        their_orders, self._orders = os.pipe()
        self._reports, their_reports = os.pipe()
        for descriptor in (their_orders, self._orders):
            os.set_blocking(descriptor, False)
        parent = os.getpid()
        _prctl(PR_SET_CHILD_SUBREAPER, 1)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the supervisor keeps them blocked
        try:
            # The child uses nothing that the client's threads can have locked.
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                self._pid = os.fork()
            if not self._pid:
                supervisor = _Supervisor(parent, their_orders, their_reports, _Deadlines(terminate_at_s, kill_at_s))
                supervisor.main(lambda: _execute(argv, variables, mask))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            os.close(their_orders)
            os.close(their_reports)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._orders)
        while self.is_supervised:
            self._wake()
            self.wait(IDLE_POLL_S)
        os.close(self._reports)
        with suppress(ChildProcessError):  # foodctl was started with SIGCHLD ignored
            os.waitpid(self._pid, 0)
        while self.failure and (orphans := _descendants(self._unrelated)):
            _send(signal.SIGKILL, orphans)
            time.sleep(EXIT_POLL_S)
            for pid in orphans:
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)
        _prctl(PR_SET_CHILD_SUBREAPER, 0)

    def set_deadlines(self, terminate_at_s: float, kill_at_s: float) -> None:
        """Replace the times, by `now_s`, at which the supervisor sends SIGTERM and SIGKILL."""
        self.kill_at_s = kill_at_s
        with suppress(BrokenPipeError, BlockingIOError):  # `wait` notices a dead supervisor
            os.write(self._orders, _ORDER.pack(terminate_at_s, kill_at_s))
        self._wake()

    def detach(self) -> None:
        """Let the processes stay that the command has left behind, unless their termination has already begun."""
        self.set_deadlines(*_DETACH)

    def wait(self, timeout_s: float) -> None:
        """Wait for reports from the supervisor, and update the attributes."""
        poller = select.poll()
        poller.register(self._reports, select.POLLIN)
        if not poller.poll(timeout_s * 1000):
            return
        reports = os.read(self._reports, PIPE_BYTES).decode()
        self.is_supervised = bool(reports)
        for report in reports.splitlines():
            match report.partition(" "):
                case "exited", _, code:
                    self.code = int(code)
                case "terminating", _, _:
                    self.code = None
                case "stuck", _, pids:
                    warn(f"waiting for processes of the command that SIGKILL did not end: {pids}")
                case "done", _, failure:
                    self.failure = failure

    def _wake(self) -> None:
        """Make the supervisor read its pipe. This also resumes it if somebody has stopped it."""
        _send(signal.SIGCONT, [self._pid])


class _Supervisor:
    """The supervisor process. All signals are blocked in it, and it waits for SIGCHLD and SIGCONT."""

    def __init__(self, parent: int, orders: int, reports: int, deadlines: _Deadlines):
        self._parent, self._orders, self._reports, self._deadlines = parent, orders, reports, deadlines
        self._command = 0  # its PID
        self._status: int | None = None  # the command's exit code, or the negated signal that ended it
        self._is_detached = False

    def main(self, execute: Callable[[], NoReturn]) -> NoReturn:
        try:
            gc.disable()  # finalizers would close foodctl's descriptors, whose numbers are free here
            if self._start(execute):
                self._supervise()
            else:
                self._report("terminating")
                self._terminate()
            self._report("done")
        except BaseException as error:
            self._report(f"done failed ({error!r})")
        finally:
            os._exit(0)

    def _start(self, execute: Callable[[], NoReturn]) -> bool:
        """Fork the command, and leave its session. Return False if it is already too late to let it run."""
        _rename_process()
        _prctl(PR_SET_CHILD_SUBREAPER, 1)
        _prctl(PR_SET_PDEATHSIG, signal.SIGCONT)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the kernel discards exit codes
        # Until setsid, a signal to the process group could kill or stop the supervisor. So the command waits for it.
        gate, gate_opener = os.pipe()
        self._command = os.fork()
        if not self._command:
            try:
                _prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
                os.close(gate_opener)
                if os.read(gate, 1):
                    execute()
            finally:
                os._exit(CANNOT_EXECUTE)
        os.setsid()
        _close_descriptors(but={self._orders, self._reports, gate_opener})
        self._read_orders()
        if is_in_time := now_s() < self._deadlines.terminate_at_s:
            with suppress(BrokenPipeError):  # it was killed
                os.write(gate_opener, b"!")
        os.close(gate_opener)
        return is_in_time

    def _supervise(self) -> None:
        """Wait until the command has exited and nothing that it left behind needs to be terminated.

        foodctl must confirm that those processes may stay: a signal to the process group ends the command, too, and
        that can look like an ordinary exit.
        """
        has_children, is_reported = True, False
        while has_children and not self._is_detached:
            if now_s() >= self._deadlines.terminate_at_s:
                self._report("terminating")
                self._terminate()
                return
            has_children = self._wait(self._deadlines.terminate_at_s)
            if self._status is not None and not is_reported:
                is_reported = True
                self._report(f"exited {self._status if self._status >= 0 else 128 - self._status}")
                if self._status < 0:  # it was killed, so its children are unfinished work and not daemons
                    self._terminate()
                    return

    def _terminate(self) -> None:
        """End all descendants with SIGTERM and then SIGKILL, and return once none is left.

        The command gets SIGTERM first, because it may need its children to shut down cleanly. They get it when the
        command has exited, or after half of the time. What the command starts in order to clean up gets all the time.
        """
        began_s, family = now_s(), self._family()

        def kill_at_s() -> float:
            return min(began_s + GRACE_S, self._deadlines.kill_at_s)

        if self._status is None:
            _send(signal.SIGTERM, [self._command])
        _send(signal.SIGCONT, family)  # a stopped process cannot handle SIGTERM
        while self._status is None and now_s() < (halfway_s := (began_s + kill_at_s()) / 2):
            self._wait(halfway_s)
        # Parents come first: a shell that saw its child die would skip its trap, or start its next command.
        others = [pid for pid in self._family() if pid != self._command]
        _send(signal.SIGTERM, [pid for pid in others if pid in family] if self._status is None else others)
        while self._reap() and now_s() < kill_at_s():
            self._wait(kill_at_s())
        self._kill()

    def _kill(self) -> None:
        """Send SIGKILL until no descendant is left, including those that are forked meanwhile."""
        stuck_at_s, poll_s = now_s() + STUCK_S, EXIT_POLL_S
        while self._reap():
            family = self._family()
            _send(signal.SIGKILL, family)
            if now_s() >= stuck_at_s:  # they belong to another user, or wait for a device
                stuck_at_s, poll_s = math.inf, IDLE_POLL_S
                self._report(f"stuck {', '.join(map(str, sorted(family)[:STUCK_SHOWN_MAX]))}")
            self._wait(now_s() + poll_s)

    def _family(self) -> Collection[int]:
        """Return the command, if it still runs, and all other descendants, with parents before their children."""
        return dict.fromkeys([*([self._command] if self._status is None else []), *_descendants()])

    def _wait(self, until_s: float) -> bool:
        """Sleep until `until_s` at most, and handle what has happened. Return whether any descendant is left."""
        signal.sigtimedwait({signal.SIGCHLD, signal.SIGCONT}, max(0.0, min(IDLE_POLL_S, until_s - now_s())))
        has_children = self._reap()
        for number in signal.sigpending() & FORWARDED:
            signal.sigwait({number})
            if os.getppid() == self._parent:
                _send(number, [self._parent])
        self._read_orders()
        return has_children

    def _reap(self) -> bool:
        """Collect the children that have exited. Return whether any child is left, and so any descendant."""
        try:
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if exited[0] == self._command and self._status is None:
                    self._status = os.waitstatus_to_exitcode(exited[1])
        except ChildProcessError:
            return False
        return True

    def _read_orders(self) -> None:
        with suppress(BlockingIOError):
            while orders := os.read(self._orders, PIPE_BYTES):
                for deadlines in map(_Deadlines._make, _ORDER.iter_unpack(orders)):
                    if deadlines == _DETACH:
                        self._is_detached = True
                    else:
                        self._deadlines = deadlines
            self._deadlines = self._deadlines._replace(terminate_at_s=0.0)  # foodctl has ended

    def _report(self, text: str) -> None:
        with suppress(BrokenPipeError):
            os.write(self._reports, f"{text}\n".encode())


def _execute(argv: Sequence[str], variables: Mapping[str, str], mask: Iterable[int]) -> NoReturn:
    """Replace this process with the command, which inherits the signal mask and the descriptors that foodctl did.

    foodctl's own descriptors are all close-on-exec.
    """
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)) or number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    os.environ.update(variables)
    words = [*map(os.fsencode, argv)]
    _LIBC.execvp(words[0], (ctypes.c_char_p * (len(words) + 1))(*words))  # os.execvp refuses scripts without #!
    error = OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    with suppress(OSError):
        os.write(2, os.fsencode(f"foodctl: cannot run {escape_line(argv[0])}: {error.strerror}\n"))
    os._exit(NOT_FOUND if isinstance(error, FileNotFoundError) else CANNOT_EXECUTE)


def _rename_process() -> None:
    """Replace this process's name and command line, so that `pkill -9 -f foodctl` spares it."""
    _prctl(PR_SET_NAME, NAME)
    start, end = map(int, _stat("self")[ARGUMENTS])
    if start:
        ctypes.memmove(start, NAME[: end - start - 1].ljust(end - start, b"\0"), end - start)


def _close_descriptors(but: Collection[int]) -> None:
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if descriptor not in but:
            with suppress(OSError):  # the listing's own descriptor
                os.close(descriptor)


def _descendants(spared: Collection[int] = ()) -> list[int]:
    """Return the PIDs of this process's descendants, parents first, without `spared` and their descendants."""
    if os.readlink("/proc/self") != str(os.getpid()):  # /proc shows another PID namespace, whose numbers differ
        return []
    children = defaultdict[int, list[int]](list)
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, IndexError):  # it has just exited
            children[int(_stat(name)[PARENT])].append(int(name))
    found = [os.getpid()]
    for pid in found:  # the list grows during iteration
        found += [child for child in children.pop(pid, ()) if child not in spared]
    return found[1:]


def _stat(process: str) -> list[bytes]:
    with open(f"/proc/{process}/stat", "rb", buffering=0) as file:
        return file.read().rpartition(b")")[2].split()


def _send(number: int, pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _prctl(option: int, argument: int | bytes) -> None:
    if _LIBC.prctl(option, argument if isinstance(argument, bytes) else ctypes.c_ulong(argument)):
        raise OSError(ctypes.get_errno(), f"prctl({option}): {os.strerror(ctypes.get_errno())}")
