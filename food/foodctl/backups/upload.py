"""Run the operator's program that copies a scheduled backup off the machine.

The program runs as root and reads all keys, so nobody but root may be able to change it. Its output can hold
credentials, and the errors raised here end up in an alarm that every user can read. They never quote that output.

Stored format: the operator's program that uploads backups, `/etc/food/ID.backup-upload`.
"""

from __future__ import annotations

import codecs
import os
import signal
import stat
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from food.client.errors import OutcomeUnknown
from food.foodctl.interface import defer_signals
from food.shared.host.sessions import kill_session

UPLOAD_PROGRAM = "/etc/food/{}.backup-upload"  # by the clone's name
UPLOAD_S_MAX = 4 * 3_600  # food-backup@.service allows six hours for the whole backup
POLL_S = 0.05
FIRST_LINE_BYTES_MAX = 256  # the kernel reads no more of it
NOT_FOUND = 127  # env's exit status


class UploadFailed(OutcomeUnknown):
    """The backup exists on this machine, but may not exist elsewhere."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"the backup is saved, but not uploaded: {problem}")


def find_upload_program(clone: str) -> Path | None:
    """Return the path of the clone's upload program, or None if the operator has installed none."""
    program = Path(UPLOAD_PROGRAM.format(clone))
    return program if os.path.lexists(program) else None  # a broken link is a failure, and must raise the alarm


def upload(program: Path, backup: Path) -> None:
    """Run the program with the backup's path as its argument. Raise UploadFailed unless it exits with 0 in time."""
    try:
        _require_protected(program)
        status = _run(program, backup)
    except OSError as error:
        _reject_windows_format(program)
        remedy = "make it an executable file whose first line names an installed interpreter, such as #!/bin/sh"
        raise UploadFailed(f"{program} cannot be run ({error.strerror}): {remedy}") from None
    if status is None:
        raise UploadFailed(f"{program} was killed after {UPLOAD_S_MAX:,} s: check the remote storage")
    if status == NOT_FOUND:  # as after `#!/usr/bin/env sh`, if a carriage return follows
        _reject_windows_format(program)
    if status:
        ending = f"exited with status {status}" if status > 0 else f"was killed by signal {-status}"
        raise UploadFailed(f"{program} {ending}: see its output in the backup's log")


def _first_line(program: Path) -> bytes:
    with suppress(OSError):
        if program.is_file():
            with program.open("rb") as file:
                return file.readline(FIRST_LINE_BYTES_MAX)
    return b""


def _reject_windows_format(program: Path) -> None:
    """Raise UploadFailed if a Windows editor has saved the script. The kernel's error would mislead."""
    first_line = _first_line(program)
    remedy = "save it as UTF-8 without a byte order mark, and with Unix line ends"
    if first_line.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise UploadFailed(f"{program} begins with a byte order mark: {remedy}")
    if first_line.startswith(b"#!") and b"\r" in first_line:
        raise UploadFailed(f"{program} has Windows line ends: {remedy}")


def _require_protected(program: Path) -> None:
    """Raise UploadFailed if another user could change the program, or replace it through a directory or a link."""
    program.stat()  # raises OSError for a loop of links, in which the walk would not end
    for path in _paths_leading_to(program):
        status = path.lstat()
        is_link = stat.S_ISLNK(status.st_mode)
        if status.st_uid not in (0, os.geteuid()):
            remedy = f"chown -h root {path}" if is_link else f"chown root {path}"
            raise UploadFailed(f"{path} belongs to another user, so the upload program is not run: {remedy}")
        if is_link:  # its mode has no effect
            continue
        is_sticky_directory = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX
        if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not is_sticky_directory:
            raise UploadFailed(f"others can write to {path}, so the upload program is not run: chmod go-w {path}")


def _paths_leading_to(path: Path) -> Iterator[Path]:
    """Yield the path, and every directory and link through which the kernel resolves it."""
    for step in (path, *path.parents):
        yield step
        if step.is_symlink():
            yield from _paths_leading_to(step.parent / step.readlink())


def _run(program: Path, backup: Path) -> int | None:
    """Run the program, and return its exit status, or None after a timeout.

    A timeout or a stop signal kills the program with its children. A stop signal then raises KeyboardInterrupt.
    """
    argv = [program, backup.absolute()]
    output = sys.__stderr__  # standard output is reserved for foodctl's result, which may be JSON
    deadline_s = time.monotonic() + UPLOAD_S_MAX
    # No signal to foodctl's process group reaches the program's session. A handler must not raise an exception here:
    # Popen could lose the program's process ID, or keep a lock that its next wait needs.
    with defer_signals(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as stops:
        process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, start_new_session=True)
        while (status := process.poll()) is None and not stops and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        if stops or status is None:
            kill_session(process)
        return status
