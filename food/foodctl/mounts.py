"""Find the file system that holds a file, and the mount points that /etc/fstab declares."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from food.shared.host.mountinfo import read_mounts, unescape

FSTAB = "/etc/fstab"
POOLED_TYPES = {"overlay", "zfs"}  # these draw their space from a pool or another file system


class Mount(NamedTuple):
    point: str
    device: str  # major:minor. Unlike st_dev, it is the same for all subvolumes of a btrfs
    type: str

    def may_share_space_with(self, other: Mount) -> bool:
        return self.device == other.device or bool({self.type, other.type} & POOLED_TYPES)


def mount_of_descriptor(descriptor: int) -> Mount | None:
    """Return the mount that holds an open file, or None if /proc does not show it, as in a chroot."""
    try:
        mount_ids = re.findall(r"^mnt_id:\s*(\d+)$", _read(f"/proc/self/fdinfo/{descriptor}"), re.M)
        mounts = read_mounts()
    except OSError:
        return None
    return next((Mount(mount.point, mount.device, mount.type) for mount in mounts if mount.id in mount_ids), None)


def mount_of_directory(path: str | Path) -> Mount | None:
    """Return the mount that holds a directory, or None if that cannot be determined."""
    try:
        descriptor = os.open(path, os.O_PATH | os.O_DIRECTORY)  # O_DIRECTORY triggers an automount
    except OSError:
        return None
    try:
        return mount_of_descriptor(descriptor)
    finally:
        os.close(descriptor)


def fstab_mount_points() -> list[str]:
    try:
        entries = [line.split() for line in _read(FSTAB).split("\n") if not line.lstrip().startswith("#")]
    except OSError:
        return []
    return [unescape(entry[1]) for entry in entries if len(entry) > 1 and entry[1].startswith("/")]


def _read(path: str) -> str:
    return os.fsdecode(Path(path).read_bytes())
