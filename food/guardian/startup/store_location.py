"""Notices a store that was left behind: on a disk that is not mounted, or where data_dir was before.

If that happened on every node, food would take it for the cluster's first start: it would serve an empty or an old
store, and applications would write into that one. So the guardian notes where the store is, in a place that does not
depend on the store's disk, and refuses to begin another one.
"""

import os

from food.guardian.parameters import InvalidParameter, resolve_parameters
from food.guardian.startup.last_good import WRITTEN, read, write

STORE_FILES = ("food.db", "food.db-wal")
COPIED_S = 2.0  # by how much a copy may look older: some programs and file systems round times


class NotMounted(InvalidParameter):
    """The store's file system is not mounted."""

    def __init__(self, mount: str, message: str) -> None:
        super().__init__(message)
        self.line_for_agent = f"food-missing-mount:{os.fsencode(mount).hex()}"  # read by agent/late_mount.py


def location_file(resource: str, run_dir: str) -> str:
    """Empty for a food with a run directory of its own: that is a trial beside the real one."""
    return f"/etc/food/{resource}.place" if run_dir == resolve_parameters({"id": resource}, {})["run_dir"] else ""


def check_location(note: str, data_dir: str) -> None:
    """Raises InvalidParameter if this is not the store that was used last."""
    noted = read(note)
    former, mount = str(noted.get("data_dir", data_dir)), str(noted.get("mount", "/"))
    there, here = _written_at(former), _written_at(data_dir)
    otherwise = f"to go on without that store, remove {note}"
    if not noted and not here and os.path.lexists(note):
        raise InvalidParameter(
            f"data_dir={data_dir} has no store, and {note}, which says where it is, is damaged; {otherwise}"
        )
    # The note is as old as the place of the store. So a newer store was moved here, and an older one was left behind.
    if mount not in _mounts() and here + COPIED_S < _changed_at(note):
        raise NotMounted(mount, f"the store is on {mount}, which is not mounted: mount it; {otherwise}")
    if there > here + COPIED_S:
        found = "an older store" if here else "no store"
        raise InvalidParameter(
            f"data_dir={data_dir} has {found}, and {former} has the one used last: move its files; {otherwise}"
        )


def record_location(note: str, data_dir: str) -> str:
    """Returns what went wrong."""
    place: dict[str, object] = {"data_dir": data_dir, "mount": _mount_of(data_dir)}
    if not note or read(note) == place:
        return ""
    try:
        os.makedirs(os.path.dirname(note), exist_ok=True)
    except OSError as error:
        return f"{note} cannot be written: {error.strerror}"
    answer = write(note, place)
    return "" if answer == WRITTEN else f"{note} cannot be written: {answer}"


def _mounts() -> set[str]:
    """os.path.ismount takes a btrfs subvolume for a mount, and does not see every bind mount."""
    with open("/proc/self/mountinfo", encoding="utf-8", errors="surrogateescape") as file:
        return {"/", *(line.split()[4].replace("\\040", " ") for line in file)}


def _mount_of(directory: str) -> str:
    path, mounts = os.path.realpath(directory), _mounts()
    while path not in mounts:
        path = os.path.dirname(path)
    return path


def _written_at(directory: str) -> float:
    """When the store in this directory was last written to; 0 if there is none."""
    return max(_changed_at(os.path.join(directory, name)) for name in STORE_FILES)


def _changed_at(path: str) -> float:
    try:
        return os.stat(path).st_mtime
    except OSError:
        return 0.0
