"""The successor: a small process that waits, and takes the guardian's place if that one is killed.

The daemon dies with its guardian, and nobody else would tell Pacemaker. The successor is a fork of the guardian: it
costs little memory, and is ready at once even if the machine has none left.

It shares the guardian's lock. So the agent never sees a moment without a guardian, and a stop ends the successor like
any other guardian. No newer guardian can start before that, so the successor never deletes the score of a newer one.
If systemd started the guardian, it starts another one, and the successor ends as soon as the score is gone.
"""

import os
import signal
import socket
from collections.abc import Callable

from food.guardian.daemon_process import PACKET_BYTES_MAX

RESTART_S = 1.0  # between two tries to start one
NAME = b"food-successor"  # for ps and top; the command line is the guardian's


class CrashReporter:
    """As its guardian sees it."""

    def __init__(self) -> None:
        self.pid = 0  # 0 while there is none
        self.start_at = 0.0
        self._pipe: socket.socket | None = None
        self._told = b""

    def start(self, now: float, take_over: Callable[[socket.socket], int]) -> None:
        """The new process calls `take_over`, and ends with the exit status that this returns. Raises OSError."""
        self.start_at = now + RESTART_S
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        pid = os.fork()
        if pid == 0:
            status = 1
            try:
                ours.close()
                signal.set_wakeup_fd(-1)  # the guardian would take a signal to this process for one of its own
                status = take_over(theirs)
            finally:
                os._exit(status)  # it must never return into the guardian's loop
        theirs.close()
        ours.setblocking(False)
        self.pid, self._pipe, self._told = pid, ours, b""

    def send_state(self, handover: bytes) -> None:
        """What the successor must know if the guardian dies now."""
        if self._pipe is not None and handover != self._told:
            try:
                self._pipe.send(handover)
            except OSError:  # it is dead, or stands still: the next turn tries again
                return
            self._told = handover

    def on_exit(self) -> None:
        if self._pipe is not None:
            self._pipe.close()
        self.pid, self._pipe = 0, None

    def stop(self) -> None:
        """Ends it, because the guardian ends in order."""
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
            self.on_exit()


def wait_for_guardian_exit(guardian: socket.socket) -> bytes:
    """Waits until the guardian has ended. Returns what it said last, or nothing."""
    with open("/proc/self/comm", "wb") as file:
        file.write(NAME)
    handover = b""
    while packet := guardian.recv(PACKET_BYTES_MAX):
        handover = packet
    guardian.close()
    return handover
