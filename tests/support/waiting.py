"""The one way to wait for a condition. Its limit only detects hangs, and allows for a busy machine."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from support.processor_time import ProcessorTime

POLL_S = 0.01
POLL_S_MAX = 0.1  # slow conditions are polled less often, which leaves them more CPU time
HANG_TIMEOUT_S = 60.0  # also for the timeouts of sockets, clients and subprocesses that are not meant to run out
HANG_TIMEOUT_MS = 60_000
HOUR_S = 3_600  # a delay on the wrong code path: if that is taken, the test times out


class GaveUp(AssertionError):
    """A condition did not become true in time."""


def eventually(what: str, found: Callable[[], Any], limit_s: float = HANG_TIMEOUT_S) -> Any:
    """Poll until found() returns a true value, and return it. Pass `limit_s` only to wait longer.

    Time that processes spent waiting for a CPU extends the limit, to at most twice its length.
    """
    given = ProcessorTime()
    while True:
        passed_s = given.passed_s  # read before polling, so that one poll comes after the limit
        if value := found():
            return value
        if passed_s >= limit_s and passed_s >= limit_s + min(given.waited_s, limit_s):
            raise GaveUp(f"{what}: gave up after {limit_s} s ({given})")
        time.sleep(min(max(POLL_S, passed_s / 20), POLL_S_MAX))


def wait(condition: Callable[[], Any], within_s: float, what: str) -> None:
    """Call `eventually`, with the signature that scripts outside this repository use."""
    eventually(what, condition, max(within_s, HANG_TIMEOUT_S))


def exited(pid: int) -> Callable[[], bool]:
    """Return a condition for `eventually` that holds once the process is gone."""
    return lambda: not Path(f"/proc/{pid}").exists()
