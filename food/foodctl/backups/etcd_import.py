"""`foodctl restore` and `check-backup` for etcd snapshots. The daemon's side is in food/core/state/imports.py.

Every step is idempotent, so after an interruption the same command simply sends everything again.
"""

from __future__ import annotations

import argparse
import os
import shutil
import stat
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import IO, Any

from food.client.client import Client
from food.client.errors import FoodError, OutcomeUnknown, Refused, Unavailable
from food.client.users import Users
from food.conditions.refusals import Reason
from food.etcd_snapshot import reader
from food.foodctl.backups import restore_plan as plan
from food.foodctl.backups import restore_steps
from food.foodctl.backups.etcd_contents import Contents
from food.foodctl.backups.file import json_field
from food.foodctl.backups.save import explain_copy_errors, require_hash
from food.foodctl.disk_space import guarded_temporary_file
from food.foodctl.interface import REFUSED, after_change, argument_bytes, make_client, print_result
from food.foodctl.messages import warn
from food.foodctl.progress import MIB, Progress
from food.foodctl.shared_user import report_shared_user
from food.shared.plurals import pluralize
from food.shared.wire.codec import pack
from food.shared.wire.restore_leases import RESTORE_LEASES

CHUNK_BYTES, CHUNK_ITEMS = 256 * 1024, 4_000  # a chunk ends with the row that reaches either limit
ROW_BYTES = 40  # of a packed row, besides its key and value
BLOCKERS_SHOWN = 20  # blockers that `restore` lists in its error

UNFINISHED = "the import is unfinished: run the same command again, or foodctl restore --give-up"
ABORTED_OTHER = "an earlier, unfinished restore was aborted, but the import has not begun: run the same command again"
REPLACE_OMITS = (
    "--replace accepts a cluster that has keys, but leaves out the snapshot's users, roles and keys with a lease, such"
    " as Patroni's leader key"
)
OPEN = (
    "authentication is disabled, so the cluster is open: every client that connects can read and write every key."
    " foodctl auth enable restricts access"
)
IMPORTED_WITHOUT_USERS = (
    "this snapshot has been imported already, but without its users and roles, so the cluster is open: add them with"
    " foodctl user and foodctl role, or delete all keys and leases and restore again"
)


# --- The file ---


@contextmanager
def open_contents(
    options: argparse.Namespace, file: IO[bytes], name: str, only_keys: bool = False
) -> Iterator[tuple[Contents, float]]:
    """Verify an etcd snapshot, and yield what it would import and its creation time (else the file's mtime).

    With `only_keys`, leave out its users, its leases and their keys.
    """
    require_hash()
    with ExitStack() as stack:
        if not (file.seekable() and stat.S_ISREG(os.fstat(file.fileno()).st_mode)):
            # A snapshot is a B+tree, and cannot be read sequentially.
            pipe, file = file, stack.enter_context(guarded_temporary_file())
            with explain_copy_errors(name, file):
                shutil.copyfileobj(pipe, file)
                file.seek(0)
        status = os.fstat(file.fileno())
        try:
            with Progress("checked", status.st_size, "bytes") as progress:
                snapshot = reader.read(file, name, lambda done, _: progress.add(done - progress.done))
            without, with_users = [*map(argument_bytes, options.without)], not (options.no_users or only_keys)
            contents = Contents(snapshot, without, with_users, not options.no_hash, with_leases=not only_keys)
        except reader.InvalidSnapshot as error:
            raise Refused(str(error)) from None
        except MemoryError:
            raise Unavailable(
                f"out of memory: the backup in {name} was not checked: free memory, and try again"
            ) from None
        yield contents, status.st_mtime if snapshot.created_s is None else snapshot.created_s


def check(options: argparse.Namespace, file: IO[bytes], name: str) -> int:
    with open_contents(options, file, name) as (contents, _):
        snapshot, blockers = contents.snapshot, contents.blockers
    users = f"{pluralize(len(snapshot.users), 'user')} and {pluralize(len(snapshot.roles), 'role')}"
    lines = [
        f"a snapshot of etcd: {pluralize(snapshot.keys, 'key')} at revision {snapshot.revision},"
        f" {pluralize(len(snapshot.leases), 'lease')}, {users};"
        f" authentication is {'enabled' if snapshot.auth_enabled else 'disabled'}",
        *([f"{pluralize(contents.skipped, 'key')} would be left out"] if options.without else []),
        f"restoring it needs {contents.size / MIB:,.1f} MiB of the quota",
        *(["food cannot restore it:"] if blockers else []),
        *(f"  {blocker.text}" for blocker in blockers),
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
        "obstacles": [{"text": text, **(json_field("key", key) if key else {})} for text, key in blockers],
    }
    if blockers:
        fields |= {"error": f"food cannot restore {name}: {blockers[0].text}", "code": REFUSED}
    print_result(options, lines, fields)
    return REFUSED if blockers else 0


# --- The import ---


def restore(options: argparse.Namespace, file: IO[bytes], name: str) -> int:
    if options.missing:
        raise ValueError(
            f"{name} is a snapshot of etcd, whose keys cannot be added to others: leave out --missing. {REPLACE_OMITS}"
        )
    with open_contents(options, file, name) as (contents, created_at_s):
        require_importable(contents, name)
        with make_client(options) as client:
            present = client.users()
            wanted = contents.users_for(present)
            loads = plan.loads_users(wanted, present, in_use=False)
            has_aborted = _remove_stale_marker(client, contents)
            saved = plan.BackupOrigin(contents.snapshot.revision, created_at_s)
            revision = plan.first_revision(saved, time.time(), options.above)
            with after_change(ABORTED_OTHER) if has_aborted else nullcontext():
                already_imported = _import(client, contents, revision, wanted if loads else None)
    users = wanted if loads else present
    has_users = not wanted.is_initial and users == wanted
    text = f"{pluralize(contents.keys, 'key')} and {pluralize(len(contents.leases), 'lease')} imported"
    fields = {
        "written": contents.keys - already_imported,
        "present": already_imported,
        "leases": len(contents.leases),
        "users_on": users.enabled,
    }
    if has_users:
        text, fields = f"{text}, and the users and roles", fields | {"users": True}
    if options.without:
        text, fields = f"{text}, {contents.skipped:,} left out", fields | {"left_out": contents.skipped}
    print_result(
        options,
        text + (f"; an earlier run had imported {already_imported:,} of the keys" if already_imported else ""),
        fields,
    )
    if not wanted.is_initial and not has_users:
        warn(plan.KEPT)
    if users.enabled:
        report_shared_user(present, users)
    else:
        warn(OPEN)
    return 0


def require_importable(contents: Contents, name: str) -> None:
    if texts := [blocker.text for blocker in contents.blockers[:BLOCKERS_SHOWN]]:
        more = len(contents.blockers) - len(texts)
        texts += [f"foodctl check-backup names {more:,} more"] if more else []
        raise Refused(f"{name} cannot be restored, and nothing was changed: {'; '.join(texts)}")


def _remove_stale_marker(client: Client, contents: Contents) -> bool:
    """Abort an unfinished restore of a food backup that has left only its marker leases. Return whether it did.

    These leases record that a restore is in progress, and would block the import, which needs an empty cluster. They
    remain if that restore stopped before its first key, or if its keys were deleted.
    """
    with suppress(Refused):  # an import is in progress
        leases = {*client.leases()}
        if leases and leases <= {*RESTORE_LEASES} - dict(contents.leases).keys() and not client.count():
            return restore_steps.abort_restore(client)
    return False


def _import(client: Client, contents: Contents, revision: int, users: Users | None) -> int:
    """Import the snapshot, and return how many of its keys the cluster already had from an earlier run."""
    packed_users = pack(users.for_loading()) if users else b""
    announced = contents.keys, len(contents.leases), contents.bytes, revision, packed_users
    try:
        already_imported = client.import_step("begin", contents.name, *announced)
    except OutcomeUnknown as error:
        raise OutcomeUnknown(
            f"{error}: it is unknown whether the restore began, so run the same command again"
        ) from None
    except Refused as error:
        if error.reason == Reason.IMPORTED:
            if users and not users.empty and client.users().empty:
                raise Refused(IMPORTED_WITHOUT_USERS) from None
            return contents.keys
        if error.reason == Reason.NOT_EMPTY:
            raise Refused(f"{error}. To migrate from etcd, empty the cluster first. {REPLACE_OMITS}") from None
        raise Refused(f"{error}, or use --no-users") if error.reason == Reason.PLAINTEXT else error from None
    with _with_remedy(UNFINISHED):
        _send(client, contents)
        client.import_step("end", contents.name)
    return already_imported


def _send(client: Client, contents: Contents) -> None:
    none = pack([])
    for at in range(0, len(contents.leases), CHUNK_ITEMS):
        client.import_step("rows", contents.name, pack(contents.leases[at : at + CHUNK_ITEMS]), none)
    with Progress("imported", contents.keys) as progress:
        for chunk in in_chunks(contents.rows()):
            client.import_step("rows", contents.name, none, pack(chunk))
            progress.add(len(chunk))


def in_chunks(rows: Iterable[Sequence[Any]]) -> Iterator[list[Any]]:
    """Group rows that begin with a key and its value into lists that each fit into one command."""
    chunk, size = list[Any](), 0
    for row in rows:
        chunk.append(row)
        size += ROW_BYTES + len(row[0]) + len(row[1])
        if size >= CHUNK_BYTES or len(chunk) >= CHUNK_ITEMS:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk


@contextmanager
def _with_remedy(remedy: str) -> Iterator[None]:
    """Add the text `remedy` to an error in the block, or print it on Ctrl-C.

    A timeout becomes OutcomeUnknown. A refusal that another foodctl's import or abort has caused is left unchanged.
    An interrupted import leaves a cluster that serves no requests, so the operator must learn how to continue.
    """
    try:
        yield
    except KeyboardInterrupt:
        warn(remedy)
        raise
    except (Unavailable, OutcomeUnknown) as error:  # Unavailable would wrongly say that nothing was changed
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
            print_result(options, "the restore was aborted: the keys that it has written remain", {"given_up": True})
            return 0
        with (
            _with_remedy("the import is only partly aborted: run the same command again"),
            Progress("deleted", left) as done,
        ):
            while left:
                before, left = left, client.import_step("give_up")
                done.add(before - left)
    print_result(options, "the import was aborted: the cluster is empty, and serves again", {"given_up": True})
    return 0
