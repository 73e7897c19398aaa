"""Lock a lab's directory for the supervisor's lifetime, and clean up after a killed supervisor."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

from lab import layout
from lab.errors import LabError


@contextlib.contextmanager
def owned(directory: Path) -> Iterator[None]:
    """Create and lock the lab's directory, replacing a stale one, and remove it on exit."""
    if directory.exists():
        remove_stale(directory)
    directory.mkdir(parents=True)
    handle = os.open(directory, os.O_RDONLY)
    fcntl.flock(handle, fcntl.LOCK_EX)
    try:
        yield
    finally:
        remove(directory)
        os.close(handle)


def is_live(directory: Path) -> bool:
    """Return whether a supervisor holds the directory's lock."""
    try:
        handle = os.open(directory, os.O_RDONLY)
    except FileNotFoundError:
        return False
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(handle)
    return False


def remove_stale(directory: Path) -> None:
    """Clean up after a killed supervisor; raise LabError if it is still running."""
    if is_live(directory):
        raise LabError(f"lab {directory.name} is up; stop it with: deploy/lab --name {directory.name} down")
    for pid_file in directory.glob("hosts/*/pid"):
        pid = layout.read_pid(pid_file)
        if pid is not None:  # rare: the kernel kills the nodes with their supervisor
            os.kill(pid, signal.SIGKILL)
    remove(directory)


def remove(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    shutil.rmtree(directory, ignore_errors=True)  # a node's last file may have come in while the first pass ran
