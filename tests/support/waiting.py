"""The one way to wait for a condition. Its limit only detects hangs, and allows for a busy machine."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from support.processor_time import ProcessorTime

LOOK_S = 0.01
LOOK_S_MAX = 0.1  # a condition that takes long is looked at less often, which leaves the processors to it
HANG_TIMEOUT_S = 60.0  # also for the timeouts of sockets, clients and subprocesses that are not meant to run out
HANG_TIMEOUT_MS = 60_000
HOUR_S = 3_600  # for the wrong path: if it is taken, the test runs out of patience


class GaveUp(AssertionError):
    """What was waited for has not come."""


def eventually(what: str, found: Callable[[], Any], limit_s: float = HANG_TIMEOUT_S) -> Any:
    """Waits until found() returns something true, and returns that. Pass `limit_s` only to wait longer.

    Time in which processes had to wait for a processor lengthens the limit, at most to twice as much.
    """
    given = ProcessorTime()
    while True:
        passed_s = given.passed_s  # before the look, so that one look comes after the limit
        if value := found():
            return value
        if passed_s >= limit_s and passed_s >= limit_s + min(given.waited_s, limit_s):
            raise GaveUp(f"{what}: gave up after {limit_s} s ({given})")
        time.sleep(min(max(LOOK_S, passed_s / 20), LOOK_S_MAX))


def wait(condition: Callable[[], Any], within_s: float, what: str) -> None:
    """`eventually` as scripts outside this repository call it."""
    eventually(what, condition, max(within_s, HANG_TIMEOUT_S))


def ended(pid: int) -> Callable[[], bool]:
    """A condition for `eventually`."""
    return lambda: not Path(f"/proc/{pid}").exists()
