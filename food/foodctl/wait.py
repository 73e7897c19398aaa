"""The loop in which foodctl's commands wait for the cluster."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import TypeVar

from food.client.errors import Refused
from food.foodctl.messages import warn

CHECK_EVERY_S = 0.3
REPORT_EVERY_S = 10.0  # how often a wait prints its reason

T = TypeVar("T")


class TimedOut(Refused):
    """A wait has reached its time limit. `why` is the reason that its last attempt gave."""

    why = ""


def wait_for(
    attempt: Callable[[], T | str],
    wait_s: float,
    hint: str = "",
    *,
    quiet_s: float = REPORT_EVERY_S,
    transient: tuple[type[Exception], ...] = (),
    gives_up_at: Callable[[], float] = lambda: math.inf,
) -> T:
    """Call `attempt` until it returns something other than a string, and return that. Raise TimedOut after `wait_s`.

    A string is the reason to go on waiting, and so is an error of a `transient` type. The reason is first printed after
    `quiet_s`. `hint` follows the time limit in the error's text. If `attempt` has an earlier limit of its own for the
    current reason, `gives_up_at` must return that monotonic time, so that the printed wait is true.
    """
    began = time.monotonic()
    report_at = began + quiet_s
    while True:
        now = time.monotonic()  # before the attempt, so that the last one is of the state after the whole wait
        try:
            outcome = attempt()
        except transient as error:
            outcome = str(error)
        if not isinstance(outcome, str):
            return outcome
        if now - began >= wait_s:
            timed_out = TimedOut(f"gave up waiting after {wait_s:g} s{hint}: {outcome}")
            timed_out.why = outcome
            raise timed_out
        if now >= report_at:
            report_at = now + REPORT_EVERY_S
            remaining_s = max(0.0, min(began + wait_s, gives_up_at()) - now)
            warn(f"waiting for up to {remaining_s:.0f} s more: {outcome}")
        time.sleep(CHECK_EVERY_S)
