"""Run the command of `foodctl lock` or `elect` under a supervisor: a process that enforces the lease's deadline.

Invariants:

- If a signal ends or stops foodctl, the command and its descendants end before the lease expires.
- While the lock is held, no process gets a signal twice, or SIGTERM right after a signal to its process group.
- The command inherits what foodctl did, and gets the signals that are sent to foodctl. Without --grace, SIGINT and
  SIGTERM are meant for foodctl itself, which then terminates the command.

    foodctl ──deadlines, signals──► supervisor ──► command ──► descendants
            ◄───────reports────────

- The supervisor terminates them when a deadline passes, when foodctl is told to stop, or when its pipe closes.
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
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple, NoReturn, Self

from food.client.leases import now_s
from food.client.text import escape_line
from food.foodctl.lock.inheritance import UNCHANGEABLE, Inheritance
from food.foodctl.lock.processes import (
    LIBC,
    PR_SET_CHILD_SUBREAPER,
    PR_SET_PDEATHSIG,
    close_descriptors,
    descendants,
    ignores_all,
    prctl,
    process_group,
    rename_process,
    send_signal,
)
from food.foodctl.lock.signal_detector import SignalDetector
from food.foodctl.messages import warn

NAME = b"lock-supervisor"  # in ps; the kernel keeps 15 characters
GRACE_S = 5.0  # time for the command to exit without --grace, if the deadlines allow it
LAST_CALL_S = 1.0  # a process that has outlived another signal gets SIGTERM this long before SIGKILL
SPREAD_S = 0.05  # systemd signals foodctl first, and then the service's other processes one by one
DETECTOR_S = 1.0  # the longest wait for the signal detector's answer
SAME_SIGNAL_S = 1.0  # if foodctl and the supervisor get a signal within this time, it was one signal for both
IDLE_POLL_S = 0.2  # timeouts do not count the time in suspend, but deadlines do
EXIT_POLL_S = 0.02  # how often to look for survivors after SIGKILL
STUCK_S = 2.0  # processes that survive SIGKILL for this long are reported
STUCK_SHOWN_MAX = 10
PIPE_BYTES = 61_440  # a multiple of an order's size
CANNOT_EXECUTE, NOT_FOUND = 126, 127  # the exit codes of a shell
STOPPING = frozenset({signal.SIGINT, signal.SIGTERM})  # they tell foodctl to end the command
ENDING = STOPPING | {signal.SIGHUP, signal.SIGQUIT}  # a command may catch them in order to clean up
NOTICES = frozenset({signal.SIGWINCH, signal.SIGURG})  # by default, they end no process
JOB_CONTROL = frozenset({signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGCONT})  # for the whole group
FAULTS = frozenset({signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE, signal.SIGTRAP, signal.SIGSYS})
OWN_EVENTS = frozenset({signal.SIGCHLD, signal.SIGPIPE, signal.SIGXFSZ, signal.SIGXCPU})  # foodctl's, as FAULTS are
PASSED_ON = frozenset(signal.valid_signals()) - UNCHANGEABLE - JOB_CONTROL - FAULTS - OWN_EVENTS

_ORDER = struct.Struct("ddi")  # the deadlines, or else a signal that foodctl has received


class _Deadlines(NamedTuple):
    terminate_at_s: float
    kill_at_s: float


_DETACH = _Deadlines(math.inf, math.inf)  # tells the supervisor to exit, and to leave the remaining processes alone


@contextmanager
def collecting_signals() -> Iterator[list[int]]:
    """Yield a list to which the signals in PASSED_ON are appended as they arrive. Report each one with `on_signal`.

    This includes those that foodctl was started to ignore or block, because the command may choose to handle them. Only
    an ignored SIGINT stays ignored: it must not stop a shell's background job.
    """
    received: list[int] = []
    numbers = PASSED_ON - {signal.SIGINT} if signal.getsignal(signal.SIGINT) == signal.SIG_IGN else PASSED_ON
    handlers = {number: signal.signal(number, lambda caught, _: received.append(caught)) for number in numbers}
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
    try:
        yield received
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        for number, handler in handlers.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)  # None: faulthandler had set it


class SupervisedCommand:
    """foodctl's handle on a running command. When its `with` block ends, the supervisor has exited.

    Use it only within `collecting_signals`.

    Attributes:
        code: The command's exit code, or 128 plus the signal that ended it. It is None while the command runs, and if
            the supervisor had to terminate it or one of its descendants. The end of `grace_s` does not count as that.
        ended_by: The signal that ended the command, or 0.
        kill_at_s: The time for SIGKILL that the supervisor was last given.
        is_supervised: Whether the supervisor still runs.
        failure: Why the supervisor ended before its work was done, or "".
    """

    def __init__(
        self,
        argv: Sequence[str],
        variables: Mapping[str, str],
        inheritance: Inheritance,
        terminate_at_s: float,
        kill_at_s: float,
        grace_s: float | None,
    ):
        """Start the supervisor, which starts `argv` with the additional environment `variables`.

        With `grace_s`, the command also gets the signals in STOPPING unchanged, and that much time after one of them.
        """
        self.code: int | None = None
        self.ended_by = 0
        self.kill_at_s = kill_at_s
        self.is_supervised = True
        self.failure = "was killed"  # until it reports otherwise
        self._unrelated = descendants()  # a shell that replaces itself with foodctl can leave it children
        their_orders, self._orders = os.pipe()
        self._reports, their_reports = os.pipe()
        for descriptor in (their_orders, self._orders):
            os.set_blocking(descriptor, False)
        parent = os.getpid()
        prctl(PR_SET_CHILD_SUBREAPER, 1)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the supervisor keeps them blocked
        try:
            # The child uses nothing that the client's threads can have locked.
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                self._detector = SignalDetector()
                self._pid = os.fork()
            if not self._pid:
                deadlines = _Deadlines(terminate_at_s, kill_at_s)
                supervisor = _Supervisor(
                    parent, their_orders, their_reports, deadlines, self._detector, grace_s, inheritance.ignored
                )
                supervisor.main(lambda: _execute(argv, variables, inheritance))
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
        send_signal(signal.SIGKILL, [self._detector.pid])  # it may be stopped
        self._detector.close()
        for pid in (self._pid, self._detector.pid):
            with suppress(ChildProcessError):  # foodctl was started with SIGCHLD ignored
                os.waitpid(pid, 0)
        while self.failure and (orphans := descendants(self._unrelated)):
            send_signal(signal.SIGKILL, orphans)
            time.sleep(EXIT_POLL_S)
            for pid in orphans:
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)
        prctl(PR_SET_CHILD_SUBREAPER, 0)

    def set_deadlines(self, terminate_at_s: float, kill_at_s: float) -> None:
        """Replace the times, by `now_s`, at which the supervisor sends SIGTERM and SIGKILL."""
        self.kill_at_s = kill_at_s
        self._order(terminate_at_s, kill_at_s, 0)

    def let_signals_spread(self) -> None:
        """Wait until a signal that foodctl has received has also reached the other processes that it is meant for."""
        time.sleep(SPREAD_S)

    def on_signal(self, number: int) -> None:
        """Tell the supervisor that foodctl has received a signal."""
        self._order(0.0, 0.0, number)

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
                case "exited", _, status:
                    self.ended_by = max(0, -int(status))
                    self.code = 128 + self.ended_by if self.ended_by else int(status)
                case "terminating", _, _:
                    self.code = None
                case "stuck", _, pids:
                    warn(f"waiting for processes of the command that SIGKILL did not end: {pids}")
                case "done", _, failure:
                    self.failure = failure

    def _order(self, terminate_at_s: float, kill_at_s: float, number: int) -> None:
        with suppress(BrokenPipeError, BlockingIOError):  # `wait` notices a dead supervisor
            os.write(self._orders, _ORDER.pack(terminate_at_s, kill_at_s, number))
        self._wake()

    def _wake(self) -> None:
        """Make the supervisor read its pipe. This also resumes it if somebody has stopped it."""
        send_signal(signal.SIGCONT, [self._pid])


class _Supervisor:
    """The supervisor process. All signals are blocked in it, and it waits for SIGCHLD, SIGCONT and STOPPING."""

    def __init__(
        self,
        parent: int,
        orders: int,
        reports: int,
        deadlines: _Deadlines,
        detector: SignalDetector,
        grace_s: float | None,
        ignored: Collection[int],
    ):
        self._parent, self._orders, self._reports, self._deadlines = parent, orders, reports, deadlines
        self._detector, self._grace_s = detector, grace_s
        self._ending = ENDING.difference(ignored) | {signal.SIGTERM}  # SIGTERM counts because it is never sent twice
        self._was_signaled = False  # foodctl has received a signal that may have made the command exit
        self._group = os.getpgrp()  # foodctl's process group, in which the command starts
        self._command = 0  # its PID
        self._status: int | None = None  # the command's exit code, or the negated signal that ended it
        self._is_detached = self._is_orphaned = False
        self._stop_by_s = math.inf  # the time for SIGKILL once the termination has been requested
        self._group_signals: set[int] = set()  # those that have told the whole group to end
        self._terminated: set[int] = set()  # the PIDs to which the supervisor has sent SIGTERM
        self._ordered_at_s: dict[int, float] = {}  # when foodctl last reported each signal
        self._received_at_s: dict[int, float] = {}  # when the supervisor itself last received each signal
        self._reaches_all = False  # the group's latest signal also went to the processes outside the group

    def main(self, execute: Callable[[], NoReturn]) -> NoReturn:
        try:
            gc.disable()  # finalizers would close foodctl's descriptors, whose numbers are free here
            if self._start(execute):
                self._supervise()
            else:
                self._report("terminating")
                self._terminate()
            self._forward_signals()  # the command may have sent one just before it exited
            self._report("done")
        except BaseException as error:
            self._report(f"done failed ({error!r})")
        finally:
            os._exit(0)

    def _start(self, execute: Callable[[], NoReturn]) -> bool:
        """Fork the command, and leave its session. Return False if it is already too late to let it run."""
        rename_process(NAME)
        prctl(PR_SET_CHILD_SUBREAPER, 1)
        prctl(PR_SET_PDEATHSIG, signal.SIGCONT)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the kernel discards exit codes
        # Until setsid, a signal to the process group could kill or stop the supervisor. So the command waits for it.
        gate, gate_opener = os.pipe()
        self._command = os.fork()
        if not self._command:
            try:
                prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
                os.close(gate_opener)
                if os.read(gate, 1):
                    execute()
            finally:
                os._exit(CANNOT_EXECUTE)
        os.setsid()
        close_descriptors(but={self._orders, self._reports, gate_opener, *self._detector.descriptors})
        self._ask_detector(PASSED_ON)  # forget the signals from before the command existed
        self._read_orders()
        if is_in_time := not self._must_terminate():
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
            if self._must_terminate():
                self._report("terminating")
                self._terminate()
                return
            if now_s() >= self._stop_by_s:
                self._kill()
            has_children = self._wait(min(self._deadlines.terminate_at_s, self._stop_by_s))
            if self._status is None:
                continue
            if not is_reported:
                is_reported = True
                self._report(f"exited {self._status}")
            if self._status < 0 or self._was_signaled:  # then its children are unfinished work and not daemons
                self._terminate()
                return

    def _must_terminate(self) -> bool:
        is_told_to = self._grace_s is None and self._stop_by_s < math.inf
        return is_told_to or self._is_orphaned or now_s() >= self._deadlines.terminate_at_s

    def _on_signal(self, number: int) -> None:
        """Handle a signal that foodctl has received: pass it on, and limit the command's time to stop."""
        self._ordered_at_s[number] = now_s()
        self._was_signaled = self._was_signaled or number not in NOTICES
        if number in STOPPING:
            self._stop_by_s = min(self._stop_by_s, now_s() + (GRACE_S if self._grace_s is None else self._grace_s))
        if self._status is not None or (number in STOPPING and self._grace_s is None):
            return
        to_group = self._ask_detector({number})
        self._group_signals |= to_group & STOPPING
        if not to_group or not self._is_in_reach(self._command):
            send_signal(number, [self._command])
            if number == signal.SIGTERM:
                self._terminated.add(self._command)

    def _terminate(self) -> None:
        """End all descendants with SIGTERM and then SIGKILL, and return once none is left.

        The command gets SIGTERM first, because it may need its children to shut down cleanly. They get it when the
        command has exited, or after half of the time. What the command starts in order to clean up gets all the time.
        Processes that a signal to the group has already told to end get SIGTERM only shortly before SIGKILL.
        """
        if self._is_orphaned:  # a signal may have killed foodctl
            time.sleep(max(0.0, min(SPREAD_S, self._deadlines.terminate_at_s - now_s())))
        began_s, family = now_s(), self._family()
        self._group_signals |= self._ask_detector(self._ending)

        def stop_by_s() -> float:
            return self._stop_by_s if self._stop_by_s < math.inf else began_s + GRACE_S

        def kill_at_s() -> float:
            return min(stop_by_s(), self._deadlines.kill_at_s)

        def halfway_s() -> float:
            return (began_s + kill_at_s()) / 2

        def last_call_at_s() -> float:
            return min(stop_by_s() - LAST_CALL_S, self._deadlines.terminate_at_s)

        if self._status is None and not self._was_told(self._command):
            self._send_sigterm([self._command])
        send_signal(signal.SIGCONT, family)  # a stopped process cannot handle SIGTERM
        self._wait_until(halfway_s, is_over=lambda: self._status is not None)
        # Parents come first: a shell that saw its child die would skip its trap, or start its next command.
        others = [pid for pid in self._family() if self._status is not None or pid in family]
        self._send_sigterm(pid for pid in others if not self._was_told(pid))
        if self._group_signals:
            self._wait_until(last_call_at_s)
            self._send_sigterm(pid for pid in self._family() if pid in family)
        self._wait_until(kill_at_s)
        self._kill()

    def _was_told(self, pid: int) -> bool:
        """Return whether a signal to the process group has told a process to end.

        A shell starts its background jobs with SIGINT ignored, and does not end them. A process that ignores the signal
        therefore counts as not told, once the command has exited.
        """
        if not self._group_signals or not self._is_in_reach(pid):
            return False
        return self._status is None or not ignores_all(pid, self._group_signals)

    def _send_sigterm(self, pids: Iterable[int]) -> None:
        """Send SIGTERM to those of the processes that have not received it yet."""
        for pid in pids:
            has_had_it = signal.SIGTERM in self._group_signals and self._is_in_reach(pid)
            if not has_had_it and pid not in self._terminated:
                self._terminated.add(pid)
                send_signal(signal.SIGTERM, [pid])

    def _ask_detector(self, numbers: Collection[int]) -> set[int]:
        """Return those of the signals that the process group has received since they were last asked for.

        The supervisor is outside that group. If it has received them too, they went to each process, as from systemd.
        """
        to_group = self._detector.take(numbers, min(DETECTOR_S, self._deadlines.terminate_at_s - now_s()))
        for number in to_group:
            is_pending = signal.sigtimedwait({number}, 0) is not None
            self._reaches_all = is_pending or now_s() - self._received_at_s.get(number, -math.inf) < SAME_SIGNAL_S
        return to_group

    def _is_in_reach(self, pid: int) -> bool:
        """Return whether a process has received the signals that went to the process group."""
        return self._reaches_all or process_group(pid) == self._group

    def _wait_until(self, until_s: Callable[[], float], is_over: Callable[[], bool] = bool) -> None:
        """Wait until a time, which new deadlines can change, until `is_over`, or until no descendant is left."""
        while self._reap() and not is_over() and now_s() < until_s():
            self._wait(until_s())

    def _kill(self) -> None:
        """Send SIGKILL until no descendant is left, including those that are forked meanwhile."""
        stuck_at_s, poll_s = now_s() + STUCK_S, EXIT_POLL_S
        while self._reap():
            family = self._family()
            send_signal(signal.SIGKILL, family)
            if now_s() >= stuck_at_s:  # they belong to another user, or wait for a device
                stuck_at_s, poll_s = math.inf, IDLE_POLL_S
                self._report(f"stuck {', '.join(map(str, sorted(family)[:STUCK_SHOWN_MAX]))}")
            self._wait(now_s() + poll_s)

    def _family(self) -> Collection[int]:
        """Return the command, if it still runs, and all other descendants, with parents before their children."""
        return dict.fromkeys([*([self._command] if self._status is None else []), *descendants()])

    def _wait(self, until_s: float) -> bool:
        """Sleep until `until_s` at most, and handle what has happened. Return whether any descendant is left."""
        timeout_s = max(0.0, min(IDLE_POLL_S, until_s - now_s()))
        received = signal.sigtimedwait({signal.SIGCHLD, signal.SIGCONT, *STOPPING}, timeout_s)
        has_children = self._reap()
        self._read_orders()
        self._forward_signals(received.si_signo if received else 0)
        return has_children

    def _forward_signals(self, taken: int = 0) -> None:
        """Pass the supervisor's own signals to foodctl, so that `kill $PPID` in the command reaches that.

        `taken` is a signal that the caller has already removed from the pending ones.
        """
        for number in STOPPING:
            if number == taken or signal.sigtimedwait({number}, 0):
                self._received_at_s[number] = now_s()
                is_known = now_s() - self._ordered_at_s.get(number, -math.inf) <= SAME_SIGNAL_S
                if os.getppid() == self._parent and not is_known:
                    send_signal(number, [self._parent])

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
                for terminate_at_s, kill_at_s, number in _ORDER.iter_unpack(orders):
                    if number:
                        self._on_signal(number)
                    elif (terminate_at_s, kill_at_s) == _DETACH:
                        self._is_detached = True
                    else:
                        self._deadlines = _Deadlines(terminate_at_s, kill_at_s)
            self._is_orphaned = True  # foodctl has ended

    def _report(self, text: str) -> None:
        with suppress(BrokenPipeError):
            os.write(self._reports, f"{text}\n".encode())


def _execute(argv: Sequence[str], variables: Mapping[str, str], inheritance: Inheritance) -> NoReturn:
    """Replace this process with the command, which inherits the state and the descriptors that foodctl did.

    foodctl's own descriptors are all close-on-exec.
    """
    inheritance.restore()
    os.environ.update(variables)
    words = [*map(os.fsencode, argv)]
    LIBC.execvp(words[0], (ctypes.c_char_p * (len(words) + 1))(*words))  # os.execvp refuses scripts without #!
    error = OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    with suppress(OSError):
        os.write(2, os.fsencode(f"foodctl: cannot run {escape_line(argv[0])}: {error.strerror}\n"))
    os._exit(NOT_FOUND if isinstance(error, FileNotFoundError) else CANNOT_EXECUTE)
