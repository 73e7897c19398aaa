"""Sync files to disk, and replace a directory so that it exists at every moment."""

from __future__ import annotations

import errno
import shutil
from collections.abc import Iterable
from pathlib import Path

from food.shared.files.durable import sync_path

AT_FDCWD = -100
RENAME_EXCHANGE = 2


def sync(paths: Iterable[Path]) -> None:
    """Sync each of these files and directories, and name the path in an error."""
    for path in paths:
        try:
            sync_path(path)
        except OSError as error:
            if error.errno != errno.EINVAL:  # the file system has nothing to sync, like a read-only image
                raise OSError(error.errno, error.strerror, str(path)) from None


def sync_tree(directory: Path) -> None:
    """Sync a directory and everything in it, without following symbolic links."""
    sync([*(path for path in directory.rglob("*") if not path.is_symlink()), directory])


def replace_tree(new: Path, current: Path) -> None:
    """Durably give `current` the content of its sibling `new`, which must be synced. The caller then deletes `new`.

    This is one atomic step if the file system can exchange two directories. NFS cannot, and neither can an overlay
    whose lower layer holds `current`, as in a container. There the files are replaced one by one.
    """
    if not current.exists():
        new.rename(current)
    elif not _exchange(new, current):
        _replace_files(new, current)
    sync([current.parent])


def _exchange(first: Path, second: Path) -> bool:
    """Exchange two paths atomically, and return whether that succeeded."""
    import ctypes  # not earlier: python.check explains what to do about a Python without it

    renameat2 = getattr(ctypes.CDLL(None), "renameat2", None)  # glibc has it since 2.28
    return renameat2 is not None and renameat2(AT_FDCWD, bytes(first), AT_FDCWD, bytes(second), RENAME_EXCHANGE) == 0


def _replace_files(new: Path, current: Path) -> None:
    """Move the files of `new` over those of `current`, and then delete the others."""
    names = {path.name for path in new.iterdir()}
    for name in sorted(names):
        if (current / name).is_dir():
            _replace_files(new / name, current / name)
        else:
            (new / name).replace(current / name)
    for path in [path for path in current.iterdir() if path.name not in names]:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    sync([current])
