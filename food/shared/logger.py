"""Write log lines to journald, else syslog, else /var/log/food/ID.log; in the foreground, to standard error.

The guardian and the daemon both use it. Logging must never stop the process: the sockets do not block, so a line that
cannot be sent at once is dropped, and a full disk is not an error here.
"""

import contextlib
import fcntl
import os
import socket
import sys
import time

JOURNAL_SOCKET = "/run/systemd/journal/socket"
SYSLOG_SOCKET = "/dev/log"
# Tests set the variable to read what was logged. Pacemaker does not pass it on.
LOG_DIRECTORY = os.environ.get("FOOD_LOG_DIRECTORY", "/var/log/food")
LINE_LIMIT_BYTES = 4096
FILE_BYTES_MAX = 8 * 1024 * 1024  # beyond this, the older half of the log file is deleted
PRIORITIES = {"error": 3, "warning": 4, "notice": 5, "info": 6, "debug": 7}  # syslog's numbers: lower is more severe
FACILITY_DAEMON = 3


def log_file(identity: str) -> str:
    return f"{LOG_DIRECTORY}/{identity}.log"


def sockets() -> list[str]:
    """Return the paths of this machine's logging sockets, in the order in which to try them.

    FOOD_LOG_DIRECTORY forces logging to a file, so there are none if it is set.
    """
    found = [path for path in (JOURNAL_SOCKET, SYSLOG_SOCKET) if os.path.exists(path)]
    return [] if "FOOD_LOG_DIRECTORY" in os.environ else found


class Logger:
    """Writes one process's log lines to journald, syslog or a file; with `foreground`, to standard error.

    Each line begins with `identity`, the resource's name, and `process`, such as "daemon".
    """

    def __init__(self, identity: str, process: str, level: str = "info", *, foreground: bool = False) -> None:
        self.prefix = f"{identity} {process}: "
        self.level = PRIORITIES[level]
        self._file = -1
        self._socket: socket.socket | None = None
        self._native = False  # whether the socket speaks journald's own protocol, not syslog's
        self._foreground = foreground
        if not foreground:
            self._open(identity)

    def _open(self, identity: str) -> None:
        for path in sockets():
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            sock.setblocking(False)
            try:
                sock.connect(path)
            except OSError:
                sock.close()
                continue
            self._socket, self._native = sock, path == JOURNAL_SOCKET
            return
        try:
            self._file = os.open(log_file(identity), os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
        except OSError:
            self._foreground = True  # standard error is all that is left

    def set_level(self, level: str) -> None:
        self.level = PRIORITIES[level]

    def notice(self, text: str) -> None:
        self.log("notice", text)

    def warning(self, text: str) -> None:
        self.log("warning", text)

    def error(self, text: str) -> None:
        self.log("error", text)

    def log(self, level: str, text: str) -> None:
        priority = PRIORITIES[level]
        if priority > self.level:
            return
        line = escape_control_chars((self.prefix + text).replace("\n", " ")).encode()[:LINE_LIMIT_BYTES]
        try:
            if self._socket is not None:
                self._socket.send(self._datagram(priority, line))
            else:
                self._write(level, line)
        except OSError:
            if self._socket is not None:
                self._reconnect()

    def _datagram(self, priority: int, line: bytes) -> bytes:
        if self._native:
            return b"PRIORITY=%d\nSYSLOG_IDENTIFIER=food\nSYSLOG_PID=%d\nMESSAGE=%s\n" % (priority, os.getpid(), line)
        return b"<%d>food[%d]: %s" % (FACILITY_DAEMON * 8 + priority, os.getpid(), line)

    def _write(self, level: str, line: bytes) -> None:
        seconds, ms = divmod(time.time_ns() // 1_000_000, 1000)  # strftime's own clock lags by a kernel tick
        stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(seconds)) + f".{ms:03d}"
        self._output(f"{stamp} food[{os.getpid()}] {level}: ".encode() + line + b"\n")

    def _output(self, line: bytes) -> None:
        self._append(self._descriptor(), line)

    def _append(self, descriptor: int, line: bytes) -> None:
        if not self._foreground and os.fstat(descriptor).st_size + len(line) > FILE_BYTES_MAX:
            with contextlib.suppress(OSError):  # another process is doing the same, or the file is append-only
                _delete_older_half(descriptor)
        os.write(descriptor, line)

    def _descriptor(self) -> int:
        return sys.stderr.fileno() if self._foreground else self._file

    def _reconnect(self) -> None:
        """Reconnect to the logging socket, which a restarted journald replaces. On failure, the next line retries."""
        assert self._socket is not None
        path = JOURNAL_SOCKET if self._native else SYSLOG_SOCKET
        with contextlib.suppress(OSError):
            self._socket.connect(path)


def _delete_older_half(descriptor: int) -> None:
    """Shorten the log file in place, to the whole lines in its last FILE_BYTES_MAX / 2 bytes. Raises OSError.

    Renaming it is no option: several processes keep it open, and only root may write to its directory. As with
    logrotate's copytruncate, a line that another process writes at this moment may be lost.
    """
    fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    try:
        kept_bytes = FILE_BYTES_MAX // 2
        start = os.fstat(descriptor).st_size - kept_bytes
        if start > 0:
            newer_half = os.pread(descriptor, kept_bytes, start)
            os.ftruncate(descriptor, 0)
            os.write(descriptor, newer_half.partition(b"\n")[2])
    finally:
        fcntl.lockf(descriptor, fcntl.LOCK_UN)


def escape_control_chars(text: str) -> str:
    """Escape control characters, so that text quoted from other programs cannot control a terminal."""
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def error_location(error: BaseException) -> str:
    """Return "file:line" of the place where the exception was raised."""
    trace = error.__traceback__
    while trace and trace.tb_next:
        trace = trace.tb_next
    return f"{os.path.basename(trace.tb_frame.f_code.co_filename)}:{trace.tb_lineno}" if trace else "unknown place"
