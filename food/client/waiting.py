"""Concurrency primitives for the blocking client. food/aio/waiting.py has the equivalents for asyncio.

`threading.Event` and `threading.Thread.start` take a lock in Python code, so Ctrl-C or a fork at the wrong moment
leaves that lock taken forever. The replacements here share no lock.
"""

from __future__ import annotations

import _thread
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from food.client.arguments import as_plain_result

T = TypeVar("T")
Work = Callable[[], None]

# Threads that take turns at renewing a lease. The garbage collector can run a slow finalizer in any thread, but only in
# one at a time.
RENEWERS = 2
INTERRUPTIONS = (KeyboardInterrupt,)


class Flag:
    """An event that is set once and never cleared."""

    def __init__(self) -> None:
        self._is_set = False
        self._gates: set[threading.Lock] = set()  # a taken lock for each waiter

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for gate in list(self._gates):
            with suppress(RuntimeError):  # an earlier call has released it
                gate.release()

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for the flag to be set, and return whether it is set."""
        gate = threading.Lock()
        gate.acquire()
        try:
            self._gates.add(gate)
            if not self._is_set:
                gate.acquire(timeout=seconds)
        finally:
            self._gates.discard(gate)
        return self._is_set


def call_if_blocking(work: Work) -> None:
    work()


def result_of(op: str, name: str, returned: T) -> T:
    """Return the result of the application's function `name`, which must not be a coroutine function."""
    return as_plain_result(op, name, returned)


def start(work: Work) -> None:
    """Run `work` in a background thread, which does not keep the process alive."""
    _thread.start_new_thread(work, ())


def is_patched_by_gevent(module: str) -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched(module))
