"""Storage exceptions, and error messages that name the file, the failure and the remedy."""

from __future__ import annotations

import errno
import re
import shlex
import sqlite3
from pathlib import Path

from food.shared.error_text import describe_bad_data

DIRECTORY_REMEDY = "the directory must exist and be writable by the daemon"
DISK_REMEDY = "see the kernel log (dmesg); free disk space, or replace the disk"
MEMORY_REMEDY = "free memory on this node, or raise food's limit: it keeps all keys in memory"
FILES_REMEDY = "raise the limit of open files"
# Keyed by errno name or SQLite error name. An extended code falls back: SQLITE_IOERR_READ uses SQLITE_IOERR.
REMEDIES = {
    "SQLITE_BUSY": "another process has it open",
    "SQLITE_CANTOPEN": f"{DIRECTORY_REMEDY}, with free inodes (df -i)",
    "SQLITE_CORRUPT": DISK_REMEDY,
    "SQLITE_FULL": "free disk space",
    "SQLITE_READONLY": DISK_REMEDY,
    "SQLITE_IOERR": DISK_REMEDY,
    "SQLITE_IOERR_LOCK": f"its files must be writable by the daemon: chown them to `user`; else {DISK_REMEDY}",
    "SQLITE_IOERR_NOMEM": MEMORY_REMEDY,
    "EACCES": DIRECTORY_REMEDY,
    "EDQUOT": "free disk space",
    "EIO": DISK_REMEDY,
    "EMFILE": FILES_REMEDY,
    "ENFILE": FILES_REMEDY,
    "ENOENT": DIRECTORY_REMEDY,
    "ENOMEM": MEMORY_REMEDY,
    "ENOSPC": "free disk space",
    "EROFS": DISK_REMEDY,
}
NO_MEMORY = f"out of memory: {MEMORY_REMEDY}; the store is not damaged"
# The only SQLite errors that indicate damaged content. SQLITE_ERROR means that a statement does not fit the schema, for
# example because a table is missing, so the file is no longer food's.
DAMAGE = ("SQLITE_CONSTRAINT", "SQLITE_CORRUPT", "SQLITE_ERROR", "SQLITE_MISMATCH", "SQLITE_NOTADB", "SQLITE_TOOBIG")
READ_ERRNOS = (errno.EIO, errno.EBADMSG, errno.EUCLEAN)  # file systems report their own checksums with the last two
# A short read means that the write-ahead log has lost its end.
SQLITE_READ_ERRORS = ("SQLITE_IOERR_READ", "SQLITE_IOERR_SHORT_READ", "SQLITE_IOERR_CORRUPTFS")
# SQLite's checks list a page that they could not load among their findings. 7 is SQLITE_NOMEM, 3082 SQLITE_IOERR_NOMEM.
NOT_ALLOCATED = re.compile(r"error code=(7|3082)\b|out of memory", re.IGNORECASE)
NOT_LOADED = re.compile(r"failed to get page", re.IGNORECASE)  # names no cause


class StoreBroken(Exception):
    """The disk or the machine failed, but the store may be intact. The message gives the cause and the remedy."""


class StoreOutOfMemory(StoreBroken):
    """The store could not allocate memory. Its files are intact."""


class StoreCorrupt(StoreBroken):
    """The disk returned data that food did not write. This node must not vote with it."""

    def __init__(self, text: str, keys: tuple[bytes, ...] = ()):
        super().__init__(text)
        self.keys = keys  # those in the damaged part, as far as they are known


class SegmentDamaged(ValueError):
    """A stored batch of rows does not match its checksum. The message counts its `keys`, but does not name them."""

    def __init__(self, text: str, keys: tuple[bytes, ...]):
        super().__init__(text)
        self.keys = keys


class StoreUnreadable(StoreBroken):
    """The disk failed to read a part of the store. That may be a bad sector, or may pass."""


class DatabaseRemoved(StoreBroken):
    """The open database was moved, deleted or replaced, so the next start would not find what is saved in it."""


def is_read_error(error: BaseException) -> bool:
    """Return whether an OS or SQLite error says that the device could not return the data."""
    if isinstance(error, OSError):
        return error.errno in READ_ERRNOS
    return getattr(error, "sqlite_errorname", "") in SQLITE_READ_ERRORS


def describe(path: Path, error: Exception) -> str:
    """Format an OS or SQLite error as "path: error: remedy"."""
    if isinstance(error, OSError):
        name, path, what = errno.errorcode.get(error.errno or 0, ""), error.filename or path, error.strerror
    else:
        name, what = getattr(error, "sqlite_errorname", ""), describe_bad_data(error)
    remedy = REMEDIES.get(name) or REMEDIES.get("_".join(name.split("_")[:2]))
    return f"{path}: {what}" + (f": {remedy}" if remedy else "")


def salvage_advice(directory: Path) -> str:
    return f"`food salvage --allow-damage {shlex.quote(str(directory))} FILE` saves what is left as a backup"


def classify(path: Path, error: Exception) -> Exception:
    """Convert an error to StoreBroken (the disk or machine failed) or StoreCorrupt (the disk returned wrong data).

    An error that is neither is returned unchanged.
    """
    if isinstance(error, StoreBroken):
        return error
    if isinstance(error, MemoryError):  # also SQLITE_NOMEM
        return StoreOutOfMemory(f"{path}: {NO_MEMORY}")
    name = getattr(error, "sqlite_errorname", "")
    if isinstance(error, OSError) or (name and not name.startswith(DAMAGE)):
        return StoreBroken(describe(path, error))
    if isinstance(error, SegmentDamaged):
        return StoreCorrupt(f"{path} is corrupt: {error}", error.keys)
    if isinstance(error, sqlite3.Error | ValueError | TypeError | LookupError | AssertionError | ArithmeticError):
        return StoreCorrupt(f"{path} is corrupt: {describe_bad_data(error)}")
    return error


def is_damage(path: Path, finding: str) -> bool:
    """Return whether the output of an SQLite integrity check reports damage.

    If the check could not load every page, raise StoreOutOfMemory, or StoreBroken if the cause is unknown.
    """
    text = " ".join(finding.split())[:200]
    message = f"{path} could not be checked for damage ({text}): {MEMORY_REMEDY}"
    if NOT_ALLOCATED.search(finding):
        raise StoreOutOfMemory(message)
    if NOT_LOADED.search(finding):
        raise StoreBroken(f"{message}; else {DISK_REMEDY}")
    return finding != "ok"
