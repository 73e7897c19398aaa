"""Run the shell command that sends a mail."""

from __future__ import annotations

import subprocess
import syslog

from food.shared.files.memory_file import open_memory_file
from food.shared.host.sessions import kill_session

TIMEOUT_S = 60.0
OUTPUT_BYTES_MAX = 500  # of the mailer's, in the log
COMMAND_NOT_FOUND = 127


def send(command: str, recipient: str, subject: str, text: str) -> str:
    """Hand a mail to the mailer, and return why that failed, or "".

    Only the system log gets the mailer's output, which may contain a password.
    """
    argv = ["sh", "-c", command, "food-alert", subject, recipient]
    # A pipe would make this wait for a process that the mailer leaves behind. A file would need disk space.
    with open_memory_file(f"{text}\n".encode()) as given, open_memory_file() as output:
        given.seek(0)
        failure = _wait(subprocess.Popen(argv, stdin=given, stdout=output, stderr=output, start_new_session=True))
        if failure:
            output.seek(0)
            printed = output.read(OUTPUT_BYTES_MAX).decode(errors="replace")
            syslog.syslog(syslog.LOG_ERR, f"food alert: mail failed: the mailer {failure}: {printed!r}")
    return failure


def _wait(process: subprocess.Popen[bytes]) -> str:
    try:
        process.wait(TIMEOUT_S)
    except subprocess.TimeoutExpired:
        kill_session(process)  # the mail will be repeated, so a child that still delivers it would send a duplicate
        return f"did not finish within {TIMEOUT_S:g} s"
    if process.returncode == COMMAND_NOT_FOUND:
        return "is not installed"
    return f"exited with {process.returncode}" if process.returncode else ""
