"""Lock files in the run directory, which show whether the guardian, the daemon or a Pacemaker CLI tool is running.

They are taken with flock, because that lock belongs to the open file and not to a process. So the guardian can take the
daemon's lock, and the daemon inherits it. These two files contain their holder's PID, so that the agent can kill it.
The guardian's has the word `external` after the PID if the guardian was started outside Pacemaker, because the agent
normally leaves such a guardian running.

The guardian and the tools that it starts share the third lock. If the guardian is killed, a tool may still run, and set
a score again that the next guardian has just deleted. So the next guardian first waits until this lock is free.
"""

import contextlib
import fcntl
import os
import time

GUARDIAN_LOCK = "guardian.lock"
DAEMON_LOCK = "daemon.lock"
TOOLS_LOCK = "tools.lock"
GATEWAY_LOCK = "gateway.lock"  # held by a lingering or replaced gateway (food/gateway/listen/port_handover.py)
# Other processes test a lock by taking it briefly in shared mode, so retry before concluding that it is held.
ACQUIRE_TIMEOUT_S = 0.2
RETRY_INTERVAL_S = 0.01
TEXT_BYTES_MAX = 32
SHARED_DESCRIPTOR_MIN = 10  # above the descriptors that a tool gets
READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK  # opening a named pipe must not wait


class LockHeld(Exception):
    """Another process holds the lock. `pid` is 0 if the lock file contains no PID."""

    def __init__(self, path: str, pid: int) -> None:
        super().__init__(f"{path} is held by process {pid or 'unknown'}")


def acquire(path: str) -> int:
    """Acquire the lock file exclusively and return its descriptor. Raises OSError or LockHeld.

    Never follows a symbolic link, because the directory may belong to the daemon's user.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o644)
    if _lock(descriptor, fcntl.LOCK_EX, ACQUIRE_TIMEOUT_S):
        if os.fstat(descriptor).st_size:
            _overwrite(descriptor, b"\n")  # the last holder's pid may belong to another process by now
        return descriptor
    pid = _read_pid(descriptor)
    os.close(descriptor)
    raise LockHeld(path, pid)


def _lock(descriptor: int, operation: int, limit_s: float) -> bool:
    deadline = time.monotonic() + limit_s
    while True:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
            return True
        if time.monotonic() > deadline:
            return False
        time.sleep(RETRY_INTERVAL_S)


def acquire_shared(path: str) -> int:
    """Acquire the lock file in shared mode and return its descriptor. Raises OSError or LockHeld."""
    low_descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o644)
    descriptor: int = fcntl.fcntl(low_descriptor, fcntl.F_DUPFD_CLOEXEC, SHARED_DESCRIPTOR_MIN)
    os.close(low_descriptor)
    if _lock(descriptor, fcntl.LOCK_SH, ACQUIRE_TIMEOUT_S):
        return descriptor
    os.close(descriptor)
    raise LockHeld(path, 0)


def wait_until_free(path: str, limit_s: float) -> bool:
    """Wait up to `limit_s` until no process holds the lock, and return whether it became free."""
    try:
        descriptor = os.open(path, READ)
    except FileNotFoundError:
        return True
    try:
        return _lock(descriptor, fcntl.LOCK_EX, limit_s)
    finally:
        os.close(descriptor)


def write_holder(descriptor: int, pid: int, note: str = "") -> None:
    """Write the holder's PID and an optional note into the lock file."""
    _overwrite(descriptor, f"{pid} {note}".rstrip().encode() + b"\n")


def _overwrite(descriptor: int, text: bytes) -> None:
    """Replace the file's content in place. Emptying it would free its block, and a full /run may have no other."""
    os.pwrite(descriptor, text.ljust(min(os.fstat(descriptor).st_size, TEXT_BYTES_MAX)), 0)
    os.ftruncate(descriptor, len(text))


def holder(path: str) -> int | None:
    """Return the PID of the lock's holder, 0 if the PID is not written yet, or None if the lock is free."""
    try:
        descriptor = os.open(path, READ)
    except FileNotFoundError:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return _read_pid(descriptor)
    else:
        return None
    finally:
        os.close(descriptor)


def _read_pid(descriptor: int) -> int:
    with contextlib.suppress(ValueError, IndexError):
        return int(os.pread(descriptor, TEXT_BYTES_MAX, 0).split()[0])
    return 0
