"""The locks and files that the agent shares with the guardian. food/guardian/run_directory.py lists the files."""

import fcntl
import os

from agent.ocf import resource_name

RUN_DIRECTORY = os.environ.get("FOOD_RUN_DIR", "/run/food")  # only tests set the variable
GUARDIAN_LOCK, DAEMON_LOCK, RESTART_LOCK = "guardian.lock", "daemon.lock", "restart.lock"
GATEWAY_LOCK = "gateway.lock"  # held only by a gateway that lingers or is being replaced
TEXT_BYTES_MAX = 4000
# The directory belongs to the daemon's user, who could put a symbolic link or a named pipe there.
SAFE_OPEN = os.O_NOFOLLOW | os.O_NONBLOCK


def run_path(name: str) -> str:
    return f"{RUN_DIRECTORY}/{resource_name()}/{name}"


def has_run_file(name: str) -> bool:
    return os.path.exists(run_path(name))


def last_load_progress() -> int | None:
    """Return a value that changes while the daemon makes progress in loading a store, or None if it loads none."""
    try:
        return os.lstat(run_path("daemon-loading")).st_mtime_ns
    except OSError:
        return None


def read_run_file(name: str) -> str:
    """Return the file's text. Raises OSError."""
    descriptor = os.open(run_path(name), os.O_RDONLY | SAFE_OPEN)
    try:
        return os.read(descriptor, TEXT_BYTES_MAX).decode(errors="replace").strip()
    finally:
        os.close(descriptor)


def write_run_file(name: str, text: str = "") -> None:
    """Create or overwrite the file. Raises OSError."""
    descriptor = os.open(run_path(name), os.O_WRONLY | os.O_CREAT | os.O_TRUNC | SAFE_OPEN, 0o644)
    try:
        os.write(descriptor, text.encode())
    finally:
        os.close(descriptor)


def remove_run_file(name: str) -> None:
    try:
        os.unlink(run_path(name))
    except OSError:
        pass


def lock_fields(name: str) -> list[str] | None:
    """Return the fields in a lock file, or None if the lock is not held. A new holder may not have written any yet."""
    try:
        descriptor = os.open(run_path(name), os.O_RDONLY | SAFE_OPEN)
    except OSError as error:
        import errno

        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP):
            return None  # there can be no lock file at this path
        raise
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return None
    except BlockingIOError:
        return os.read(descriptor, 32).decode(errors="replace").split()
    finally:
        os.close(descriptor)


def lock_holder(name: str) -> int | None:
    """Return the PID of the lock's holder, 0 if it has not written its PID yet, or None if the lock is not held."""
    fields = lock_fields(name)
    if fields is None:
        return None
    return int(fields[0]) if fields and fields[0].isdigit() else 0


def is_daemon_running() -> bool:
    return lock_fields(DAEMON_LOCK) is not None


def is_guardian_running() -> bool:
    return lock_fields(GUARDIAN_LOCK) is not None


def is_guardian_external() -> bool:
    """Return whether the guardian (the daemon's supervisor) runs and was started outside Pacemaker."""
    return "external" in (lock_fields(GUARDIAN_LOCK) or ())
