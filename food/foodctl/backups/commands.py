"""The command handlers of `foodctl backup`, `check-backup` and `restore`."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import IO

from food.foodctl.backups import restore, restore_steps
from food.foodctl.backups.file import BackupHeader, Pair, Reader
from food.foodctl.backups.restore_grant import is_root_on_node
from food.foodctl.backups.save import check, open_input, save, stream, verified_backup
from food.foodctl.client_pool import ClientPool
from food.foodctl.endpoints import resolve_endpoints
from food.foodctl.interface import STANDARD_STREAM, argument_bytes, make_client, print_result
from food.foodctl.messages import warn
from food.shared.plurals import pluralize


def do_backup(options: argparse.Namespace) -> int:
    if options.keep:
        from food.foodctl.backups.rotation import do_rotating_backup  # other commands need not load it

        return do_rotating_backup(options)
    if options.overdue_h:
        raise ValueError("--overdue-h applies only to rotating backups: add --keep N")
    if options.format == "etcd":
        from food.foodctl.backups.etcd_save import do_etcd_backup  # other commands need not load its modules

        return do_etcd_backup(options)
    if options.file == STANDARD_STREAM:
        options.output = "text"  # so that an error goes to standard error, and not into the backup
        with make_client(options) as client:
            warn(_summary(stream(client, warn, options.stale, not options.no_users)))
        return 0
    with make_client(options) as client:
        header = save(client, options.file, warn, options.stale, not options.no_users)
    print_result(options, _summary(header), header._asdict())
    return 0


def do_check_backup(options: argparse.Namespace) -> int:
    from food.foodctl.backups import (
        etcd_import,
        file_kind,  # other commands need not load their modules
    )

    without, skipped = tuple(map(argument_bytes, options.without)), 0

    def count_skipped(chunk: list[Pair]) -> None:
        nonlocal skipped
        skipped += sum(key.startswith(without) for key, _ in chunk)

    with open_input(options.file) as (file, name):
        file, is_etcd = file_kind.detect_format(file)
        if is_etcd:
            return etcd_import.check(options, file, name)
        header = check(file, name, on_chunk=count_skipped if without else None)
    if without:
        print_result(
            options, f"{_summary(header)}; {skipped:,} would be left out", header._asdict() | {"left_out": skipped}
        )
    else:
        print_result(options, _summary(header), header._asdict())
    return 0


def _summary(header: BackupHeader) -> str:
    return f"{pluralize(header.keys, 'key')} at revision {header.revision}, saved {header.made}"


def do_restore(options: argparse.Namespace) -> int:
    from food.foodctl.backups import etcd_import, file_kind, replace  # other commands need not load their modules

    if options.replace and options.missing:
        raise ValueError("--replace discards the cluster's keys, and --missing keeps them: give only one of the two")
    if options.give_up:
        if options.file is not None:  # it would look as if that file had been restored
            raise ValueError(
                f"--give-up takes no file: run it alone to abort the unfinished restore, then restore {options.file}"
            )
        return replace.give_up(options)
    if options.file is None:
        raise ValueError("restore needs a file, or - for standard input")
    with open_input(options.file) as (file, name):
        file, is_etcd = file_kind.detect_format(file)
        if options.replace:
            return replace.replace(options, file, name, is_etcd)
        if is_etcd:
            return etcd_import.restore(options, file, name)
        return _restore(options, file, name)


def _restore(options: argparse.Namespace, file: IO[bytes], name: str) -> int:
    """Verify a backup in food's format, restore it, and print the result."""
    without, size = tuple(map(argument_bytes, options.without)), 0

    def wanted(chunk: list[Pair]) -> list[Pair]:
        return [pair for pair in chunk if not pair[0].startswith(without)] if without else chunk

    def measure(chunk: list[Pair]) -> None:
        nonlocal size
        size += restore_steps.size_of(wanted(chunk))

    with verified_backup(file, name, measure) as read, make_client(options) as client:

        def chunks() -> Iterator[list[Pair]]:
            return map(wanted, read().chunks())

        reader = read()
        endpoints, key_file = resolve_endpoints(options.endpoints, options.id, options.key_file)
        is_root = partial(is_root_on_node, endpoints, key_file, options.id)
        how = restore_steps.Options(options.missing, options.no_users, options.above, is_root)
        with restore_steps.restoring(client, reader.header, reader.users, size, chunks, how) as with_users:
            done = _write_keys(options, endpoints, key_file, read())
    text = f"{pluralize(done.written, 'key')} written" + (f", {done.present:,} already existed" if done.present else "")
    fields = {"written": done.written, "present": done.present}
    if with_users:
        text, fields = f"{text}, and the users and roles", fields | {"users": True}
    if options.without:
        text, fields = f"{text}, {done.skipped:,} left out", fields | {"left_out": done.skipped}
    print_result(options, text, fields)
    return 0


def _write_keys(
    options: argparse.Namespace, endpoints: list[str], key_file: str | None, reader: Reader
) -> restore.Restore:
    with closing(ClientPool(endpoints, restore.CLIENTS + 1, key_file=key_file, node_id=options.id)) as pool:
        writing = restore.Restore(pool, reader, options.timeout, [*map(argument_bytes, options.without)])
        writing.run()
    return writing
