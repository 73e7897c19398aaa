"""Guard the directory of scheduled backups against a missing mount and against overlapping runs.

Stored format: the mounts of backup directories, `/etc/food/ID.backup-mounts`.
"""

from __future__ import annotations

import errno
import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from food.client.errors import Refused
from food.foodctl.messages import warn
from food.foodctl.mounts import FSTAB, fstab_mount_points, mount_of_directory
from food.shared.files.durable import replace_file

MOUNT_RECORD = "/etc/food/{}.backup-mounts"  # by clone: the mount points that held its backups, one per line
MOUNT_POINTS_MAX = 16
LOCK_WAIT_S = 3_600
LOCK_POLL_S = 0.05


class ExpectedMounts:
    """The mount points that backups belong on: those in /etc/fstab, and those that held earlier backups."""

    def __init__(self, clone: str) -> None:
        self._path = Path(MOUNT_RECORD.format(clone))

    def require_mounted(self, directory: Path) -> None:
        """Raise Refused if the directory lies below an expected mount point on which nothing is mounted."""
        if not (mount := mount_of_directory(directory)):
            return
        real = Path(os.path.realpath(directory))
        for source, points in ((FSTAB, fstab_mount_points()), (self._path, self._recorded())):
            for point in (Path(os.path.realpath(point)) for point in points):
                if real.is_relative_to(point) and Path(mount.point) in point.parents:
                    raise Refused(
                        f"{point} is not mounted, so the backup would go to the file system of {mount.point}: mount"
                        f" it. If it is unmounted on purpose, remove that mount point's line from {source}"
                    )

    def record(self, directory: Path) -> None:
        """Persist the mount point of the backup directory, so that later backups notice if it is not mounted."""
        mount, recorded = mount_of_directory(directory), self._recorded()
        if not mount or mount.point in ("/", *recorded):
            return
        lines = "".join(f"{point}\n" for point in [*recorded, mount.point][-MOUNT_POINTS_MAX:])
        new = f"{self._path}.{os.getpid()}"
        try:
            replace_file(self._path, os.fsencode(lines), 0o666, new)
        except (FileNotFoundError, PermissionError):
            pass  # not root on a node: only /etc/fstab is checked
        except OSError as error:
            warn(
                f"{self._path} cannot be written, so later backups may not notice if {mount.point} is not mounted:"
                f" {error.strerror}"
            )
            with suppress(OSError):
                os.unlink(new)

    def _recorded(self) -> list[str]:
        try:
            return [line for line in os.fsdecode(self._path.read_bytes()).split("\n") if line.startswith("/")]
        except OSError:
            return []


@contextmanager
def exclusive_lock(path: Path) -> Iterator[None]:
    """Hold an exclusive lock on a file during the block, and remove the file afterwards.

    Wait up to an hour for another backup to release it, and then raise Refused.
    """
    descriptor = _try_lock(path)
    if descriptor is None:
        warn(f"waiting for another backup to finish writing to {path.parent}")
    deadline = time.monotonic() + LOCK_WAIT_S
    while descriptor is None:
        if time.monotonic() > deadline:
            raise Refused(
                f"another backup has held the lock {path} for {LOCK_WAIT_S:,} s:"
                " stop the process that fuser shows for it, and try again"
            )
        time.sleep(LOCK_POLL_S)
        descriptor = _try_lock(path)
    try:
        yield
    finally:
        with suppress(OSError):
            path.unlink()
        os.close(descriptor)


def _try_lock(path: Path) -> int | None:
    """Lock the file without waiting, and return its descriptor, or None if another process holds the lock.

    None is also returned if the previous holder has just removed the file, so callers should retry.
    If the file system does not support locks, warn and return the unlocked descriptor.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(descriptor), path.stat()):  # the last holder may have removed it meanwhile
            return descriptor
    except OSError as error:
        if error.errno not in (errno.EAGAIN, errno.EACCES, errno.ENOENT, errno.ESTALE):
            # Some shares have no locks. A backup without one is better than none.
            warn(
                f"{path} cannot be locked; the backup goes ahead, but do not run two backups at once: {error.strerror}"
            )
            return descriptor
    os.close(descriptor)
    return None
