"""The crash reporter: a standby process that takes the guardian's place if the guardian is killed.

The daemon dies with its guardian, and nothing else would tell Pacemaker. The crash reporter is a fork of the guardian,
so it needs little memory and is ready even if the machine has none left. Its process name is food-successor.

It shares the guardian's lock. So the agent never sees a moment without a guardian, and a stop terminates it like any
other guardian. No newer guardian can start before that, so it never deletes a newer guardian's score. If systemd
started the guardian, systemd starts another one, and the crash reporter exits as soon as the score is deleted.
"""

import os
import signal
import socket
from collections.abc import Callable

from food.guardian.daemon_process import PACKET_BYTES_MAX

START_INTERVAL_S = 1.0  # minimum interval between attempts to start a crash reporter
NAME = b"food-successor"  # for ps and top; the command line is the guardian's


class CrashReporter:
    """The guardian's handle on the crash reporter, the forked process that replaces a killed guardian."""

    def __init__(self) -> None:
        self.pid = 0  # 0 while no crash reporter is running
        self.next_start_at = 0.0
        self._socket: socket.socket | None = None
        self._last_sent = b""

    def start(self, now: float, child_main: Callable[[socket.socket], int]) -> None:
        """Fork the crash reporter, a standby process that replaces a killed guardian. May raise OSError.

        The child calls `child_main` with its socket to the guardian, and exits with the returned status.
        """
        self.next_start_at = now + START_INTERVAL_S
        guardian_end, reporter_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        pid = os.fork()
        if pid == 0:
            status = 1
            try:
                guardian_end.close()
                signal.set_wakeup_fd(-1)  # otherwise the guardian would mistake this process's signals for its own
                status = child_main(reporter_end)
            finally:
                os._exit(status)  # the child must never return into the guardian's loop
        reporter_end.close()
        guardian_end.setblocking(False)
        self.pid, self._socket, self._last_sent = pid, guardian_end, b""

    def send_state(self, guardian_state: bytes) -> None:
        """Send the guardian's serialized state to the crash reporter, which needs it to replace the guardian.

        An unchanged state is not sent again, and a failed send is left to the next call.
        """
        if self._socket is not None and guardian_state != self._last_sent:
            try:
                self._socket.send(guardian_state)
            except OSError:  # the process is dead or stalled; the next iteration retries
                return
            self._last_sent = guardian_state

    def on_exit(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self.pid, self._socket = 0, None

    def stop(self) -> None:
        """Kill and reap the crash reporter, so that it does not replace a guardian that exits cleanly."""
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
            self.on_exit()


def wait_for_guardian_exit(guardian: socket.socket) -> bytes:
    """Block until the guardian exits, and return the last state packet that it sent, or b"".

    This first renames the calling process to food-successor, for ps and top.
    """
    with open("/proc/self/comm", "wb") as file:
        file.write(NAME)
    guardian_state = b""
    while packet := guardian.recv(PACKET_BYTES_MAX):
        guardian_state = packet
    guardian.close()
    return guardian_state
