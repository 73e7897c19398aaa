"""Move a store into a subdirectory of its data directory. The daemon and `foodctl reinit` both do that.

Invariant: after a crash at any point, the store is whole in one of the two places once `finish_interrupted` has run.
The caller must be the only process that uses the store. Every function raises OSError on failure.
"""

from __future__ import annotations

import itertools
import os
from pathlib import Path

from food.shared.files.durable import sync_path

FILES = ("food.db", "food.db-wal", "food.db-shm", "food.db-journal")
REWRITTEN_FILE = "food.db.new"  # the result of a repair, for the moment in which it replaces the database
QUARANTINE_PREFIX = "set-aside-"  # prefix of the directories of quarantined stores
STAMP_FORMAT = "%Y%m%d-%H%M%S"  # follows that prefix
WAS_EMPTY_FILE = "was-empty"  # marker file in such a directory: the store held no log


def move_aside(directory: Path, why: str, stamp: str) -> Path:
    """Move the store's files into a new subdirectory, with the reason in the file `why`, and return that directory."""
    prefix = QUARANTINE_PREFIX + stamp
    if latest := latest_quarantined(directory):  # the new name must sort last, even if the clock was set back
        prefix = max(prefix, latest.name[: len(prefix)])
    names = (f"{prefix}-{number}" for number in itertools.count())
    target = directory / next(name for name in names if not os.path.lexists(directory / name))
    target.mkdir(mode=0o700)
    # The database goes first, and each move is synced. A database left behind without its write-ahead log would open as
    # an older version of this store, and vote; a new database must not find the old one's journals.
    if (directory / FILES[0]).exists():
        _move(directory / FILES[0], target)
    _move_companions(directory, target)
    (target / "why").write_text(why + "\n")
    return target


def finish_interrupted(directory: Path) -> None:
    """Reunite a database that was moved aside with its write-ahead log, if a crash came between the two moves."""
    location = latest_quarantined(directory)
    if not location or (directory / FILES[0]).exists():
        return
    if {path.name for path in location.glob("*")} == {FILES[0]}:
        _move_companions(directory, location)
        (location / "why").write_text("a crash interrupted this quarantine, so its reason is unknown\n")
        sync_path(directory)


def latest_quarantined(directory: Path) -> Path | None:
    """Return the directory of the newest quarantined store that may hold data, or None."""
    return max(all_quarantined(directory), default=None)


def all_quarantined(directory: Path) -> list[Path]:
    """Return the directories of the quarantined stores that may hold data, oldest first."""
    return sorted(path for path in directory.glob(f"{QUARANTINE_PREFIX}*") if not os.path.exists(path / WAS_EMPTY_FILE))


def _move_companions(directory: Path, target: Path) -> None:
    """Move the write-ahead log first, and then the database's other files, such as its watermarks."""
    for path in sorted(directory.glob(f"{FILES[0]}-*"), key=lambda path: path.name != FILES[1]):
        _move(path, target)


def _move(path: Path, target: Path) -> None:
    os.rename(path, target / path.name)
    sync_path(path.parent)
