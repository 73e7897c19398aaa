"""Measure the machine's CPU load during a test, and limit the CPU time of CPU-bound tests.

A wall-clock limit would fail such a test when the machine is busy with other work.
"""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import time
from collections.abc import Iterator
from pathlib import Path

TICKS_S = os.sysconf("SC_CLK_TCK")
IDLE = (3, 4)  # columns of /proc/stat: idle, and idle while a disk is waited for
# Linux's CPUCLOCK_PROF of this process, by which it applies RLIMIT_CPU. It may count in ticks, and on a busy machine it
# then drifts away from time.process_time() by several percent.
LIMIT_CLOCK = -8


class ProcessorTime:
    """Measures elapsed time and CPU load since its creation. str() gives a summary."""

    def __init__(self) -> None:
        self._began_s = time.monotonic()
        self._busy_s = _busy_s()
        self._waited_s = _waited_s()

    @property
    def passed_s(self) -> float:
        return max(time.monotonic() - self._began_s, 0.001)

    @property
    def waited_s(self) -> float:
        """Seconds during which some process waited for a CPU, or 0 if the kernel does not report that."""
        now_s = _waited_s()
        return 0.0 if now_s is None or self._waited_s is None else now_s - self._waited_s

    def __str__(self) -> str:
        passed_s = self.passed_s
        processors = os.cpu_count() or 1
        share = min(1.0, (_busy_s() - self._busy_s) / passed_s / processors)
        text = f"in these {passed_s:.1f} s the machine's {processors} processors were {share:.0%} busy"
        if self._waited_s is not None and (now_s := _waited_s()) is not None:
            text += f", and for {now_s - self._waited_s:.1f} s some process had to wait for one"
        return text


def is_overdue(pause_s: float, limit_s: float, machine: ProcessorTime) -> bool:
    """Return whether a pause was too long. As in `eventually`, a busy machine at most doubles the limit."""
    return pause_s > limit_s + min(machine.waited_s, limit_s)


def _busy_s() -> float:
    """Return the busy seconds of all CPUs together. Steal time counts as busy, because it was unavailable."""
    with open("/proc/stat") as file:
        columns = [int(word) for word in file.readline().split()[1:9]]
    return sum(ticks for column, ticks in enumerate(columns) if column not in IDLE) / TICKS_S


def _waited_s() -> float | None:
    """Return the total seconds in which some process waited for a CPU, or None if the kernel does not report that."""
    try:
        line = Path("/proc/pressure/cpu").read_text().splitlines()[0]  # some avg10=… total=MICROSECONDS
        return int(line.rpartition("total=")[2]) / 1e6
    except OSError:
        return None


class OutOfProcessorTime(Exception):
    """The process exceeded its CPU time limit."""


@contextlib.contextmanager
def limited(seconds: int) -> Iterator[None]:
    """Raise OutOfProcessorTime in the body once this process has used `seconds` more of CPU time.

    Each process that the body starts may compute for at least as long, and is killed by SIGXCPU then.
    """
    before = resource.getrlimit(resource.RLIMIT_CPU)
    handler = signal.signal(signal.SIGXCPU, _stop)
    try:
        resource.setrlimit(resource.RLIMIT_CPU, (int(time.clock_gettime(LIMIT_CLOCK)) + 1 + seconds, before[1]))
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_CPU, before)
        signal.signal(signal.SIGXCPU, signal.SIG_IGN)  # discards one that is pending, which would kill the process
        signal.signal(signal.SIGXCPU, handler)


def _stop(*_: object) -> None:
    raise OutOfProcessorTime(f"this process has used {time.process_time():.0f} s of processor time")
