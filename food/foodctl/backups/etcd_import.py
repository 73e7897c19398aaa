"""`foodctl restore` and `check-backup` for a snapshot of etcd. food/core/state/imports.py has the daemons' side.

Every step may be repeated. So after any interruption the same command sends everything again.
"""

from __future__ import annotations

import argparse
import os
import shutil
import stat
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Any

from food.client.client import Client
from food.client.errors import FoodError, OutcomeUnknown, Refused, Unavailable
from food.client.users import ROOT, SHARED
from food.conditions.refusals import Reason
from food.etcd_snapshot import reader
from food.etcd_snapshot.records import Row
from food.foodctl.backups import restore_plan as plan
from food.foodctl.backups import restore_steps
from food.foodctl.backups.etcd_contents import Contents
from food.foodctl.backups.file import json_field
from food.foodctl.disk_space import guarded_temporary_file
from food.foodctl.interface import REFUSED, argument_bytes, make_client, print_result
from food.foodctl.messages import warn
from food.foodctl.progress import MIB, Progress
from food.shared.blake2b_check import blake2b_error
from food.shared.codec import pack
from food.shared.plurals import pluralize
from food.shared.restore_leases import RESTORE_LEASES

CHUNK_BYTES, CHUNK_ITEMS = 256 * 1024, 4_000  # a piece ends with the row that reaches either
ROW_BYTES = 40  # of a packed row, besides its key and value
OBSTACLES_SHOWN = 20  # by `restore`

UNFINISHED = "the import is unfinished: run the same command again, or foodctl restore --give-up"
OPEN = (
    "users are off, so the cluster is open: every client that gets in can read and write every key."
    " foodctl auth enable turns them on"
)
IMPORTED_WITHOUT_USERS = (
    "this snapshot has been imported already, but without its users and roles, so the cluster is open: add them with"
    " foodctl user and foodctl role, or delete all keys and leases and restore again"
)
SHARED_IS_ROOT = (
    "users are on. The clients' shared key and the group food may still do everything:"
    " foodctl user revoke-role shared root ends that"
)


# --- The file ---


@contextmanager
def _contents(options: argparse.Namespace, file: IO[bytes], name: str) -> Iterator[tuple[Contents, float]]:
    """Checks the whole file. Also gives when it was made, as far as that is known."""
    if refusal := blake2b_error():
        raise Unavailable(refusal)
    with ExitStack() as stack:
        if not (file.seekable() and stat.S_ISREG(os.fstat(file.fileno()).st_mode)):
            file = _copied(file, name, stack.enter_context(guarded_temporary_file()))
        status = os.fstat(file.fileno())
        try:
            with Progress("checked", status.st_size, "bytes") as progress:
                snapshot = reader.read(file, name, False, lambda done, _: progress.add(done - progress.done))
            contents = Contents(
                snapshot, [*map(argument_bytes, options.without)], not options.no_users, not options.no_hash
            )
        except reader.InvalidSnapshot as error:
            raise Refused(str(error)) from None
        except MemoryError:
            raise Unavailable(f"out of memory: {name} was not checked: free memory, and try again") from None
        yield contents, status.st_mtime if snapshot.created_s is None else snapshot.created_s


def _copied(pipe: IO[bytes], name: str, copy: IO[bytes]) -> IO[bytes]:
    """A snapshot is a tree of pages, which cannot be read from front to back."""
    try:
        shutil.copyfileobj(pipe, copy)
        copy.seek(0)
    except OSError as error:
        with suppress(OSError):  # it fails again, which would hide this error
            copy.close()
        raise OSError(f"{name} cannot be copied to a temporary file: {error.strerror}; set TMPDIR") from None
    return copy


def check(options: argparse.Namespace, file: IO[bytes], name: str) -> int:
    with _contents(options, file, name) as (contents, _):
        snapshot, obstacles = contents.snapshot, contents.blockers
    users = f"{pluralize(len(snapshot.users), 'user')} and {pluralize(len(snapshot.roles), 'role')}"
    lines = [
        f"a snapshot of etcd: {pluralize(snapshot.keys, 'key')} at revision {snapshot.revision},"
        f" {pluralize(len(snapshot.leases), 'lease')}, {users}; users are {'on' if snapshot.auth_enabled else 'off'}",
        *([f"{pluralize(contents.skipped, 'key')} would be left out"] if options.without else []),
        f"it needs {contents.size / MIB:,.1f} MiB of the quota",
        *(["food cannot restore it:"] if obstacles else []),
        *(f"  {obstacle.text}" for obstacle in obstacles),
    ]
    fields = {
        "format": "etcd",
        "revision": snapshot.revision,
        "keys": snapshot.keys,
        "leases": len(snapshot.leases),
        "users": len(snapshot.users),
        "roles": len(snapshot.roles),
        "users_on": snapshot.auth_enabled,
        "left_out": contents.skipped,
        "size": contents.size,
        "obstacles": [{"text": text, **(json_field("key", key) if key else {})} for text, key in obstacles],
    }
    if obstacles:
        fields |= {"error": f"food cannot restore {name}: {obstacles[0].text}", "code": REFUSED}
    print_result(options, lines, fields)
    return REFUSED if obstacles else 0


# --- The import ---


def restore(options: argparse.Namespace, file: IO[bytes], name: str) -> int:
    if options.missing:
        raise ValueError(f"{name} is a snapshot of etcd, which only an empty cluster takes: leave out --missing")
    with _contents(options, file, name) as (contents, made_s):
        _require_fit(contents, name)
        with make_client(options) as client:
            present = client.users()
            loads = plan.loads_users(contents.users, present, in_use=False)
            _remove_lone_mark(client, contents)
            saved = plan.BackupOrigin(contents.snapshot.revision, made_s)
            had = _import(client, contents, plan.first_revision(saved, time.time(), options.above), loads)
    users = contents.users if loads else present
    has_users = not contents.users.empty and users == contents.users
    text = f"{pluralize(contents.keys, 'key')} and {pluralize(len(contents.leases), 'lease')} imported"
    fields = {"written": contents.keys - had, "present": had, "leases": len(contents.leases), "users_on": users.enabled}
    if has_users:
        text, fields = f"{text}, and the users and roles", fields | {"users": True}
    if options.without:
        text, fields = f"{text}, {contents.skipped:,} left out", fields | {"left_out": contents.skipped}
    print_result(options, text + (f"; an earlier run had brought {had:,} of the keys" if had else ""), fields)
    if not contents.users.empty and not has_users:
        warn(plan.KEPT)
    if not users.enabled or (loads and ROOT in users.users[SHARED].roles):
        warn(SHARED_IS_ROOT if users.enabled else OPEN)
    return 0


def _require_fit(contents: Contents, name: str) -> None:
    if texts := [obstacle.text for obstacle in contents.blockers[:OBSTACLES_SHOWN]]:
        more = len(contents.blockers) - len(texts)
        texts += [f"foodctl check-backup names {more:,} more"] if more else []
        raise Refused(f"{name} cannot be restored, and nothing was changed: {'; '.join(texts)}")


def _remove_lone_mark(client: Client, contents: Contents) -> None:
    """A restore of food's own backup has not got as far as a key, or its keys were deleted. Its mark would bar this."""
    with suppress(Refused):  # an import is under way
        leases = {*client.leases()}
        if leases and leases <= {*RESTORE_LEASES} - dict(contents.leases).keys() and not client.count():
            restore_steps.abort_restore(client)


def _import(client: Client, contents: Contents, revision: int, with_users: bool) -> int:
    """Returns how many keys the cluster had from an earlier run."""
    users = pack(contents.users.for_loading()) if with_users else b""
    announced = contents.keys, len(contents.leases), contents.bytes, revision, users
    try:
        had = client.import_step("begin", contents.name, *announced)
    except OutcomeUnknown as error:
        raise OutcomeUnknown(f"{error}: run the same command again") from None
    except Refused as error:
        if error.reason == Reason.IMPORTED:
            if with_users and client.users().empty:
                raise Refused(IMPORTED_WITHOUT_USERS) from None
            return contents.keys
        raise Refused(f"{error}, or use --no-users") if error.reason == Reason.PLAINTEXT else error from None
    with _telling(UNFINISHED):
        _send(client, contents)
        client.import_step("end", contents.name)
    return had


def _send(client: Client, contents: Contents) -> None:
    none = pack([])
    for at in range(0, len(contents.leases), CHUNK_ITEMS):
        client.import_step("rows", contents.name, pack(contents.leases[at : at + CHUNK_ITEMS]), none)
    with Progress("imported", contents.keys) as progress:
        for piece in _pieces(contents.rows()):
            client.import_step("rows", contents.name, none, pack(piece))
            progress.add(len(piece))


def _pieces(rows: Iterable[Row]) -> Iterator[list[Any]]:
    piece, size = list[Row](), 0
    for row in rows:
        piece.append(row)
        size += ROW_BYTES + len(row[0]) + len(row[1])
        if size >= CHUNK_BYTES or len(piece) >= CHUNK_ITEMS:
            yield piece
            piece, size = [], 0
    if piece:
        yield piece


@contextmanager
def _telling(remedy: str) -> Iterator[None]:
    """Whatever fails here leaves a cluster that serves nobody, and the operator must know that."""
    try:
        yield
    except KeyboardInterrupt:
        warn(remedy)
        raise
    except (Unavailable, OutcomeUnknown) as error:  # the first would mean that nothing was changed
        raise OutcomeUnknown(f"{error}; {remedy}") from None
    except (FoodError, OSError, reader.InvalidSnapshot) as error:
        interference = Reason.IMPORTED, Reason.NO_IMPORT, Reason.GIVING_UP, Reason.OTHER_IMPORT
        if isinstance(error, Refused) and error.reason in interference:
            raise  # another foodctl has interfered
        raise Refused(f"{error}; {remedy}") from None


def abort_import(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        try:
            left = client.import_step("give_up")
        except Refused as error:
            if error.reason != Reason.NO_IMPORT or not restore_steps.abort_restore(client):
                raise
            print_result(options, "the restore was given up: the keys that it has written stay", {"given_up": True})
            return 0
        with (
            _telling("the import is not quite given up: run the same command again"),
            Progress("deleted", left) as done,
        ):
            while left:
                before, left = left, client.import_step("give_up")
                done.add(before - left)
    print_result(options, "the import was given up: the cluster is empty, and serves again", {"given_up": True})
    return 0
