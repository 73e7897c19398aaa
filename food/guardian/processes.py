"""Helpers for starting child processes, handling signals and reaping children."""

import contextlib
import os
import select
import signal
import socket
import sys
from collections.abc import Iterator, Mapping

from food.shared.host.inherited import node_environment

SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
OOM_NEVER = -1000
HANDLED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGCHLD)


class Owner:
    """The user that the daemon runs as. With uid None, it runs as the guardian's user."""

    def __init__(self, name: str, uid: int | None, gid: int | None) -> None:
        self.name = name
        self.uid = uid
        self.gid = gid


class SignalPipe:
    """A self-pipe that makes the HANDLED_SIGNALS wake a poll object."""

    def __init__(self, poller: select.poll) -> None:
        self.is_restart = False  # SIGUSR1 has arrived: the agent expects a start to follow its stop
        self._descriptor, self._writing = os.pipe()
        os.set_blocking(self._descriptor, False)
        os.set_blocking(self._writing, False)
        signal.set_wakeup_fd(self._writing, warn_on_full_buffer=False)
        for signal_number in HANDLED_SIGNALS:
            signal.signal(signal_number, lambda *_: None)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        poller.register(self._descriptor, select.POLLIN)

    def termination_requested(self) -> bool:
        """Return whether SIGTERM, SIGINT or SIGUSR1 arrived since the last call."""
        with contextlib.suppress(BlockingIOError):
            signal_numbers = os.read(self._descriptor, 4096)
            self.is_restart |= signal.SIGUSR1 in signal_numbers
            return any(number != signal.SIGCHLD for number in signal_numbers)
        return False


def reap_children() -> Iterator[tuple[int, int]]:
    """Reap the child processes that have exited, and yield (PID, wait status) for each."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            return
        yield pid, status


def close_descriptors(first: int) -> None:
    """Close all descriptors from `first` on, so that a forked child that hangs holds none of the guardian's locks."""
    # With an old C library, closerange makes a system call for each number, and the limit may be in the millions.
    os.closerange(first, max(map(int, os.listdir("/proc/self/fd"))) + 1)


def set_oom_score(score: int) -> None:
    """Set this process's oom_score_adj, ignoring errors. OOM_NEVER exempts it from the OOM killer.

    If memory runs out, the kernel kills the gateway first, and then the daemon. It spares the guardian, which has
    Pacemaker promote another node. In a container without CAP_SYS_RESOURCE, the guardian may be killed too.
    """
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:  # only root may lower it
        file.write(str(score))


def describe_exit_status(status: int, last_error: str = "") -> str:
    """Describe a wait status, such as "exit status 1" or "killed by signal 9 (SIGKILL)", followed by any error."""
    if os.WIFSIGNALED(status):
        text = f"killed by signal {os.WTERMSIG(status)}"
        with contextlib.suppress(ValueError):  # the signal has no name
            text += f" ({signal.Signals(os.WTERMSIG(status)).name})"
    else:
        text = f"exit status {os.waitstatus_to_exitcode(status)}"
    return f"{text}: {last_error}" if last_error else text


def child_environment(source: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for child processes: the `node_environment` of `source`, with a fixed locale.

    The system directories are appended to the inherited PATH, which takes precedence.
    """
    kept = node_environment(source)
    kept["PATH"] = f"{kept['PATH']}:{SYSTEM_PATH}" if kept.get("PATH") else SYSTEM_PATH
    kept["LC_ALL"] = "C.UTF-8"
    return kept


def python_command() -> list[str]:
    """Return the command that starts this Python interpreter with the same -E and -s options."""
    options = ["-E"] if sys.flags.ignore_environment else []
    return [sys.executable, *options, *(["-s"] if sys.flags.no_user_site else [])]


def package_command(package: str) -> list[str]:
    """Return the command line that runs `main` of one of food's packages in a new interpreter."""
    # Not by the file's path, which would put the package's own directory first on the module search path.
    parent = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    code = f"import sys; sys.path.insert(0, {parent!r}); from {package}.__main__ import main; sys.exit(main())"
    return [*python_command(), "-P", "-c", code]  # -P: nothing is imported from the current directory


def notify_systemd_ready_once() -> None:
    """Send READY=1 to systemd once, for a unit with Type=notify. If its socket is full, the next call tries again."""
    if _notify_systemd(b"READY=1"):
        del os.environ["NOTIFY_SOCKET"]


def extend_systemd_start(seconds: float) -> None:
    _notify_systemd(b"EXTEND_TIMEOUT_USEC=%d" % (seconds * 1_000_000))


def _notify_systemd(message: bytes) -> bool:
    """Send a message as sd_notify(3) does, and return whether it was sent."""
    if name := os.environ.get("NOTIFY_SOCKET"):
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(message, socket.MSG_DONTWAIT, "\0" + name[1:] if name.startswith("@") else name)
            return True
    return False


def has_pending_kill(pid: int) -> bool:
    """Return whether the process has received SIGKILL. It never runs again, even if a hung disk delays its exit."""
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            masks = [int(line.split()[1], 16) for line in file if line.startswith((b"SigPnd:", b"ShdPnd:"))]
    except OSError:
        return False
    return any(mask & 1 << (signal.SIGKILL - 1) for mask in masks)


def action_timeout_s() -> float:
    """Return the timeout of the agent action that started this process, in seconds, or 0 if there is none."""
    timeout_ms = os.environ.get("OCF_RESKEY_CRM_meta_timeout", "")  # noqa: SIM112  # the name is Pacemaker's
    return int(timeout_ms) / 1000 if timeout_ms.isdecimal() else 0.0
