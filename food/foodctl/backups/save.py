"""`foodctl backup` and `check-backup`: all keys at one revision, in a file (file.py)."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from typing import IO, Any

from food.client.client import Client
from food.client.errors import FoodError, Refused, Unavailable
from food.client.keys import ChunkedExport
from food.client.users import NO_USERS, Users
from food.conditions.refusals import Reason
from food.foodctl.backups.file import BackupHeader, Reader, Writer
from food.foodctl.disk_space import explain_write_errors, guarded_stdout, guarded_temporary_file, guarded_writer
from food.foodctl.interface import STANDARD_STREAM, standard_input
from food.foodctl.progress import Progress
from food.shared.blake2b_check import blake2b_error

TRIES_MAX = 3  # a backup begins again if the primary changes
# While the output takes nothing, the export is kept open so often and so many times: ten minutes. A node has only four.
KEEPALIVE_INTERVAL_S, KEEPALIVES_MAX = 2.0, 300

Warn = Callable[[str], None]


def _require_hash() -> None:
    """Raises Unavailable, which says nothing about the file."""
    if refusal := blake2b_error():
        raise Unavailable(refusal)


# --- Backup ---


def save(client: Client, path: str, warn: Warn, stale: bool = False, with_users: bool = True) -> BackupHeader:
    """`stale`: without a primary, what the only node that answers has."""
    with atomic_create(path) as file:
        return save_to(client, file, warn, stale, with_users)


def save_to(client: Client, file: IO[bytes], warn: Warn, stale: bool = False, with_users: bool = True) -> BackupHeader:
    for _ in range(0 if stale else TRIES_MAX - 1):
        try:
            return _save(client, file, warn, stale, with_users)
        except Refused as error:
            if error.reason == Reason.IMPORTING:  # that takes longer
                raise
            warn(str(error))
            file.seek(0)
            file.truncate()
    return _save(client, file, warn, stale, with_users)


@contextmanager
def atomic_create(path: str) -> Iterator[IO[bytes]]:
    """Create a file that gets its name only once it is complete: part of a backup must not look like one.

    Writes to it fail before they take the space that a store needs.
    """
    _require_hash()
    if os.path.lexists(path):
        raise FileExistsError(f"{path} already exists, and a backup never overwrites a file: choose another name")
    part = f"{path}.part-{os.getpid()}"  # stays only if this process is killed
    with explain_write_errors(path):
        with guarded_writer(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)) as file:
            try:
                yield file
                file.flush()
                os.fsync(file.fileno())
                _rename(part, path)
            finally:  # also if somebody interrupts it
                with suppress(FileNotFoundError):
                    os.unlink(part)
        sync_directory(path)


def _rename(part: str, path: str) -> None:
    """Raises FileExistsError if somebody else has made that file meanwhile."""
    try:
        os.link(part, path)
    except FileExistsError:
        raise
    except OSError:  # a USB stick's file system, for example, has no links
        if os.path.lexists(path):
            raise
        os.rename(part, path)


def sync_directory(path: str) -> None:
    directory = os.open(os.path.dirname(os.path.abspath(path)), os.O_RDONLY)
    try:
        os.fsync(directory)  # else the name may be lost with the power
    finally:
        os.close(directory)


def require_one_node(client: Client) -> None:
    nodes = [node for node in client.status(everybody=True).nodes.values() if node.revision is not None]
    if not nodes:
        raise Unavailable("no node answers: food must run on the node whose keys are to be saved")
    if len(nodes) > 1:
        raise Refused(f"{len(nodes)} nodes answer, and may have different keys: stop food on all but one")


@contextmanager
def open_export(client: Client, stale: bool = False, whole: bool = False) -> Iterator[tuple[ChunkedExport, Users]]:
    """An export that stays open while the output stalls: ssh may ask for a password, or an upload be tried again."""
    if stale:
        require_one_node(client)
    export, users = client.export_with_users(stale, whole)
    ended, keeps = threading.Event(), 0

    def pieces() -> Iterator[list[list[Any]]]:
        nonlocal keeps
        for piece in export.pieces:
            keeps = 0
            yield piece

    def keep_open() -> None:
        nonlocal keeps
        while not ended.wait(KEEPALIVE_INTERVAL_S):
            keeps += 1
            if 1 < keeps <= KEEPALIVES_MAX:
                with suppress(FoodError):  # the next piece fails, too, and says why
                    client.keep_export(export.name, stale)

    keeper = threading.Thread(target=keep_open, daemon=True)
    keeper.start()
    try:
        yield export._replace(pieces=pieces()), users
    finally:
        ended.set()
        keeper.join()


def _save(client: Client, file: IO[bytes], warn: Warn, stale: bool, with_users: bool) -> BackupHeader:
    with open_export(client, stale) as (export, users):
        return write(export, file, warn, users if with_users else NO_USERS)


def write(export: ChunkedExport, file: IO[bytes], warn: Warn, users: Users = NO_USERS) -> BackupHeader:
    about = BackupHeader(export.revision, export.keys, datetime.now(UTC).isoformat(timespec="seconds"))
    writer = Writer(file, about, users)
    with Progress("saved", about.keys, warn=warn, shown=not file.isatty()) as progress:
        for piece in export.pieces:
            writer.add(piece)
            progress.add(len(piece))
    if progress.done != about.keys:
        raise FoodError(f"the primary sent {progress.done} keys, but had announced {about.keys}")
    writer.finish()
    return about


def stream(client: Client, warn: Warn, stale: bool = False, with_users: bool = True) -> BackupHeader:
    """Writes to standard output. That cannot be taken back, so a failure leaves a backup without its checksum."""
    _require_hash()
    try:
        with guarded_stdout() as file:
            return _save(client, file, warn, stale, with_users)
    except BrokenPipeError:  # which other commands take for the normal end of `| head`
        raise FoodError("the backup is incomplete: the program that reads standard output has closed it") from None


# --- Check ---


@contextmanager
def open_input(path: str) -> Iterator[tuple[IO[bytes], str]]:
    """The file or standard input, and what to call it."""
    if path != STANDARD_STREAM:
        with _open(path) as file:
            yield file, path
    elif (given := standard_input()).isatty():
        raise ValueError("- means standard input, which is a terminal: pipe a backup in, or name a file (./- for -)")
    else:
        yield given, "standard input"


def _open(path: str) -> IO[bytes]:
    try:
        return open(path, "rb")
    except OSError as error:
        raise type(error)(f"{path} cannot be read: {error.strerror}") from None


def check(
    file: IO[bytes], name: str, copy: IO[bytes] | None = None, look: Callable[..., None] | None = None
) -> BackupHeader:
    """Reads the whole file. Raises InvalidBackup if a byte is wrong or missing, Unavailable if this machine cannot
    tell."""
    _require_hash()
    try:
        reader = Reader(file, name, copy)
        with Progress("checked", reader.header.keys) as progress:
            for piece in reader.chunks():
                progress.add(len(piece))
                if look:
                    look(piece)
    except MemoryError:
        raise Unavailable(f"out of memory: {name} was not checked: free memory, and try again") from None
    return reader.header


@contextmanager
def verified_backup(
    file: IO[bytes], name: str, look: Callable[..., None] | None = None
) -> Iterator[Callable[[], Reader]]:
    """Checks the whole backup. Yields what reads it again: nothing of a damaged one may be restored.

    It is opened once, so that what is restored is what was checked. A pipe is copied to a temporary file meanwhile.
    """
    with ExitStack() as stack:
        copy = None if file.seekable() else stack.enter_context(guarded_temporary_file())
        start = 0 if copy else file.tell()
        try:
            check(file, name, copy, look)
            (copy or file).seek(start)
        except OSError as error:
            if copy is None:
                raise
            with suppress(OSError):  # it fails again, which would hide this error
                copy.close()
            raise OSError(f"{name} cannot be copied to a temporary file: {error.strerror}; set TMPDIR") from None

        def again() -> Reader:
            (copy or file).seek(start)
            return Reader(copy or file, name)

        yield again
