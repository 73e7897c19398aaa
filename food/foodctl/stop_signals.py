"""Let a command clean up when it is told to stop, as by releasing a lock or ending a child process."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def interrupt_on_stop_signals(received: list[int]) -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C within the block, so that the block can clean up.

    The signal is also appended to `received`. An ignored SIGHUP, as under nohup, stays ignored.
    """

    def interrupt(number: int, _: object) -> None:
        received.append(number)
        raise KeyboardInterrupt

    numbers = [signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    handlers = {number: signal.signal(number, interrupt) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
