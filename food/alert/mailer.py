"""Run the shell command that sends a mail."""

from __future__ import annotations

import os
import signal
import subprocess
import syslog
from contextlib import suppress

from food.shared.files.memory_file import open_memory_file

TIMEOUT_S = 60.0
OUTPUT_BYTES_MAX = 500  # of the mailer's, in the log
COMMAND_NOT_FOUND = 127


def send(command: str, recipient: str, subject: str, text: str) -> str:
    """Hand a mail to the mailer, and return why that failed, or "".

    Only the system log gets the mailer's output, which may contain a password.
    """
    argv = ["sh", "-c", command, "food-alert", subject, recipient]
    # A pipe would make this wait for a process that the mailer leaves behind. A file would need disk space.
    with open_memory_file() as output:
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=output, stderr=output, process_group=0) as process:
            failure = _wait(process, f"{text}\n".encode())
        if failure:
            output.seek(0)
            printed = output.read(OUTPUT_BYTES_MAX).decode(errors="replace")
            syslog.syslog(syslog.LOG_ERR, f"food alert: mail failed: the mailer {failure}: {printed!r}")
    return failure


def _wait(process: subprocess.Popen[bytes], text: bytes) -> str:
    try:
        process.communicate(text, TIMEOUT_S)
    except subprocess.TimeoutExpired:
        # The mail will be repeated, so a child that still delivers it would send a duplicate.
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        return f"did not finish within {TIMEOUT_S:g} s"
    if process.returncode == COMMAND_NOT_FOUND:
        return "is not installed"
    return f"exited with {process.returncode}" if process.returncode else ""
