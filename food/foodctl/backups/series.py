"""`foodctl backup --keep N DIRECTORY`, which the timer food-backup@ runs: one more checked backup, and fewer old ones.

A file is deleted only if all of this holds:
- A new backup was written, and read back without a fault.
- Its name says that it is of this node and this cluster, and has a digest of its first line, which no other file has.
  A cluster that is founded again has another identity.
- It is not among the newest N, and has at most twice the keys of the new one. So no emptied store replaces a full one.
"""

from __future__ import annotations

import argparse
import os
import re
import socket
import time
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import blake2b
from pathlib import Path

from food.client.client import Client
from food.client.errors import FoodError, Refused, Unavailable
from food.foodctl.backups.file import About, BadBackup, Reader
from food.foodctl.backups.save import check, new_file, save_to, sync_directory
from food.foodctl.interface import client_of, say
from food.foodctl.messages import warn
from food.shared.counts import counted
from food.shared.marks import BACKUP_NOTE, RESTORE_LEASE, read_backup_note, write_backup_note
from food.shared.x509 import day

SHRUNK_TO = 2  # a part of the keys
BACKUP_S_MAX = 3_600  # then one that has not ended counts as failed: it may have been killed
STAMP = "%Y%m%dT%H%M%SZ"


def do_series(options: argparse.Namespace) -> int:
    name = options.id or "food"
    note = Note(name, options.overdue_h)
    note.begun()
    try:
        about, path, deleted, spared = _add(options, name)
    except (FoodError, OSError, ValueError) as error:
        note.failed(error)
        raise
    note.done()
    if spared:
        warn(
            f"{len(spared)} older backups have more than twice the keys, and stay until you delete them: {spared[0]} …"
        )
    keys = counted(about.keys, "key")
    text = f"{keys} at revision {about.revision}, saved and checked: {path}; {deleted} older deleted"
    say(options, text, about._asdict() | {"file": str(path), "deleted": deleted})
    return 0


def _add(options: argparse.Namespace, name: str) -> tuple[About, Path, int, list[Path]]:
    directory = Path(options.file)
    if not directory.is_dir():  # its file system may not be mounted
        raise ValueError(f"{directory} is no directory: make it, or mount it")
    with client_of(options) as client:
        series = f"{name}-{socket.gethostname().partition('.')[0]}-{_cluster(client)}-"
        about, path = _saved(client, directory, series)
    older = _files(directory, series, but=path)[options.keep - 1 :]
    spared = [file for file, keys in older if keys > SHRUNK_TO * about.keys]
    for file, _ in older:
        if file not in spared:
            file.unlink(missing_ok=True)
    return about, path, len(older) - len(spared), spared


def _cluster(client: Client) -> str:
    """Raises Refused if the store is no good for a backup."""
    if client.lease_info(RESTORE_LEASE):
        raise Refused("a restore is unfinished, so the store lacks keys: finish it, or run foodctl restore --give-up")
    known = client.status().best_informed
    if not (known and known.cluster):
        raise Unavailable("no node says which cluster this is")
    return _digest(known.cluster)


def _saved(client: Client, directory: Path, series: str) -> tuple[About, Path]:
    """It gets its name only once it was checked."""
    unchecked = directory / f".{series}unchecked"
    for left in directory.iterdir():  # by a run that was killed
        if re.fullmatch(rf"{re.escape(unchecked.name)}(\.part-\d+)?", left.name):
            left.unlink()
    try:
        with new_file(str(unchecked)) as file:
            save_to(client, file, warn)
        with unchecked.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # so that the disk is asked
            about = check(file, "the new backup")
        path = unchecked.rename(directory / _name(series, about))
    finally:
        with suppress(OSError):
            unchecked.unlink()
    sync_directory(str(path))
    return about, path


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=4).hexdigest()


def _name(series: str, about: About) -> str:
    stamp = datetime.fromtimestamp(about.made_s, UTC).strftime(STAMP)
    return f"{series}{stamp}-{_digest(f'{series}{tuple(about)}')}.backup"


def _files(directory: Path, series: str, but: Path) -> list[tuple[Path, int]]:
    """Those of this series, with their numbers of keys. The newest is the first, also after a clock was set back."""
    found = []
    for path in directory.iterdir():
        if path.name.startswith(series) and path != but and path.is_file() and not path.is_symlink():
            with suppress(BadBackup, OSError), path.open("rb") as file:
                if path.name == _name(series, about := Reader(file, path.name).about):
                    found.append((about.revision, about.made_s, path, about.keys))
    return [(path, keys) for _, _, path, keys in sorted(found, reverse=True)]


class Note:
    """Tells this node's guardian, and so `foodctl check`, a metric and an alert. Only if backups can be overdue."""

    def __init__(self, name: str, overdue_h: float | None):
        self._path, self._unit = BACKUP_NOTE.format(name), f"food-backup@{name}"
        self._overdue_h = overdue_h

    def begun(self) -> None:
        by_s, before = time.time() + BACKUP_S_MAX, read_backup_note(self._path)
        if not before or before[1] > by_s:
            self._write(f"of {day(time.time())} has not ended: see journalctl -u {self._unit}", by_s)

    def failed(self, error: Exception) -> None:
        self._write(f"failed: {error}; then run systemctl start {self._unit}", 0)

    def done(self) -> None:
        remedy = f"see systemctl status {self._unit}.timer; if none is wanted any more, remove {self._path}"
        self._write(
            f"is overdue, the last is of {day(time.time())}: {remedy}", time.time() + 3600 * (self._overdue_h or 0)
        )

    def _write(self, trouble: str, from_s: float) -> None:
        if self._overdue_h:
            try:
                write_backup_note(self._path, trouble, from_s)
            except OSError as error:  # that must not cost the backup
                warn(f"{self._path} cannot be written, so foodctl check will not tell of backups: {error.strerror}")
