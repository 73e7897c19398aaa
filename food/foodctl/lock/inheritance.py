"""The process state that foodctl has inherited, which the command of `foodctl lock` or `elect` must inherit unchanged.

Python changes some of it before foodctl's first line runs. SIGPIPE and SIGXFSZ are the only parts that cannot be
recovered: Python ignores them without recording their dispositions, so the command gets the default ones.
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress

LOCALE = b"LC_CTYPE"  # Python sets this variable if it starts in the C locale (PEP 538)
# A service ignores systemd's sockets and its watchdog unless these variables hold its own PID.
PID_VARIABLES = ("LISTEN_PID", "WATCHDOG_PID")
UNCHANGEABLE = frozenset({signal.SIGKILL, signal.SIGSTOP})


class Inheritance:
    """A record of the signal mask, the ignored signals and the locale. Create it before foodctl sets a handler."""

    def __init__(self) -> None:
        ignored = {number for number in signal.valid_signals() if signal.getsignal(number) == signal.SIG_IGN}
        self.ignored = ignored - {signal.SIGPIPE, signal.SIGXFSZ}
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        self._locale = _read_initial_variable(LOCALE)
        self._pid = os.getpid()

    def restore(self) -> None:
        """Give this process the recorded state. Call it in a child that has all signals blocked, just before exec."""
        if self._locale is None:
            os.environb.pop(LOCALE, None)
        else:
            os.environb[LOCALE] = self._locale
        for name in PID_VARIABLES:
            if os.environ.get(name) == str(self._pid):
                os.environ[name] = str(os.getpid())
        for number in signal.valid_signals() - UNCHANGEABLE:
            disposition = signal.SIG_IGN if number in self.ignored else signal.SIG_DFL
            if signal.getsignal(number) != disposition:
                signal.signal(number, disposition)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)


def _read_initial_variable(name: bytes) -> bytes | None:
    """Return the value that an environment variable had at exec, or its current one if /proc does not tell."""
    with suppress(OSError), open("/proc/self/environ", "rb") as file:
        entries = (entry.partition(b"=") for entry in file.read().split(b"\0"))
        return next((value for key, _, value in entries if key == name), None)
    return os.environb.get(name)
