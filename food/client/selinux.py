"""Distinguish an SELinux denial at a client.sock from a missing group membership. Both fail with EACCES."""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path

OWN_CONTEXT = "/proc/self/attr/current"


def selinux_denial(path: str) -> str:
    """Return an error message if SELinux keeps this process from connecting to the socket, else an empty string."""
    domain = _own_domain()
    if not domain or connect_errno(path) != errno.EACCES or _modes_deny(Path(path)):
        return ""
    return (
        f"SELinux denies this process ({domain}) access to {path}: use TCP, with --endpoints host:port,… and a key file"
        " from `foodctl client-key`, or run it unconfined. `ausearch --message AVC --start recent` shows the denial"
    )


def _own_domain() -> str:
    """Return this process's SELinux type. Empty without SELinux: AppArmor uses the same file, in another format."""
    try:
        parts = Path(OWN_CONTEXT).read_text("ascii").strip("\0\n").split(":")
    except (OSError, ValueError):
        return ""
    return parts[2] if len(parts) > 2 and parts[1].endswith("_r") else ""


def connect_errno(path: str) -> int | None:
    """Try to connect to a Unix socket, and return 0 or the error number."""
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)  # do not block on a paused daemon
            return probe.connect_ex(path)
    except OSError as error:
        return error.errno


def _modes_deny(path: Path) -> bool:
    """Return whether the mode of the socket, or of a directory above it, excludes this process."""
    user, groups = os.geteuid(), {os.getegid(), *os.getgroups()}
    for step in (*reversed(path.parents), path) if user else ():
        try:
            status = step.stat()
        except OSError:  # the modes above this step allow the lookup, so they are not the cause
            return False
        shift = 6 if status.st_uid == user else 3 if status.st_gid in groups else 0
        if not status.st_mode >> shift & (os.W_OK if step == path else os.X_OK):
            return True
    return False
