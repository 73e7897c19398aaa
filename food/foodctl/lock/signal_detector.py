"""Find out whether a signal went to foodctl's whole process group, so that the command has already received it.

The receiver of a signal cannot tell `kill PID` from `kill -- -GROUP`, or from systemd signaling each process of a
service. So an idle process with all signals blocked stays in the group. What is pending there was sent to everybody.
"""

from __future__ import annotations

import gc
import os
import select
import signal
from collections.abc import Collection
from contextlib import suppress

from food.foodctl.lock.processes import close_descriptors, rename_process, send_signal

NAME = b"lock-signals"  # in ps
MESSAGE_BYTES = 128  # a question or an answer has a zero byte, and then one byte for each signal


class SignalDetector:
    """A handle on the detector process, which exits when the last copy of the handle is closed."""

    def __init__(self) -> None:
        """Fork the detector. All signals must be blocked."""
        their_questions, self._questions = os.pipe()
        self._answers, their_answers = os.pipe()
        self.pid = os.fork()
        if not self.pid:
            try:
                _answer(their_questions, their_answers)
            finally:
                os._exit(0)
        os.close(their_questions)
        os.close(their_answers)
        self.descriptors = {self._questions, self._answers}
        self._has_failed = False

    def take(self, numbers: Collection[int], timeout_s: float) -> set[int]:
        """Return those of the signals that the group has received since they were last asked for.

        Once the detector has failed to answer in time, the result is always empty. A signal may then reach the command
        twice, but none is lost.
        """
        if self._has_failed or timeout_s <= 0:
            return set()
        send_signal(signal.SIGCONT, [self.pid])  # somebody may have stopped the group
        answer, poller = b"", select.poll()
        poller.register(self._answers, select.POLLIN)
        with suppress(BrokenPipeError):
            os.write(self._questions, bytes([0, *numbers]))
            answer = os.read(self._answers, MESSAGE_BYTES) if poller.poll(timeout_s * 1000) else b""
        self._has_failed = not answer
        return set(answer[1:])

    def close(self) -> None:
        for descriptor in self.descriptors:
            os.close(descriptor)


def _answer(questions: int, answers: int) -> None:
    gc.disable()  # finalizers would close foodctl's descriptors, whose numbers are free here
    rename_process(NAME)
    close_descriptors(but={questions, answers})
    while question := os.read(questions, MESSAGE_BYTES):
        os.write(answers, bytes([0, *(number for number in question[1:] if _take_pending(number))]))


def _take_pending(number: int) -> bool:
    """Return whether a signal was pending, and clear it. A real-time signal can be pending several times."""
    was_pending = False
    while signal.sigtimedwait({number}, 0):
        was_pending = True
    return was_pending
