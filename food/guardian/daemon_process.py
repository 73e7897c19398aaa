"""Manage the daemon as a child process, with its packet socket and its standard error. Nothing here blocks."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import select
import signal
import socket
from collections.abc import Callable, Iterator, Sequence

from food.guardian import locks
from food.guardian.processes import HANDLED_SIGNALS, Owner, child_environment, set_oom_score

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.wire.guardian_packets import Keys, ToDaemon

PR_SET_PDEATHSIG = 1
AUTHORITY_SEED = "authority"  # among the keys, the one that stays with the guardian (node_certificate.py)
PACKET_BYTES_MAX = 64 * 1024
PACKETS_PER_ITERATION = 64
STDERR_BYTES_PER_ITERATION = 64 * 1024
STDERR_LINES_PER_ITERATION = 100  # of a child's flood of lines, only the last are logged
DAEMON_NICE = -10  # high priority, because CPU starvation beyond the watchdog timeout causes a failover
UNSENT_MAX = 256  # a daemon that leaves this many packets unread is effectively dead


def start_daemon(argv: Sequence[str], owner: Owner, packet_socket: int, lock: int, stderr: int) -> int:
    """Start the daemon with raised priority, passing it the socket and lock descriptors, and return its PID."""

    def prepare() -> None:
        locks.write_holder(lock, os.getpid())
        os.set_inheritable(packet_socket, True)
        os.set_inheritable(lock, True)
        set_oom_score(0)  # the daemon uses the most memory, so the OOM killer may choose it
        with contextlib.suppress(OSError):  # only root may raise the priority
            os.setpriority(os.PRIO_PROCESS, 0, DAEMON_NICE)

    return start_child(argv, owner, stderr, prepare)


def start_child(argv: Sequence[str], owner: Owner, stderr: int, prepare: Callable[[], None]) -> int:
    """Start a program as the user `owner`, and return its PID. The kernel kills it when the guardian dies.

    The new process calls `prepare` while it is still root.
    """
    guardian_pid = os.getpid()
    env = child_environment(os.environ)
    pid = os.fork()
    if pid:
        return pid
    try:
        prepare()
        null = os.open(os.devnull, os.O_RDWR)
        for target, source in ((0, null), (1, null), (2, stderr)):
            os.dup2(source, target)
        signal.set_wakeup_fd(-1)
        for signal_number in (*HANDLED_SIGNALS, signal.SIGHUP):
            signal.signal(signal_number, signal.SIG_DFL)
        if owner.uid is not None and owner.gid is not None:
            os.setgroups([owner.gid])
            os.setgid(owner.gid)
            os.setuid(owner.uid)
        die_with_guardian(guardian_pid)  # after setuid, which would undo it
        os.execve(argv[0], list(argv), env)
    except BaseException as error:  # the forked child must never return into the guardian's loop
        with contextlib.suppress(OSError):
            os.write(2, f"{argv[0]} cannot be run: {error}\n".encode())
    os._exit(1)


def die_with_guardian(guardian_pid: int) -> None:
    """Have the kernel kill this process, a child of the guardian, when the guardian dies."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != guardian_pid:
        os._exit(1)  # the guardian died before prctl, so the kernel would not send the signal any more


def _encode(message: ToDaemon) -> bytes:
    fields: dict[str, object] = {**message}
    if "hello" in message:
        fields["hello"] = {**message["hello"], "keys": _without_authority(message["hello"]["keys"])}
    if "keys" in message:
        fields["keys"] = _without_authority(message["keys"])
    return json.dumps(fields, separators=(",", ":")).encode()


def _without_authority(keys: Keys) -> Keys:
    """Return the keys without the certificate authority's, with which the daemon's user could issue certificates."""
    return keys and {name: value for name, value in keys.items() if name != AUTHORITY_SEED}


class DaemonProcess:
    def __init__(self, poller: select.poll, log: Callable[[str, str], None]) -> None:
        self._poller = poller
        self._log = log
        self.pid = 0  # 0 while it does not run
        self.exit_status = 0
        self.last_error = ""  # the last line of its standard error, which is the most useful one in a traceback
        self._socket: socket.socket | None = None
        self._stderr = -1
        self._unsent: list[bytes] = []

    def start(self, argv: Sequence[str], owner: Owner, lock: int, *, foreground: bool) -> None:
        """Start the daemon, and pass it `lock` and its end of the packet socket.

        The guardian's copies are closed, so that the daemon's death releases both.
        """
        self._socket, daemon_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self._stderr, stderr_write_end = os.pipe()
        os.set_blocking(self._stderr, False)
        argv = [*argv, "--guardian-fd", str(daemon_end.fileno()), "--lock-fd", str(lock)]
        stderr = 2 if foreground else stderr_write_end  # in the foreground, the daemon shares the guardian's
        self.pid = start_daemon(argv, owner, daemon_end.fileno(), lock, stderr)
        daemon_end.close()
        os.close(lock)
        os.close(stderr_write_end)
        self._poller.register(self._socket, select.POLLIN)

    def signal(self, signal_number: int) -> None:
        if self.pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal_number)

    def on_exit(self, status: int) -> None:
        self.pid, self.exit_status = 0, os.waitstatus_to_exitcode(status)

    def close_inherited_descriptors(self) -> None:
        """Close the descriptors that lead to the daemon, in a forked process that only inherited them."""
        if self._socket is not None:
            self._socket.close()
        if self._stderr >= 0:
            os.close(self._stderr)

    # Packets

    def packets(self) -> Iterator[bytes]:
        """Yield a bounded number of packets received from the daemon, without blocking."""
        for _ in range(PACKETS_PER_ITERATION):
            if self._socket is None:
                return
            try:
                packet = self._socket.recv(PACKET_BYTES_MAX + 1)
            except BlockingIOError:
                return
            except ConnectionResetError:
                continue  # the daemon died with unread packets; those that it sent can still be read
            except OSError:
                packet = b""
            if not packet:  # the daemon has closed its end: it is dying
                self._poller.unregister(self._socket)
                self._socket.close()
                self._socket = None
                return
            yield packet

    def send(self, message: ToDaemon) -> None:
        """Queue a packet for `flush` to send to the daemon. Drop it if the socket is closed or the queue is full."""
        if self._socket is not None and len(self._unsent) < UNSENT_MAX:
            self._unsent.append(_encode(message))

    def send_merged(self, message: ToDaemon) -> None:
        """Queue a packet like `send`, but keep only the first and the last of equal unsent ones.

        So repeats cannot fill the queue, and any packet between them still follows one and precedes one.
        """
        packet = _encode(message)
        positions = [position for position, unsent in enumerate(self._unsent) if unsent == packet]
        if len(positions) > 1:
            del self._unsent[positions[-1]]
        self.send(message)

    @property
    def has_unsent_packets(self) -> bool:
        return bool(self._unsent)

    def flush(self) -> None:
        while self._unsent and self._socket is not None:
            try:
                self._socket.send(self._unsent[0])
            except BlockingIOError:
                break
            except OSError:
                self._unsent.clear()
                break
            self._unsent.pop(0)
        if self._socket is not None:
            self._poller.modify(self._socket, select.POLLIN | (select.POLLOUT if self._unsent else 0))

    # Standard error

    def read_stderr(self) -> None:
        """Log what the daemon has printed. Call this in every loop iteration.

        The pipe does not wake the loop, so a daemon that prints without end cannot keep the loop busy.
        """
        if self._stderr < 0:
            return
        with contextlib.suppress(BlockingIOError):
            text = os.read(self._stderr, STDERR_BYTES_PER_ITERATION).decode(errors="replace")
            for line in [*filter(str.strip, text.splitlines())][-STDERR_LINES_PER_ITERATION:]:
                self.last_error = line.strip()
                self._log("warning", f"daemon stderr: {line}")
