"""Show the progress and estimated remaining time of long operations on standard error.

A terminal gets one line, which is redrawn and finally erased. A file, a pipe or the journal gets a line periodically.
Short operations show nothing. Neither do cron jobs, whose output would be mailed, unless it goes to a log file.
"""

from __future__ import annotations

import os
import stat
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Self

from food.foodctl.messages import warn

TERMINAL_AFTER_S, TERMINAL_EVERY_S = 1.0, 0.25
LOG_EVERY_S, LOG_EVERY_S_MAX = 5.0, 60.0  # within these bounds, the interval is a tenth of the elapsed time
RATE_REPORTS = 40  # the remaining time is estimated from the rate over this many reports
MAILERS = ("cron", "crond", "anacron", "atd")
ANCESTORS_MAX = 32
ERASE = "\r\x1b[K"
MIB = 1024 * 1024


class Progress:
    """A progress indicator, used as a context manager.

    Write nothing else to stderr within the block, because the line on a terminal has no newline.
    """

    def __init__(
        self, verb: str, total: int, unit: str = "keys", *, warn: Callable[[str], None] = warn, shown: bool = True
    ):
        """Start measuring. The unit "bytes" is displayed in MiB."""
        self.done = 0
        self._warn, self._shown = warn, shown
        self._verb, self._total, self._unit = verb, total, unit
        self._live = _is_terminal()
        self._drawn = False
        self._started_s = monotonic()
        self._next_s = self._started_s + (TERMINAL_AFTER_S if self._live else LOG_EVERY_S)
        self._reports = deque([(self._started_s, 0)], RATE_REPORTS)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._drawn:
            _draw("")

    def add(self, more: int) -> None:
        """Count `more` units as done, and report if due. Pass 0 while waiting, to update the estimate."""
        self.done += more
        now_s = monotonic()
        if now_s < self._next_s or not self._shown:
            return
        text = self._text(now_s)
        self._reports.append((now_s, self.done))
        if self._live:
            self._next_s, self._drawn = now_s + TERMINAL_EVERY_S, True
            _draw(text)
        else:
            self._next_s = now_s + min(max(LOG_EVERY_S, (now_s - self._started_s) / 10), LOG_EVERY_S_MAX)
            if not _is_mailed():
                self._warn(text)

    def _text(self, now_s: float) -> str:
        unit, size = ("MiB", MIB) if self._unit == "bytes" else (self._unit, 1)
        if not self._total:
            return f"{self._verb} {self.done // size:,} {unit}"
        percent = 100 * self.done // self._total
        text = f"{self._verb} {self.done // size:,} of {self._total // size:,} {unit} ({percent} %)"
        then_s, then = self._reports[0]
        if then < self.done < self._total:
            text += f", about {duration((self._total - self.done) * (now_s - then_s) / (self.done - then))} left"
        return text


def duration(seconds: float) -> str:
    """Format an estimated duration coarsely, in seconds, minutes or hours."""
    if seconds < 100:
        return f"{max(1, round(seconds))} s"
    minutes = round(seconds / 60)
    return f"{minutes} min" if minutes < 100 else f"{minutes // 60} h {minutes % 60} min"


def _is_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty() and os.environ.get("TERM") != "dumb"


def _draw(text: str) -> None:
    with suppress(OSError):  # continue if the terminal has closed
        descriptor = sys.stderr.fileno()
        if is_in_background(descriptor):  # do not overwrite the shell's prompt
            return
        columns = os.get_terminal_size(descriptor).columns or 80
        print(ERASE + text[: columns - 1], end="", file=sys.stderr, flush=True)  # a wrapped line cannot be erased


def is_in_background(terminal: int) -> bool:
    try:
        return os.tcgetpgrp(terminal) != os.getpgrp()
    except OSError:  # it is not the controlling terminal
        return False


def _is_mailed() -> bool:
    """Return whether cron or at would mail this process's stderr.

    Cron collects output in a pipe or an unnamed file. It sets no identifying variable, so check the ancestors' names.
    """
    with suppress(OSError, ValueError, AttributeError):
        found = os.fstat(sys.stderr.fileno())
        if stat.S_ISREG(found.st_mode) and found.st_nlink:
            return False
        pid = os.getppid()
        for _ in range(ANCESTORS_MAX):
            # Fails at PID 0, which ends the search.
            with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
                name, rest = file.read().partition("(")[2].rsplit(")", 1)
            if name.lower() in MAILERS:
                return True
            pid = int(rest.split()[1])
    return False
