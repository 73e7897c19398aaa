"""`foodctl restore --prefix`: make the keys with one prefix equal to those of a file, or of an earlier revision.

These are ordinary writes, so the cluster keeps serving, and the keys get new revisions and versions.

Invariants:
- No key outside the prefix changes, and none that has a lease in the source or in the cluster.
- Only what the plan has counted is overwritten or deleted: each write compares the key's revision.
- Before the first write, the prefix's current keys are in a durable file, with which the same command goes back.
- An interrupted run can be finished. Its writes may push its revision out of the history, so that is saved, too.
- The last line undoes the whole restore, including the unfinished runs that this one has continued.
- Success means that every difference in the plan was written.
"""

from __future__ import annotations

import argparse
import os
import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from hashlib import sha256
from itertools import chain, islice
from typing import IO, Any, NamedTuple

from food.client.client import Client
from food.client.conditions import Condition
from food.client.errors import Compacted, FoodError, OutcomeUnknown, Refused
from food.client.retry import REQUEST_BYTES_MAX, TXN_PARTS_MAX
from food.client.text import display_text
from food.client.transaction import Delete, Put
from food.foodctl.backups import restore_plan as plan
from food.foodctl.backups.replace_saved import SavedFile, mark_unfinished, unmark_unfinished
from food.foodctl.backups.source import (
    Source,
    open_backup,
    open_revision,
    read_spool,
    warn_if_foreign,
    warn_if_in_history,
    write_spool,
)
from food.foodctl.disk_space import guarded_temporary_file
from food.foodctl.interface import COMPARE, argument_bytes, confirm, make_client, print_result, report_error
from food.foodctl.messages import warn
from food.foodctl.notices import announce_partial_restore
from food.foodctl.progress import Progress
from food.shared.plurals import pluralize

WRITE_BYTES = 48  # of a write and its comparison in a request, besides the value and twice the key
# Copies of the daemon's limit for the rows that one transaction examines, and of a row's size besides its value.
EXAMINED_BYTES_MAX, ROW_BYTES = 32 * 1024 * 1024, 40


class Write(NamedTuple):
    """The put or the deletion of one key, and that key's state when the plan was made."""

    key: bytes
    value: bytes | None  # None deletes the key
    revision: int = 0  # 0 if it is absent
    former_bytes: int = 0  # of its value


class Difference:
    """The writes that make the keys of `current` equal to those of `source`. Their values wait in the file `spool`."""

    def __init__(self, options: argparse.Namespace, source: Source, current: Source, spool: IO[bytes]):
        self.counts = Counter(added=0, changed=0, deleted=0, leased=0)
        self.added_bytes = 0  # the most that the puts add to the store, as the quota counts it
        self.freed_bytes = 0  # by the deletions
        self.preparations: set[str] = set()  # of the applications that have keys in the scope
        self._spool = spool
        self._deletions: list[Write] = []
        scope = plan.Scope.of(options)
        # Values are kept as digests, because they need not fit into memory.
        unmatched = {
            key: (Write(key, None, revision, len(value)), sha256(value).digest(), lease)
            for key, value, revision, _, _, lease in self._examine(current, scope)
        }
        for key, value, *_, lease in self._examine(source, scope):
            former, digest, former_lease = unmatched.pop(key, (Write(key, None), b"", 0))
            if lease or former_lease:
                self.counts["leased"] += 1
            elif digest != sha256(value).digest() and not (options.missing and former.revision):
                self._put(former._replace(value=value))
        for former, _, former_lease in () if options.missing else unmatched.values():
            if former_lease:
                self.counts["leased"] += 1
            else:
                self._delete(former)

    def _examine(self, source: Source, scope: plan.Scope) -> Iterator[Sequence[Any]]:
        """Yield the rows within the scope, and add what their applications need to `preparations`."""
        for row in source.rows():
            key, value, *_ = row
            if scope.has(key):
                if preparation := plan.preparation_for(key, value):
                    self.preparations.add(preparation)
                yield row

    def _put(self, write: Write) -> None:
        assert write.value is not None
        write_spool(self._spool, [write])
        if write.revision:
            self.counts["changed"] += 1
            self.added_bytes += max(0, len(write.value) - write.former_bytes)
        else:
            self.counts["added"] += 1
            self.added_bytes += plan.KEY_BYTES + len(write.key) + len(write.value)

    def _delete(self, write: Write) -> None:
        self._deletions.append(write)
        self.counts["deleted"] += 1
        self.freed_bytes += plan.KEY_BYTES + len(write.key) + write.former_bytes

    @property
    def writes(self) -> int:
        return self.counts.total() - self.counts["leased"]

    @property
    def is_atomic(self) -> bool:
        return len([*islice(self.batches(), 2)]) < 2

    def batches(self) -> Iterator[list[Write]]:
        """Yield the writes in lists that each fill a transaction. Deletions come first, because they free space."""
        batch: list[Write] = []
        request_bytes = examined_bytes = 0
        for write in chain(self._deletions, map(Write._make, read_spool(self._spool))):
            sent = WRITE_BYTES + 2 * len(write.key) + len(write.value or b"")
            examined = ROW_BYTES + write.former_bytes
            is_too_large = request_bytes + sent > REQUEST_BYTES_MAX or examined_bytes + examined > EXAMINED_BYTES_MAX
            if is_too_large or len(batch) == TXN_PARTS_MAX:
                yield batch
                batch = []
                request_bytes = examined_bytes = 0
            batch.append(write)
            request_bytes += sent
            examined_bytes += examined
        if batch:
            yield batch


def from_file(options: argparse.Namespace, source: Source) -> int:
    """Restore a prefix from a verified file, and print the result."""
    with make_client(options) as client:
        if source.is_protected and not (options.no_users or client.users_on()):
            raise Refused(plan.IN_USE)
        if options.missing:
            warn_if_in_history(client, source, options.prefix)
        code = _restore(options, client, source, SavedFile(client))
    if not code and not options.missing:
        unmark_unfinished(options.file)  # if this was the undo of an unfinished run
    return code


def from_history(options: argparse.Namespace) -> int:
    """Restore a prefix from the revision `options.rev`, and print the result."""
    with make_client(options) as client, ExitStack() as stack:
        files = SavedFile(client)
        kept_path = files.source_path(options.prefix, options.rev)
        if os.path.exists(kept_path):  # an interrupted or partial run has left it
            whole_prefix = plan.Scope(argument_bytes(options.prefix))
            file = stack.enter_context(open(kept_path, "rb"))
            source = stack.enter_context(open_backup(file, kept_path, whole_prefix, only_keys=True))
        else:
            try:
                source = stack.enter_context(open_revision(client, options.prefix, options.rev))
            except Compacted as error:
                command = _command(options, "FILE")
                raise Refused(
                    f"{error}. For older keys, use a backup: {command}. Each node has its nightly backups in"
                    " /var/backups/food-nightly by default"
                ) from None
        code = _restore(options, client, source, files, kept_path)
        if not code and not (options.missing or options.without):  # the file may be the only copy of keys left out
            with suppress(FileNotFoundError):
                os.unlink(kept_path)
        return code


def _restore(options: argparse.Namespace, client: Client, source: Source, files: SavedFile, kept_path: str = "") -> int:
    """Plan, ask, save and write. If there is a `kept_path`, save the source there before it can be lost."""
    with open_revision(client, options.prefix) as current, guarded_temporary_file() as spool:
        difference = Difference(options, source, current, spool)
        saved_path = files.prefix_path(options.prefix, source.origin.revision, current.origin.revision)
        unfinished = files.unfinished_prefix_paths(options.prefix, source.origin.revision)
        first_path = unfinished[0] if unfinished else saved_path
        if first_path != saved_path:
            warn(f"an earlier run did not finish. To go back to the keys before it: {_command(options, first_path)}")
        if not difference.writes:
            keys = current.totals.keys + current.leased
            if not (keys or unfinished):  # an unfinished run may have deleted the last key
                _require_known_prefix(options, source)
            text = f"nothing was changed: the prefix has {pluralize(keys, 'key')}, and needs no restore"
            text += _describe_leased(difference)
            print_result(options, text, {**difference.counts, "saved": None, "undo": None})
            unmark_unfinished(*unfinished)
            return 0

        to_save = {saved_path: current}
        if kept_path and not difference.is_atomic:
            to_save[kept_path] = source
        _require_space(client, difference)
        totals = [one.totals for one in to_save.values()]
        files.require_usable(saved_path, sum(one.keys for one in totals), sum(one.size for one in totals))
        _show_plan(options, client, source, difference, files.directory)
        if not options.missing:
            confirm(options, "Restore the keys?")
        for path, contents in to_save.items():
            files.write_prefix(path, contents)
        mark_unfinished(saved_path)

        undo = _command(options, first_path)
        warn(f"the current keys are saved. If this is interrupted, run it again here, or undo it with: {undo}")
        unwritten = _write(client, difference, f"run the same command again to finish, or undo it with: {undo}")
    code = _report(options, difference, unwritten, saved_path, first_path)
    if not unwritten:
        unmark_unfinished(saved_path, *unfinished)
    elif unwritten == difference.writes:  # this run has changed nothing
        unmark_unfinished(saved_path)
    return code


def _require_space(client: Client, difference: Difference) -> None:
    """Raise Refused if the cluster would refuse a put.

    It would still accept the deletions, which come first, and could then neither finish the restore nor undo it.
    """
    primary = client.status().primary
    if not primary or difference.writes == difference.counts["deleted"]:
        return
    if primary.no_space:
        raise Refused(f"nothing was changed: {primary.no_space}")
    if difference.added_bytes <= difference.freed_bytes and difference.is_atomic:
        return  # even a store that is above its quota accepts a transaction that adds nothing in total
    if usage := primary.usage:
        plan.require_space(difference.added_bytes, usage._replace(size=usage.size - difference.freed_bytes))


def _report(
    options: argparse.Namespace, difference: Difference, unwritten: int, saved_path: str, first_path: str
) -> int:
    """Print the outcome and the command that undoes it, and return the exit code.

    `saved_path` has the keys before this run, and `first_path` those before the first run that it has continued.
    """
    undo = _command(options, first_path)
    fields = {"saved": saved_path, "undo": undo}
    if unwritten:
        text = (
            f"{unwritten:,} of {pluralize(difference.writes, 'key')} were not restored, because another client has"
            " written at least one of them since the plan was made. Stop that client or leave its keys out with"
            f" --without, and run the command again. To undo the others: {undo}"
        )
        return report_error(options, text, COMPARE, unwritten=unwritten, **fields)
    summary = "{added:,} added, {changed:,} changed, {deleted:,} deleted".format_map(difference.counts)
    lines = [f"{pluralize(difference.writes, 'key')} restored: {summary}{_describe_leased(difference)}"]
    if first_path == saved_path:
        lines.append(f"to undo this: {undo}")
    else:
        lines.append(f"to undo only this run: {_command(options, saved_path)}")
        lines.append(f"to undo the unfinished run before it, too: {undo}")
    print_result(options, lines, {**difference.counts, **fields})
    return 0


def _show_plan(options: argparse.Namespace, client: Client, source: Source, difference: Difference, where: str) -> None:
    origin = f"revision {options.rev}"
    if not options.rev:
        made = datetime.fromtimestamp(source.origin.created_s, UTC).isoformat(timespec="seconds")
        origin = f"{source.name}, saved {made}"
    keys = "missing keys" if options.missing else "keys"
    warn(f"the {keys} with the prefix '{display_text(argument_bytes(options.prefix))}' go back to {origin}")
    counts = "{added:,} will be added, {changed:,} changed and {deleted:,} deleted".format_map(difference.counts)
    warn(counts + _describe_leased(difference))
    warn_if_foreign(client, source)
    if not difference.is_atomic:
        warn("that takes several transactions, so clients will see a part of the changes meanwhile")
    warn(f"the prefix's current keys are first saved in {where}")
    for text in sorted(difference.preparations):
        warn(text)


def _require_known_prefix(options: argparse.Namespace, source: Source) -> None:
    """Raise Refused if the source has no key to restore. Call this only if the cluster has none with the prefix."""
    if source.totals.keys or source.leased:
        return
    if not options.rev and source.header and source.header.prefix == options.prefix:
        return  # an earlier restore has saved this very prefix while it was empty, so this is its undo
    prefix = display_text(argument_bytes(options.prefix))
    raise Refused(
        f"nothing was changed: neither {source.name} nor the cluster has a key with the prefix '{prefix}'"
        f"{', apart from those of --without' if options.without else ''}. Check its spelling, or choose a"
        f" {'revision' if options.rev else 'backup'} from a time at which the keys existed"
    )


def _describe_leased(difference: Difference) -> str:
    leased = difference.counts["leased"]
    return f"; {leased:,} with a lease left alone" if leased else ""


def _write(client: Client, difference: Difference, ways_out: str) -> int:
    """Run the transactions, and return the number of keys in those that another client's write has made fail."""
    progress = Progress("restored", difference.writes)
    unwritten = 0
    try:
        announce_partial_restore(client, difference.writes)
        with progress:
            for batch in difference.batches():
                unchanged = [Condition(write.key, "revision", "=", write.revision) for write in batch]
                writes = [Delete(key) if value is None else Put(key, value) for key, value, *_ in batch]
                if not client.txn(unchanged, writes):
                    unwritten += len(batch)
                progress.add(len(batch))
    except KeyboardInterrupt:
        warn(ways_out)
        raise
    except (FoodError, OSError) as error:
        if progress.done or isinstance(error, OutcomeUnknown):  # other exit codes say that nothing was changed
            raise OutcomeUnknown(f"{error}; {ways_out}") from None
        raise
    return unwritten


def _command(options: argparse.Namespace, path: str) -> str:
    """Return the command that restores the same keys of the same cluster from the file `path`."""
    target = {"--endpoints": options.endpoints, "--key-file": options.key_file, "--id": options.id}
    words = ["foodctl", *(f"{name}={value}" for name, value in target.items() if value)]
    words += ["restore", path, f"--prefix={options.prefix}", *(f"--without={one}" for one in options.without)]
    return " ".join(map(_quote, words))


def _quote(word: str) -> str:
    """Quote a word for the shell, also if it has characters that cannot be printed."""
    if word.isprintable():
        return shlex.quote(word)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in argument_bytes(word)) + "'"
