"""`foodctl backup`, `check-backup` and `restore`: all keys at one revision, in a file of text.

The file has one JSON object a line: first what the file is, then each key as `foodctl list --output json` shows it, and
last the checksum of all lines before.
"""

from __future__ import annotations

import base64
import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import blake2b
from typing import IO, Any, NamedTuple

from food.client.client import Client
from food.client.errors import CompareFailed, FoodError, OutcomeUnknown, Refused, Unavailable
from food.client.keys import Export
from food.client.retry import Outcome, Request
from food.foodctl.client_pool import ClientPool, PooledClient
from food.shared.hashing import hash_refusal

KIND = "food backup 1"
FIRST_LINE_BYTES_MAX = 1_000
TRIES_MAX = 3  # a backup begins again if the primary changes
CLIENTS = 64  # that write during a restore
PROGRESS_S = 5.0  # between two reports of it
CLOSE_WAIT_S = 5.0
# A restored cluster's revisions begin above all that clients may have seen since the backup: WRITES_S_MAX for each
# second, and RAISED_BY for what an operator's command `survive` added. So no client sees a revision twice, even if the
# same backup is restored again.
WRITES_S_MAX, RAISED_BY = 100_000, 10**10

Tell = Callable[[str], None]


class BadBackup(FoodError):
    """The file is no backup, or a damaged one."""


class About(NamedTuple):
    """The first line of a backup."""

    revision: int
    keys: int
    made: str


def named(name: str, data: bytes) -> dict[str, str]:
    """{name: text}, or {name_base64: …} for bytes that are no text."""
    try:
        return {name: data.decode("utf-8")}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def _data(row: dict[str, str], name: str) -> bytes:
    """What `named` was given."""
    return row[name].encode() if name in row else base64.b64decode(row[f"{name}_base64"])


def _require_hash() -> None:
    """Raises Unavailable, which says nothing about the file."""
    if refusal := hash_refusal():
        raise Unavailable(refusal)


# --- Backup ---


def save(client: Client, path: str, tell: Tell, stale: bool = False) -> About:
    """Writes a new file, which gets its name once it is whole: part of a backup must not look like one.

    `stale`: without a primary, what the only node that answers has.
    """
    _require_hash()
    if os.path.lexists(path):
        raise FileExistsError(f"{path} exists already, and a backup replaces nothing: choose another name")
    part = f"{path}.part-{os.getpid()}"  # stays only if this process is killed
    with open(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        try:
            about = _write(_stale(client), file, tell) if stale else _save(client, file, tell)
            _rename(part, path)
        finally:  # also if somebody interrupts it
            with suppress(FileNotFoundError):
                os.unlink(part)
    _sync_directory(path)
    return about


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
            return _write(client.export(), file, tell)
        except Refused as error:
            tell(str(error))
            file.seek(0)
            file.truncate()
    return _write(client.export(), file, tell)


def _write(snapshot: Export, file: IO[bytes], tell: Tell) -> About:
    about = About(snapshot.revision, snapshot.keys, datetime.now(UTC).isoformat(timespec="seconds"))
    checksum, written = blake2b(digest_size=16), 0
    progress = _progress(tell, about.keys)

    def write(line: dict[str, Any]) -> None:
        data = json.dumps(line, ensure_ascii=False).encode() + b"\n"  # so that grep finds every key
        checksum.update(data)
        file.write(data)

    write({"kind": KIND, **about._asdict()})
    for item in snapshot.items:
        write({**named("key", item.key), **named("value", item.value), "revision": item.revision})
        written += 1
        progress(written)
    if written != about.keys:
        raise FoodError(f"the primary gave {written} keys and had announced {about.keys}")
    file.write(_last_line(checksum.hexdigest()))
    file.flush()
    os.fsync(file.fileno())
    return about


def _last_line(checksum: str) -> bytes:
    return json.dumps({"checksum": checksum}).encode() + b"\n"


# --- Check ---


def check(file: IO[bytes]) -> About:
    """Reads the whole file. Raises BadBackup if a byte is wrong or missing, Unavailable if this machine cannot tell."""
    _require_hash()
    try:
        return _check(file)
    except MemoryError:
        raise Unavailable(f"out of memory: {file.name} was not checked: free memory, and try again") from None


def _check(file: IO[bytes]) -> About:
    line = file.readline(FIRST_LINE_BYTES_MAX)
    about = _about(file.name, line)
    checksum, lines = blake2b(digest_size=16), 0
    for following in file:
        checksum.update(line)
        line = following
        lines += 1
    if line != _last_line(checksum.hexdigest()) or lines != about.keys + 1:
        raise BadBackup(f"{file.name} is damaged or not whole: its checksum does not fit")
    return about


def _about(path: str, line: bytes) -> About:
    try:
        match json.loads(line):
            case {"kind": str(kind), "revision": int(revision), "keys": int(keys), "made": str(made)} if kind == KIND:
                return About(revision, keys, made)
    except (ValueError, RecursionError):
        pass
    raise BadBackup(f'{path} is no backup: its first line does not say "{KIND}"')


# --- Restore ---


def prepare(client: Client, about: About, missing: bool) -> None:
    """Makes sure that the cluster is empty, unless only what is missing is to be added. Raises its revision."""
    keys = client.count()
    if keys and not missing:
        raise Refused(
            f"the cluster has {keys} keys: a backup is restored into an empty one. To add only the keys that it lacks, "
            "or to finish a restore that was interrupted: --missing"
        )
    since_s = (datetime.now(UTC) - datetime.fromisoformat(about.made)).total_seconds()
    client.raise_revision(about.revision + RAISED_BY + WRITES_S_MAX * max(0, round(since_s)))


class Restore:
    """Writes all keys of a backup with many clients at once. A key that exists is left as it is."""

    def __init__(self, pool: ClientPool, file: IO[bytes], about: About, timeout_s: float, tell: Tell):
        self.written = self.present = 0
        self._pool = pool
        self._requests = _requests(file, about.keys)
        self._timeout_s = timeout_s
        self._progress = _progress(tell, about.keys)
        self._error: FoodError | None = None
        self._working = 0  # clients with a request under way

    def run(self) -> None:
        """Raises the first error, after the other clients' writes have ended."""
        clients = [self._pool.add(self._done) for _ in range(CLIENTS)]
        for client in clients:
            self._submit_next(client, time.monotonic())
        while self._working:
            self._pool.round(0.1)
            self._progress(self.written + self.present)
        if isinstance(self._error, Unavailable) and self.written:  # which would mean that nothing was changed
            raise OutcomeUnknown(f"{self._error}; {self.written:,} keys were written: go on with --missing")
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

    def _submit_next(self, client: PooledClient, now: float) -> None:
        request = None if self._error else next(self._requests, None)
        if request:
            self._working += 1
            client.submit(request, now, self._timeout_s)

    def _done(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        self._working -= 1
        if outcome.error is None:
            self.written += 1
        elif isinstance(outcome.error, CompareFailed):
            self.present += 1
        elif self._error is None or outcome.error.executed:  # rather one that leaves the outcome open
            self._error = outcome.error
        self._submit_next(client, now)


def _requests(file: IO[bytes], keys: int) -> Iterator[Request]:
    file.seek(0)
    file.readline()
    for _ in range(keys):
        row = json.loads(file.readline())
        yield Request("w", "cas", (_data(row, "key"), 0, _data(row, "value")))


def _progress(tell: Tell, keys: int) -> Callable[[int], None]:
    """Returns a function that tells from time to time how far the work has got."""
    next_s = time.monotonic() + PROGRESS_S

    def progress(done: int) -> None:
        nonlocal next_s
        if time.monotonic() >= next_s:
            next_s = time.monotonic() + PROGRESS_S
            tell(f"{done:,} of {keys:,} keys")

    return progress
