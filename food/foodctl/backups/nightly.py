"""`foodctl backup --nightly`, run by food-backup.timer: back up each local clone that has no schedule of its own.

Invariant: these backups take at most a tenth of their file system, and no more than they leave free for a store on it.
Only those that a restore may depend on stay beyond that: the newest of each node and cluster, and the newest from
before each loss of more than half of the keys.

Stored format: the directory of the nightly backups, `/var/backups/food-nightly`.
"""

from __future__ import annotations

import argparse
import glob
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from food.client.endpoints import RUN_DIR, STORE_LOCATION_FILE, is_listening
from food.client.errors import FoodError
from food.foodctl.backups.alarm import local_clones
from food.foodctl.backups.rotation import SHRUNK_TO, do_rotating_backup, files_of_series
from food.foodctl.interface import REFUSED, UNAVAILABLE
from food.foodctl.messages import warn
from food.shared.files.backup_status import NIGHTLY_OVERDUE_H, has_own_schedule

FILE_SYSTEM_PART = 10
POLL_S = 1.0
FILE_NAME = re.compile(r"(?P<series>.*-)\d{8}T\d{6}Z-\w+\.backup")


def do_nightly_backups(options: argparse.Namespace) -> int:
    """Make the backups. Return 0 only if every clone that has run on this node, and needs one, has got its backup.

    UNAVAILABLE means that the only omission is a clone that does not run here now. food-backup.service accepts that.
    """
    if options.id or options.endpoints or options.overdue_h or not options.keep:
        raise ValueError("--nightly needs --keep N, and takes no --id, --endpoints or --overdue-h")
    options.is_about_node = True
    options.overdue_h = NIGHTLY_OVERDUE_H
    exit_code = 0
    for clone, is_running in _clones_to_back_up(options.timeout or 0):
        if not is_running:
            warn(f"{clone} does not run on this node, so it gets no backup here: start it, or back up another node")
            exit_code = exit_code or UNAVAILABLE
            continue
        options.id = clone
        try:
            do_rotating_backup(options, make_room)
        except (FoodError, OSError, ValueError) as error:  # the other clones still need their backups
            warn(f"the backup of {options.id} failed: {error}")
            exit_code = REFUSED
    return exit_code


def _clones_to_back_up(wait_s: float) -> Iterator[tuple[str, bool]]:
    """Yield each clone without a schedule of its own, and whether it listens.

    Wait up to `wait_s` for those that have run here: after a boot, the timer may make up for a missed night before
    Pacemaker has started food.
    """
    deadline = time.monotonic() + wait_s
    awaited = {clone for clone in local_clones() if Path(STORE_LOCATION_FILE.format(clone)).exists()}
    done = set(filter(has_own_schedule, awaited))
    while True:
        for path in sorted(glob.glob(f"{glob.escape(RUN_DIR)}/*/client.sock")):
            clone = Path(path).parent.name
            if clone not in done and is_listening(path) and not has_own_schedule(clone):
                done.add(clone)
                yield clone, True
        if awaited <= done or time.monotonic() >= deadline:
            break
        time.sleep(POLL_S)
    for clone in sorted(awaited - done):
        yield clone, False


def make_room(directory: Path) -> int:
    """Delete the oldest backups in the directory until the rest fit into their share. Return how many were deleted."""
    sizes: dict[Path, int] = {}
    expendable: list[Path] = []
    for series in {found["series"] for path in directory.iterdir() if (found := FILE_NAME.fullmatch(path.name))}:
        files = files_of_series(directory, series)
        sizes |= {path: path.stat().st_size for path, _ in files}
        spared_keys = -1  # of the last file that was spared, so the newest always is
        for path, keys in files:
            if keys > SHRUNK_TO * spared_keys:
                spared_keys = keys
            else:
                expendable.append(path)
    disk = shutil.disk_usage(directory)
    used_bytes = sum(sizes.values())
    allowed_bytes = min(disk.total // FILE_SYSTEM_PART, (used_bytes + disk.free) // 2)
    deleted = 0
    for path in sorted(expendable, key=lambda path: path.stat().st_mtime_ns):
        if used_bytes <= allowed_bytes or not disk.total:  # some FUSE file systems report no size
            break
        path.unlink()
        used_bytes -= sizes[path]
        deleted += 1
    return deleted
