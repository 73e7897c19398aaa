"""`foodctl backup --format etcd`: save all keys and leases at one revision as a snapshot that etcd restores.

Nothing is written until all keys are fetched (food/etcd_snapshot/writer.py). The backup can therefore restart after a
failover even when it writes to a pipe, and a slow reader of that pipe does not keep an export open.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from typing import IO, Any

from food.client.client import Client
from food.client.errors import FoodError
from food.client.users import Users
from food.etcd_snapshot.writer import Writer, writer_from_export
from food.foodctl.backups.save import atomic_create, cluster_id, open_export, retry_export
from food.foodctl.disk_space import guarded_stdout
from food.foodctl.interface import STANDARD_STREAM, make_client, print_result
from food.foodctl.messages import warn
from food.foodctl.progress import Progress
from food.shared.plurals import pluralize

OPEN = "the file has no users or roles: a cluster that is restored from it is open to every client that reaches it"
CLOSED = (
    "etcd cannot check food's passwords: if you restore the file there, only clients with certificates can log "
    "in until root sets new"
    " passwords. With --no-users, etcd runs without authentication instead"
)


def do_etcd_backup(options: argparse.Namespace) -> int:
    piped = options.file == STANDARD_STREAM
    if piped:
        options.output = "text"  # so that an error goes to standard error, and not into the file
        if sys.stdout is None or sys.stdout.isatty():
            raise ValueError(
                "cannot write to '-' (standard output), which is closed or a terminal: redirect it, or name a file"
            )
    with guarded_stdout() if piped else atomic_create(options.file) as file:
        with make_client(options) as client:
            writer, users = retry_export(lambda: _fetch(client, options), options.stale)
        with closing(writer):
            _write(writer, file)
    if users.enabled:
        warn(OPEN if options.no_users else CLOSED)
    revision, created = writer.revision - 1, datetime.now(UTC).isoformat(timespec="seconds")
    contents = f"{pluralize(writer.keys, 'key')} and {pluralize(len(writer.leases), 'lease')}"
    text = f"{contents} at revision {revision}, saved {created} for etcd"
    if piped:
        warn(text)
    else:
        print_result(
            options, text, {"revision": revision, "keys": writer.keys, "leases": len(writer.leases), "made": created}
        )
    return 0


def _fetch(client: Client, options: argparse.Namespace) -> tuple[Writer, Users]:
    """Read all keys and leases at one revision into an etcd snapshot writer. Return the writer and the users."""
    with open_export(client, options.stale) as (export, users), Progress("fetched", export.keys) as done:
        table = () if users.is_initial or options.no_users else users.for_loading()
        chunks = _with_progress(export.pieces, done)
        return writer_from_export(export.revision, export.keys, export.leases, chunks, table, cluster_id(client)), users


def _with_progress(chunks: Iterable[list[Any]], progress: Progress) -> Iterator[list[Any]]:
    for rows in chunks:
        yield rows
        progress.add(len(rows))


def _write(writer: Writer, file: IO[bytes]) -> None:
    try:
        with Progress("saved", writer.size(), "bytes") as progress:
            for chunk in writer.chunks():
                file.write(chunk)
                progress.add(len(chunk))
        file.flush()
    except BrokenPipeError:  # `main` would treat this as the normal end of `| head`
        raise FoodError(
            "the snapshot is incomplete: the program that reads foodctl's output has closed the pipe"
        ) from None
