"""Detect a store that was left behind on an unmounted disk or in a previous data_dir.

If that happened on every node, food would mistake it for the cluster's first start: it would serve an empty or outdated
store, and applications would write to it. So the guardian records the store's location in a file that does not depend
on the store's disk, and refuses to start with another store.

Stored format: the location of the store, `/etc/food/ID.place`.
"""

import os
from collections.abc import Callable

from food.guardian.startup.last_good import WRITTEN, write_json
from food.shared.host.mountinfo import read_mounts
from food.shared.parameter_files import read_json
from food.shared.parameters import InvalidParameter, resolve_parameters

STORE_FILES = ("food.db", "food.db-wal")
EMPTY = "empty"  # in place of the ID of a store that has no log
MTIME_TOLERANCE_S = 2.0  # tolerance for a copied store's mtime: some programs and file systems round times


class NotMounted(InvalidParameter):
    """The store's file system is not mounted."""

    def __init__(self, mount: str, message: str) -> None:
        super().__init__(message)
        self.line_for_agent = f"food-missing-mount:{os.fsencode(mount).hex()}"  # read by agent/late_mount.py


def location_file(resource: str, run_dir: str) -> str:
    """Return the path of the file that records where the data directory is, or "" if `run_dir` is not the default.

    A custom run directory marks a trial instance, which keeps no such file.
    """
    return f"/etc/food/{resource}.place" if run_dir == resolve_parameters({"id": resource}, {})["run_dir"] else ""


def has_store(data_dir: str) -> bool:
    return os.path.exists(os.path.join(data_dir, STORE_FILES[0]))


def check_location(
    record_path: str,
    data_dir: str,
    identify: Callable[[str], str] = lambda _: "",
    is_up_to_date: Callable[[str, str], bool] = lambda *_: False,
) -> None:
    """Raise InvalidParameter if the record file `record_path` shows that the store used last is not in `data_dir`.

    `identify` returns the ID of the store in a directory, EMPTY, or "" if it cannot tell. `is_up_to_date` returns
    whether the log in the first directory is known to be as new as that in the second. No remedy may move files into a
    directory that has a store: only the operator knows which of two stores has the writes that matter.
    """
    record = read_json(record_path)
    former_dir, mount = str(record.get("data_dir", data_dir)), str(record.get("mount", "/"))
    former_mtime, current_mtime = _store_mtime(former_dir), _store_mtime(data_dir)  # 0 if there is no store
    # The agent drops this from a long exit reason. The warning comes first, so that no truncation leaves only the step.
    alternative = f"Or, to start without that store, which can lose acknowledged writes, remove {record_path}"
    if not record and not current_mtime and os.path.lexists(record_path):
        raise InvalidParameter(
            f"data_dir={data_dir} has no store, and {record_path}, the store location record, is damaged: "
            f"check data_dir and its mount. {alternative}"
        )
    # The record dates from when the store got its location. So a newer store was moved here, and an older one is stale.
    if mount not in _mounts() and current_mtime + MTIME_TOLERANCE_S < _mtime(record_path):
        raise NotMounted(mount, f"the store is on {mount}, which is not mounted: mount it. {alternative}")
    if former_dir == data_dir or not former_mtime or (former := identify(former_dir)) == EMPTY:
        return
    go_back = f"set data_dir={former_dir}, which lacks any writes that only {data_dir} has"
    if not current_mtime:
        contents, remedy = "no store", f"stop food, and move the files from there to {data_dir}"
    elif not has_store(former_dir):  # only the write-ahead log is there, and a start in `former_dir` would discard it
        if os.path.exists(os.path.join(data_dir, STORE_FILES[1])):
            return
        contents, remedy = "no food.db-wal", "if food.db came from there, move food.db-wal too"
    elif (current := identify(data_dir)) == EMPTY:
        contents, remedy = "an empty store", f"set data_dir={former_dir}"
    elif former and current and former != current:
        contents, remedy = "another store", go_back
    elif _has_same_files(data_dir, former_dir) or is_up_to_date(data_dir, former_dir):
        return
    else:  # whatever its mtime, which `cp` and `food salvage` renew
        contents, remedy = "an older or unreadable store", go_back
    raise InvalidParameter(
        f"data_dir={data_dir} has {contents}, but the most recently used store is in {former_dir}: {remedy}. "
        f"{alternative}"
    )


def record_location(record_path: str, data_dir: str) -> str:
    """Write `data_dir` and its mount point to the record file `record_path`. Return an error message, or ""."""
    location: dict[str, object] = {"data_dir": data_dir, "mount": _mount_of(data_dir)}
    if not record_path or read_json(record_path) == location:
        return ""
    try:
        os.makedirs(os.path.dirname(record_path), exist_ok=True)
    except OSError as error:
        return f"{record_path} cannot be written: {error.strerror}"
    result = write_json(record_path, location)
    return "" if result == WRITTEN else f"{record_path} cannot be written: {result}"


def _mounts() -> set[str]:
    """Return all mount points. os.path.ismount would include btrfs subvolumes and miss some bind mounts."""
    return {"/", *(mount.point for mount in read_mounts())}


def _mount_of(directory: str) -> str:
    path, mounts = os.path.realpath(directory), _mounts()
    while path not in mounts:
        path = os.path.dirname(path)
    return path


def _has_same_files(first_dir: str, second_dir: str) -> bool:
    """Return whether two directories hold the same store, byte for byte. This reads both."""
    import filecmp  # imported late, for a fast start

    pairs = [(os.path.join(first_dir, name), os.path.join(second_dir, name)) for name in STORE_FILES]
    try:
        existing = [pair for pair in pairs if any(map(os.path.exists, pair))]
        return all(os.path.samefile(*pair) or filecmp.cmp(*pair, shallow=False) for pair in existing)
    except OSError:
        return False


def _store_mtime(directory: str) -> float:
    """Return the modification time of the store in `directory`, or 0 if there is none."""
    return max(_mtime(os.path.join(directory, name)) for name in STORE_FILES)


def _mtime(path: str) -> float:
    try:
        return os.stat(path).st_mtime
    except OSError:
        return 0.0
