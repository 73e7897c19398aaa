"""`foodctl restore` for a backup in food's format, without --replace.

Into an empty cluster, it is an import (import_steps.py). The keys get a new revision, except those with a lease: their
revisions are the order of a lock's waiters, and its holder's fencing token.

With --missing, it is a series of ordinary writes, each of which puts a key only if that is absent. So no key is ever
overwritten, and the cluster keeps serving. Keys with a lease are left out, because they would revive dead locks.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import IO, Any

from food.client.client import Client
from food.client.errors import FoodError, OutcomeUnknown, ProtocolError, Unavailable
from food.client.retry import Request
from food.client.users import NO_USERS
from food.foodctl.backups import import_steps, restore_markers
from food.foodctl.backups import restore_plan as plan
from food.foodctl.backups.file import Pair, SavedKey
from food.foodctl.backups.save import VerifiedBackup, verified_backup, without_leased
from food.foodctl.interface import make_client, print_result
from food.foodctl.messages import warn
from food.foodctl.progress import Progress
from food.shared.plurals import pluralize

BATCH_KEYS = 64  # per transaction of --missing: the servers keep no more results for a retry
IF_RESTORED = "this backup has already been restored completely, and no key has changed since: nothing is left to do"
IF_NOT_EMPTY = (
    "To add only the missing keys, use --missing. To undo all later writes, use --replace. Both leave out the backup's"
    " users, roles and keys with a lease"
)


class _Sizes:
    """A counter of the keys to restore, and of the bytes of those keys and their values."""

    def __init__(self) -> None:
        self.bytes = self.leased_keys = self.leased_bytes = 0

    def add(self, chunk: list[SavedKey]) -> None:
        self.bytes += sum([len(key) + len(value) for key, value, _ in chunk])
        leased_sizes = [len(key) + len(value) for key, value, leased in chunk if leased]
        self.leased_keys += len(leased_sizes)
        self.leased_bytes += sum(leased_sizes)


def restore(options: argparse.Namespace, file: IO[bytes], name: str) -> int:
    """Verify a backup, restore it, and print the result."""
    sizes = _Sizes()
    with verified_backup(file, name, options.without, sizes.add) as backup, make_client(options) as client:
        markers = restore_markers.of_backup(client, backup.header)
        if options.missing or (markers and client.count()):
            _add_missing(options, client, backup, sizes, markers)
        else:
            _import(options, client, backup, sizes)
    return 0


def _first_revision(backup: VerifiedBackup, above: int) -> int:
    return plan.first_revision(plan.BackupOrigin(backup.header.revision, backup.header.created_s), time.time(), above)


# --- Into an empty cluster ---


def _import(options: argparse.Namespace, client: Client, backup: VerifiedBackup, sizes: _Sizes) -> None:
    present = client.users()
    # An emptied cluster may be ahead of the clock, and no key may get a revision that its clients have seen.
    primary = client.status().primary
    revision = _first_revision(backup, max(options.above, (primary and primary.revision) or 0))
    new_fields = revision - 1, revision - 1, 1, 0  # revision, created, version and lease

    def rows() -> Iterator[Sequence[Any]]:
        for chunk in backup.chunks():
            yield from [(key, value, *(leased or new_fields)) for key, value, leased in chunk]

    source = import_steps.Source(
        name=backup.name,
        keys=backup.keys,
        size=sizes.bytes,
        leases=[*backup.leases.items()],
        users=NO_USERS if options.no_users else backup.users,
        revision=revision,
        rows=rows,
        if_not_empty=IF_NOT_EMPTY,
        if_imported=IF_RESTORED,
    )
    done = import_steps.run(client, source, present)
    contents, fields = pluralize(backup.keys, "key"), {}
    if backup.leases:
        contents += f" and {pluralize(len(backup.leases), 'lease')}"
        fields["leases"] = len(backup.leases)
    import_steps.report(options, source, done, f"{contents} written", fields, backup.header.keys - backup.keys)


# --- Into a cluster that keeps serving ---


def _add_missing(
    options: argparse.Namespace,
    client: Client,
    backup: VerifiedBackup,
    sizes: _Sizes,
    markers: restore_markers.Markers | None,
) -> None:
    """Write the backup's keys that the cluster lacks. That also finishes the restore that has left `markers`."""
    wanted = NO_USERS if options.no_users else backup.users
    present = client.users()
    plan.loads_users(wanted, present, in_use=True)  # refuses to leave protected keys unprotected
    keys = backup.keys - sizes.leased_keys
    _require_space(client, backup, sizes.bytes - sizes.leased_bytes + plan.KEY_BYTES * keys)

    client.raise_revision(_first_revision(backup, options.above))
    written = 0
    try:
        with Progress("restored", keys) as progress:
            for batch in import_steps.in_chunks(_unleased(backup), BATCH_KEYS):
                written += _put_absent(client, batch)
                progress.add(len(batch))
        if markers:
            present = restore_markers.finish(client, markers, backup.users)
    except (Unavailable, OutcomeUnknown) as error:  # Unavailable would wrongly say that nothing was changed
        raise OutcomeUnknown(f"{error}; {_how_to_finish(written)}") from None
    except (FoodError, OSError, KeyboardInterrupt):
        warn(_how_to_finish(written))
        raise

    left_out = backup.header.keys - keys
    text = f"{pluralize(written, 'key')} written"
    text += f", {keys - written:,} already existed" if written < keys else ""
    fields = {"written": written, "present": keys - written}
    if options.without or left_out:
        fields |= {"left_out": left_out, "leased": sizes.leased_keys}
    print_result(options, text + plan.describe_left_out(left_out, sizes.leased_keys), fields)
    if not wanted.is_initial and present != wanted:
        warn(plan.NOT_RECREATED if present.empty else plan.KEPT)


def _how_to_finish(written: int) -> str:
    return f"{pluralize(written, 'key')} written: run the same command again to finish"


def _unleased(backup: VerifiedBackup) -> Iterable[Pair]:
    return chain.from_iterable(map(without_leased, backup.chunks()))


def _require_space(client: Client, backup: VerifiedBackup, size: int) -> None:
    """Raise Refused if the missing keys would exceed the quota. `size` is what they need if all are missing."""
    primary = client.status().primary
    usage = primary.usage if primary else None
    if not plan.fits(size, usage):
        present = {item.key for item in client.items(keys_only=True)}
        size -= sum(plan.KEY_BYTES + len(key) + len(value) for key, value in _unleased(backup) if key in present)
    plan.require_space(size, usage)


def _put_absent(client: Client, batch: list[Pair]) -> int:
    """Put each key of the batch that is absent, in one transaction, and return how many those were."""
    puts = [["txn", [["created", "=", 0, key]], [["put", key, value, 0]], []] for key, value in batch]
    match client._run(Request("w", "txn", ([], puts, []))):
        case [int(), True, [*each]] if len(each) == len(batch) and all(type(one) is list and one for one in each):
            return sum(one[0] is True for one in each)
    raise ProtocolError("malformed reply from the primary to a restore transaction: expected a revision and results")
