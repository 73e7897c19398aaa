"""Why a store cannot be used: the error classes, and texts that name the file, what happened and the remedy."""

from __future__ import annotations

import errno
import re
import sqlite3
from pathlib import Path

DIRECTORY_REMEDY = "the directory must be there, and be writable by the daemon"
DISK_REMEDY = "the kernel's log (dmesg) says more: make room, or replace the disk"
MEMORY_REMEDY = "free memory on this node, or raise food's limit: it keeps all keys in memory"
FILES_REMEDY = "raise the limit of open files"
# By SQLite's error name (SQLITE_IOERR_READ is found as SQLITE_IOERR) or the system's.
REMEDIES = {
    "SQLITE_BUSY": "another process has it open",
    "SQLITE_CANTOPEN": f"{DIRECTORY_REMEDY}, with free inodes (df -i)",
    "SQLITE_CORRUPT": DISK_REMEDY,
    "SQLITE_FULL": "make room",
    "SQLITE_READONLY": DISK_REMEDY,
    "SQLITE_IOERR": DISK_REMEDY,
    "SQLITE_IOERR_LOCK": f"its files must be writable by the daemon: chown them to `user`; else {DISK_REMEDY}",
    "SQLITE_IOERR_NOMEM": MEMORY_REMEDY,
    "EACCES": DIRECTORY_REMEDY,
    "EDQUOT": "make room",
    "EIO": DISK_REMEDY,
    "EMFILE": FILES_REMEDY,
    "ENFILE": FILES_REMEDY,
    "ENOENT": DIRECTORY_REMEDY,
    "ENOMEM": MEMORY_REMEDY,
    "ENOSPC": "make room",
    "EROFS": DISK_REMEDY,
}
NO_MEMORY = f"out of memory: {MEMORY_REMEDY}; the store is not damaged"
# The only errors of SQLite that speak of the file's content. SQLITE_ERROR is a mistake in the statement, such as a
# missing table: then the file is not ours any more.
DAMAGE = ("SQLITE_CONSTRAINT", "SQLITE_CORRUPT", "SQLITE_ERROR", "SQLITE_MISMATCH", "SQLITE_NOTADB", "SQLITE_TOOBIG")
# SQLite's checks list a page that they could not load among their findings. 7 is SQLITE_NOMEM, 3082 SQLITE_IOERR_NOMEM.
NOT_LOADED = re.compile(r"error code=(7|3082)\b|failed to get page|out of memory", re.IGNORECASE)


class StoreBroken(Exception):
    """The disk or the machine failed, and the store may well be whole. The text says what happened and the remedy."""


class StoreOutOfMemory(StoreBroken):
    """The store could not allocate memory. Its files are intact."""


class StoreCorrupt(StoreBroken):
    """The disk returned data that food did not write. This node must not vote with it."""


def describe(path: Path, error: Exception) -> str:
    if isinstance(error, OSError):
        name, path, what = errno.errorcode.get(error.errno or 0, ""), error.filename or path, error.strerror
    else:
        name, what = getattr(error, "sqlite_errorname", ""), str(error)
    remedy = REMEDIES.get(name) or REMEDIES.get("_".join(name.split("_")[:2]))
    return f"{path}: {what}" + (f": {remedy}" if remedy else "")


def classify(path: Path, error: Exception) -> Exception:
    """Tells a disk or a machine that failed (StoreBroken) from a disk that returned wrong data (StoreCorrupt)."""
    if isinstance(error, StoreBroken):
        return error
    if isinstance(error, MemoryError):  # also SQLITE_NOMEM
        return StoreOutOfMemory(f"{path}: {NO_MEMORY}")
    name = getattr(error, "sqlite_errorname", "")
    if isinstance(error, OSError) or (name and not name.startswith(DAMAGE)):
        return StoreBroken(describe(path, error))
    if isinstance(error, sqlite3.Error | ValueError | TypeError | LookupError | AssertionError | ArithmeticError):
        return StoreCorrupt(f"{path} holds what food did not write: {error}")
    return error


def is_damage(path: Path, finding: str) -> bool:
    """Whether one of SQLite's checks has found damage. Raises StoreBroken if it could not look at every page."""
    if NOT_LOADED.search(finding):
        text = " ".join(finding.split())[:200]
        raise StoreBroken(f"{path} could not be checked ({text}): {MEMORY_REMEDY}; else {DISK_REMEDY}")
    return finding != "ok"
