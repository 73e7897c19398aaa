"""The keys that `foodctl restore --replace` loads, from a verified file of either format."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from itertools import chain
from typing import IO, Any, NamedTuple

from food.client.client import Client
from food.client.errors import Refused
from food.etcd_snapshot.reader import InvalidSnapshot
from food.foodctl.backups import etcd_import
from food.foodctl.backups.file import Pair, SavedKey
from food.foodctl.backups.restore_plan import BackupOrigin
from food.foodctl.backups.save import open_export, verified_backup, without_leased


class Totals(NamedTuple):
    """The digest, number and size of a sequence of keys. They do not depend on the file's format."""

    name: str
    keys: int
    size: int  # bytes of keys and values


class Tally:
    """A counter that computes the `Totals` of keys as they pass."""

    def __init__(self) -> None:
        self._digest, self._keys, self._size = sha256(), 0, 0

    def add(self, rows: Iterable[Sequence[Any]]) -> None:
        """Count rows that begin with a key and its value."""
        for key, value, *_ in rows:
            self._digest.update(b"%d %d %b%b" % (len(key), len(value), key, value))
            self._keys += 1
            self._size += len(key) + len(value)

    def add_unleased(self, chunk: list[SavedKey]) -> None:
        """Count those of a backup's keys that have no lease."""
        self.add(without_leased(chunk))

    @property
    def totals(self) -> Totals:
        return Totals(self._digest.hexdigest(), self._keys, self._size)


class Source(NamedTuple):
    """A file that was read and verified completely, and the keys to load from it."""

    name: str
    totals: Totals
    left_out: int  # the file's other keys: those that --without excludes, and those with a lease
    leased: int  # how many of those are left out only because they have a lease
    origin: BackupOrigin
    is_protected: bool  # authentication was enabled when it was saved
    pairs: Callable[[], Iterable[Pair]]  # reads the file again


def is_loaded(client: Client, source: Source) -> bool:
    """Return whether the cluster has exactly the source's keys and values, apart from the keys that have a lease."""
    with open_export(client) as (export, _):
        digests = {
            key: None if lease else sha256(value).digest() for rows in export.pieces for key, value, *_, lease in rows
        }
    for key, value in source.pairs():
        if key not in digests or digests.pop(key) not in (None, sha256(value).digest()):
            return False
    return not any(digests.values())


@contextmanager
def open_backup(file: IO[bytes], name: str, without: Sequence[str] = ()) -> Iterator[Source]:
    """Verify a backup in food's format, and yield its keys that have no lease and no prefix in `without`."""
    tally = Tally()
    with verified_backup(file, name, without, tally.add_unleased) as backup:

        def pairs() -> Iterator[Pair]:
            return chain.from_iterable(map(without_leased, backup.chunks()))

        header, totals = backup.header, tally.totals
        origin = BackupOrigin(header.revision, header.created_s)
        leased = backup.keys - totals.keys
        yield Source(name, totals, header.keys - totals.keys, leased, origin, backup.users.enabled, pairs)


@contextmanager
def open_snapshot(options: argparse.Namespace, file: IO[bytes], name: str) -> Iterator[Source]:
    """Verify an etcd snapshot, and yield its keys that have no lease and that --without does not exclude."""
    with etcd_import.open_contents(options, file, name, only_keys=True) as (contents, created_s):
        etcd_import.require_importable(contents, name)

        def pairs() -> Iterator[Pair]:
            try:
                yield from ((row[0], row[1]) for row in contents.rows())
            except InvalidSnapshot as error:
                raise Refused(str(error)) from None

        snapshot, tally = contents.snapshot, Tally()
        tally.add(pairs())
        origin = BackupOrigin(snapshot.revision, created_s)
        yield Source(
            name, tally.totals, contents.skipped, contents.skipped_leased, origin, snapshot.auth_enabled, pairs
        )
