"""Checks and preparations that precede the daemon's start. Each error message names its remedy."""

import contextlib
import errno
import os
import pwd
import select
import sys
from collections.abc import Iterator, Mapping

from food.guardian import locks
from food.guardian.daemon_process import AUTHORITY_SEED
from food.guardian.processes import Owner
from food.shared import parameters
from food.shared.logger import LOG_DIRECTORY, log_file, sockets
from food.shared.secret_in_use import Secret
from food.shared.security import encryption_keys

EXIT_OK = 0
EXIT_GENERIC = 1
EXIT_ARGUMENTS = 2
EXIT_PERMISSION = 4
EXIT_INSTALLED = 5

NEEDED_MODULES = ("zmq", "msgpack", "sortedcontainers")
PLAINTEXT_HINT = f"plaintext={encryption_keys.INSECURE} if anyone may read and write"
PACKAGE_HINT = "python3-zmq, python3-msgpack and python3-sortedcontainers on Debian"

FILES_OF_FOOD = ("food.db", "set-aside-", "guardian.lock")  # name prefixes that identify a directory as food's

# An ext4 file system that became read-only after an error may return either EIO or EROFS.
REMEDIES: dict[int | None, str] = {
    errno.ENOSPC: "free up space there",
    errno.EIO: "see dmesg, and repair the file system",
    errno.EROFS: "see dmesg, and mount it writable",
}


class StartRefused(Exception):
    """The guardian cannot start. The agent passes the exit status on to Pacemaker."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


# Installation


def check_installed() -> None:
    # This is what importlib.util.find_spec does, but importing that takes 0.5 ms.
    missing = [name for name in NEEDED_MODULES if not any(finder.find_spec(name, None) for finder in sys.meta_path)]
    if missing:
        remedy = f"if Python was changed, switch back; otherwise install what is missing ({PACKAGE_HINT})"
        raise StartRefused(EXIT_INSTALLED, f"{sys.executable} lacks {', '.join(missing)}: {remedy}")


def check_program(program: parameters.Value) -> None:
    if program is None:
        return
    name = str(program)
    if not os.path.exists(name):
        raise StartRefused(
            EXIT_INSTALLED, f"the parameter daemon is {name!r}: no such file; unset it to run the installed daemon"
        )
    if not os.path.isfile(name) or not (name.endswith(".py") or os.access(name, os.X_OK)):
        raise StartRefused(
            EXIT_INSTALLED, f"the parameter daemon is {name!r}: not a program; unset it to run the installed daemon"
        )


def find_user(name: str) -> pwd.struct_passwd:
    try:
        return pwd.getpwnam(name)
    except KeyError:
        raise StartRefused(
            EXIT_INSTALLED, f"user {name!r} does not exist: install food here, or set the parameter `user`"
        ) from None


def find_owner(name: str) -> Owner:
    entry = find_user(name)
    if os.geteuid() != 0:
        if entry.pw_uid != os.geteuid():
            raise StartRefused(EXIT_PERMISSION, f"food must be started as root to run the daemon as user {name!r}")
        return Owner(name, None, None)
    return Owner(name, entry.pw_uid, entry.pw_gid)


# Configuration file and keys


def read_secret(resolved: Mapping[str, parameters.Value]) -> Secret | None:
    """Read the cluster's secret, or return None if encryption is disabled. Raises KeyMissing or KeyUnusable."""
    if resolved["plaintext"] == encryption_keys.INSECURE:
        return None
    path = resolved["key_file"]
    return encryption_keys.read_secret(str(path) if path else None)


def keys_packet(secret: Secret | None, resource: str) -> dict[str, str] | None:
    """Return all that the guardian derives from the secret. The daemon never gets AUTHORITY_SEED."""
    if not secret:
        return None
    seed = encryption_keys.derive_authority_seed(secret[0], resource)
    return encryption_keys.derive(secret[0], resource, secret[1]).packet() | {AUTHORITY_SEED: seed.hex()}


# Directories and log


def make_owned_directory(path: str, mode: int, owner: Owner) -> None:
    """Create a directory if necessary and, if run as root, set its owner and mode. Raises StartRefused."""
    check_directory(path, owner)
    with refuse_on_os_error(path):
        os.makedirs(path, mode, exist_ok=True)
        if owner.uid is None or owner.gid is None:
            return
        if os.stat(path).st_uid != owner.uid:
            os.chown(path, owner.uid, owner.gid)
        os.chmod(path, mode)


def check_directory(path: str, owner: Owner) -> None:
    """Raise StartRefused if `path` exists and is not a directory that `owner` can safely take over.

    A missing path passes. A non-empty directory of another user is refused, and so is one of root's with files but none
    of food's. With data_dir=/tmp, for example, nobody else could use /tmp any more.
    """
    with refuse_on_os_error(path), contextlib.suppress(FileNotFoundError):
        if os.path.lexists(path) and not os.path.isdir(path):
            raise FileExistsError  # refused as "not a directory"
        file_status = os.stat(path)
        if owner.uid is not None and file_status.st_uid != owner.uid:
            names = {*os.listdir(path)} - {"lost+found"}
            if names and file_status.st_uid != 0:
                raise StartRefused(EXIT_PERMISSION, f"{path} belongs to another user: chown -R {owner.name} {path}")
            if names and not any(name.startswith(FILES_OF_FOOD) for name in names):
                raise StartRefused(
                    EXIT_PERMISSION, f"directory {path} has files that are not food's: give food a directory of its own"
                )


@contextlib.contextmanager
def refuse_on_os_error(path: str) -> Iterator[None]:
    """Convert an OSError about the directory `path` into StartRefused, with a remedy."""
    try:
        yield
    except OSError as error:
        why = "it is not a directory: move it away" if isinstance(error, FileExistsError) else error.strerror
        remedy = f"; {REMEDIES[error.errno]}" if error.errno in REMEDIES else ""
        raise StartRefused(EXIT_PERMISSION, f"directory {path} cannot be set up for food: {why}{remedy}") from None


def prepare_log(resource: str, owner: Owner) -> None:
    """Create the log file and give it to the daemon's user, if neither journald nor syslog is available."""
    if sockets():
        return
    with contextlib.suppress(OSError):
        os.makedirs(LOG_DIRECTORY, 0o755, exist_ok=True)
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        descriptor = os.open(log_file(resource), flags, 0o640)
        if owner.uid is not None and owner.gid is not None:
            os.fchown(descriptor, owner.uid, owner.gid)
        os.close(descriptor)


# Locks


def has_parent_exited() -> bool:
    """Return whether the agent that started this process has exited, which closes the reader of standard error."""
    poller = select.poll()
    poller.register(2, 0)
    return any(events & select.POLLERR for _, events in poller.poll(0))


def acquire_lock(path: str, refusal: str, *, shared: bool = False) -> int:
    """Lock a file and return its descriptor, or raise StartRefused. `refusal` has a {} for the lock's holder."""
    try:
        return locks.acquire_shared(path) if shared else locks.acquire(path)
    except locks.LockHeld as held:
        raise StartRefused(EXIT_GENERIC, refusal.format(held)) from None
    except OSError as error:
        remedy = REMEDIES.get(error.errno, "remove it")
        raise StartRefused(EXIT_GENERIC, f"{path} cannot be locked: {error.strerror}; {remedy}") from None
