"""`foodctl backup`, `check-backup` and `restore`: all keys at one revision, in a file (backup_file.py)."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from typing import IO

from food.client.client import Client
from food.client.errors import CompareFailed, FoodError, OutcomeUnknown, Refused, Unavailable
from food.client.keys import Export
from food.client.retry import Outcome
from food.client.users import NO_USERS, Users
from food.foodctl.backup_file import About, Reader, Writer
from food.foodctl.client_pool import ClientPool, PooledClient
from food.foodctl.interface import STANDARD_STREAM, standard_input
from food.shared.hashing import hash_refusal

TRIES_MAX = 3  # a backup begins again if the primary changes
CLIENTS = 64  # that write during a restore
SENDING_BYTES_MAX = 4 * 1024 * 1024  # by all of them together: a small node has no room for 64 large values
PROGRESS_S = 5.0  # between two reports of it
CLOSE_WAIT_S = 5.0
# A restored cluster's revisions begin above all that clients may have seen since the backup: WRITES_S_MAX for each
# second, and RAISED_BY for what an operator's command `survive` added. So no client sees a revision twice, even if the
# same backup is restored again.
WRITES_S_MAX, RAISED_BY = 100_000, 10**10

Tell = Callable[[str], None]


def _require_hash() -> None:
    """Raises Unavailable, which says nothing about the file."""
    if refusal := hash_refusal():
        raise Unavailable(refusal)


# --- Backup ---


def save(client: Client, path: str, tell: Tell, stale: bool = False) -> About:
    """`stale`: without a primary, what the only node that answers has."""
    with new_file(path) as file:
        return write(_stale(client), file, tell, client.users(stale)) if stale else _save(client, file, tell)


@contextmanager
def new_file(path: str) -> Iterator[IO[bytes]]:
    """It gets its name once it is whole: part of a backup must not look like one."""
    _require_hash()
    if os.path.lexists(path):
        raise FileExistsError(f"{path} already exists, and a backup never overwrites a file: choose another name")
    part = f"{path}.part-{os.getpid()}"  # stays only if this process is killed
    try:
        descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        raise OSError(f"{path} cannot be written: {error.strerror}") from None
    with open(descriptor, "wb") as file:
        try:
            yield file
            os.fsync(file.fileno())
            _rename(part, path)
        finally:  # also if somebody interrupts it
            with suppress(FileNotFoundError):
                os.unlink(part)
    _sync_directory(path)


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


def _sync_directory(path: str) -> None:
    directory = os.open(os.path.dirname(os.path.abspath(path)), os.O_RDONLY)
    try:
        os.fsync(directory)  # else the name may be lost with the power
    finally:
        os.close(directory)


def _stale(client: Client) -> Export:
    nodes = [node for node in client.status(everybody=True).nodes.values() if node.revision is not None]
    if not nodes:
        raise Unavailable("no node answers: food must run on the node whose keys are to be saved")
    if len(nodes) > 1:
        raise Refused(f"{len(nodes)} nodes answer, and may have different keys: stop food on all but one")
    return client.export(stale=True)


def _save(client: Client, file: IO[bytes], tell: Tell) -> About:
    for _ in range(TRIES_MAX - 1):
        try:
            return write(client.export(), file, tell, client.users())
        except Refused as error:
            tell(str(error))
            file.seek(0)
            file.truncate()
    return write(client.export(), file, tell, client.users())


def write(snapshot: Export, file: IO[bytes], tell: Tell, users: Users = NO_USERS) -> About:
    about = About(snapshot.revision, snapshot.keys, datetime.now(UTC).isoformat(timespec="seconds"))
    writer, written = Writer(file, about, users), 0
    progress = _progress(tell, about.keys)
    for item in snapshot.items:
        writer.add(*item)
        written += 1
        progress(written)
    if written != about.keys:
        raise FoodError(f"the primary sent {written} keys, but had announced {about.keys}")
    writer.finish()
    return about


def stream(client: Client, tell: Tell, stale: bool = False) -> About:
    """Writes to standard output. That cannot be taken back, so a failure leaves a backup without its checksum."""
    _require_hash()
    try:
        return write(_stale(client) if stale else client.export(), sys.stdout.buffer, tell, client.users(stale))
    except BrokenPipeError:  # which other commands take for the normal end of `| head`
        raise FoodError("the backup is incomplete: the program that reads standard output has closed it") from None


# --- Check ---


@contextmanager
def opened(path: str) -> Iterator[tuple[IO[bytes], str]]:
    """The file or standard input, and what to call it."""
    if path != STANDARD_STREAM:
        with open(path, "rb") as file:
            yield file, path
    elif (given := standard_input()).isatty():
        raise ValueError("- means standard input, which is a terminal: pipe a backup in, or name a file (./- for -)")
    else:
        yield given, "standard input"


def check(file: IO[bytes], name: str, copy: IO[bytes] | None = None) -> About:
    """Reads the whole file. Raises BadBackup if a byte is wrong or missing, Unavailable if this machine cannot tell."""
    _require_hash()
    try:
        reader = Reader(file, name, copy)
        for _ in reader.writes():
            pass
    except MemoryError:
        raise Unavailable(f"out of memory: {name} was not checked: free memory, and try again") from None
    return reader.about


@contextmanager
def checked(path: str) -> Iterator[Reader]:
    """Checks the whole backup, and then reads it again: nothing of a damaged one may be restored.

    It is opened once, so that what is restored is what was checked. A pipe is copied to a temporary file meanwhile.
    """
    from tempfile import TemporaryFile  # takes 5 ms, which other commands need not spend

    with ExitStack() as stack:
        file, name = stack.enter_context(opened(path))
        copy = None if file.seekable() else stack.enter_context(TemporaryFile())
        start = 0 if copy else file.tell()
        try:
            check(file, name, copy)
            (copy or file).seek(start)
        except OSError as error:
            if copy is None:
                raise
            with suppress(OSError):  # it fails again, which would hide this error
                copy.close()
            raise OSError(f"{name} cannot be copied to a temporary file: {error.strerror}; set TMPDIR") from None
        yield Reader(copy or file, name)


# --- Restore ---


def prepare(client: Client, about: About, missing: bool) -> None:
    """Makes sure that the cluster is empty, unless only what is missing is to be added. Raises its revision."""
    keys = client.count()
    if keys and not missing:
        raise Refused(
            f"the cluster has {keys} keys: a backup is restored into an empty one. To add only the missing keys, "
            "or to finish an interrupted restore, use --missing"
        )
    since_s = (datetime.now(UTC) - datetime.fromisoformat(about.made)).total_seconds()
    client.raise_revision(about.revision + RAISED_BY + WRITES_S_MAX * max(0, round(since_s)))


class Restore:
    """Writes the keys of a backup with many clients at once. A key that exists is left as it is."""

    def __init__(self, pool: ClientPool, reader: Reader, timeout_s: float, tell: Tell, without: Sequence[bytes] = ()):
        """`without`: prefixes of keys that are left out."""
        self.written = self.present = self.left_out = 0
        self._without = tuple(without)
        self._sending: dict[PooledClient, int] = {}  # bytes of the values under way
        self._idle: list[PooledClient] = []
        self._pool = pool
        self._requests = reader.writes()
        self._timeout_s = timeout_s
        self._progress = _progress(tell, reader.about.keys)
        self._error: FoodError | None = None
        self._working = 0  # clients with a request under way

    def run(self) -> None:
        """Raises the first error, after the other clients' writes have ended."""
        clients = [self._pool.add(self._done) for _ in range(CLIENTS)]
        self._idle = clients[::-1]
        self._submit(time.monotonic())
        while self._working:
            self._pool.round(0.1)
            self._progress(self.written + self.present + self.left_out)
        if isinstance(self._error, Unavailable) and self.written:  # which would mean that nothing was changed
            raise OutcomeUnknown(f"{self._error}; {self.written:,} keys were written: continue with --missing")
        if self._error:
            raise self._error
        self._close_sessions(clients)

    def _close_sessions(self, clients: list[PooledClient]) -> None:
        now = time.monotonic()
        for client in clients:
            client.done = self._closed
            self._working += client.finish(now, CLOSE_WAIT_S)
        while self._working:
            self._pool.round(0.1)

    def _closed(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        self._working -= 1

    def _submit(self, now: float) -> None:
        while self._idle and not self._error and sum(self._sending.values()) < SENDING_BYTES_MAX:
            if (request := next(self._requests, None)) is None:
                return
            key, _, value = request.args
            if key.startswith(self._without):
                self.left_out += 1
                continue
            client = self._idle.pop()
            self._working += 1
            self._sending[client] = len(value)
            client.submit(request, now, self._timeout_s)

    def _done(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        self._working -= 1
        if outcome.error is None:
            self.written += 1
        elif isinstance(outcome.error, CompareFailed):
            self.present += 1
        elif self._error is None or outcome.error.executed:  # rather one that leaves the outcome open
            self._error = outcome.error
        del self._sending[client]
        self._idle.append(client)
        self._submit(now)


def _progress(tell: Tell, keys: int) -> Callable[[int], None]:
    """Returns a function that tells from time to time how far the work has got."""
    next_s = time.monotonic() + PROGRESS_S

    def progress(done: int) -> None:
        nonlocal next_s
        if time.monotonic() >= next_s:
            next_s = time.monotonic() + PROGRESS_S
            tell(f"{done:,} of {keys:,} keys")

    return progress
