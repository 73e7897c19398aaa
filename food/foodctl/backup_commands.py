"""What `foodctl backup`, `check-backup` and `restore` do and print."""

from __future__ import annotations

import argparse
from contextlib import closing

from food.client.keys import TIMEOUT_S
from food.foodctl import restore, restore_users
from food.foodctl.backup import check, checked, opened, save, stream
from food.foodctl.backup_file import About, Pair, Reader
from food.foodctl.client_pool import ClientPool
from food.foodctl.endpoints import whom_to_ask
from food.foodctl.interface import STANDARD_STREAM, client_of, say, typed
from food.foodctl.messages import tell


def do_backup(options: argparse.Namespace) -> int:
    if options.format == "etcd":
        from food.foodctl.etcd_backup import do_etcd_backup  # other commands need not load its modules

        return do_etcd_backup(options)
    if options.file == STANDARD_STREAM:
        options.output = "text"  # so that an error goes to standard error, and not into the backup
        with client_of(options) as client:
            tell(_summary(stream(client, tell, options.stale)))
        return 0
    with client_of(options) as client:
        about = save(client, options.file, tell, options.stale)
    say(options, _summary(about), about._asdict())
    return 0


def do_check_backup(options: argparse.Namespace) -> int:
    from food.foodctl import etcd_import, file_kind  # other commands need not load their modules

    without, left_out = tuple(map(typed, options.without)), 0

    def count_left_out(piece: list[Pair]) -> None:
        nonlocal left_out
        left_out += sum(key.startswith(without) for key, _ in piece)

    with opened(options.file) as (file, name):
        file, is_etcd = file_kind.sniffed(file)
        if is_etcd:
            return etcd_import.check(options, file, name)
        _refuse_no_users(options, name)
        about = check(file, name, look=count_left_out if without else None)
    if without:
        say(options, f"{_summary(about)}; {left_out:,} would be left out", about._asdict() | {"left_out": left_out})
    else:
        say(options, _summary(about), about._asdict())
    return 0


def _refuse_no_users(options: argparse.Namespace, name: str) -> None:
    if options.no_users:
        raise ValueError(f"--no-users is for a snapshot of etcd, and {name} is none")


def _summary(about: About) -> str:
    return f"{about.keys:,} keys at revision {about.revision}, saved {about.made}"


def do_restore(options: argparse.Namespace) -> int:
    from food.foodctl import etcd_import, file_kind  # other commands need not load their modules

    if options.give_up:
        if options.file is not None:  # it would look as if that file had been restored
            raise ValueError(f"--give-up takes no file: give the import up first, then restore {options.file}")
        return etcd_import.give_up(options)
    if options.file is None:
        raise ValueError("restore needs a file, or - for standard input")
    with opened(options.file) as (file, name):
        file, is_etcd = file_kind.sniffed(file)
        if is_etcd:
            return etcd_import.restore(options, file, name)
        _refuse_no_users(options, name)
        with checked(file, name) as reader:
            return _restore(options, reader)


def _restore(options: argparse.Namespace, reader: Reader) -> int:
    with client_of(options) as client:
        marked = restore.prepare(client, reader.about, options.missing)
        has_users = not reader.users.empty and restore_users.begin(client, reader.users)
        done = _write_keys(options, reader)
        if has_users:
            restore_users.finish(client, reader.users)
        elif not reader.users.empty:
            tell(restore_users.KEPT)
        if marked:
            restore.remove_mark(client, reader.about)
    text = f"{done.written:,} keys written" + (f", {done.present:,} already existed" if done.present else "")
    fields = {"written": done.written, "present": done.present}
    if has_users:
        text, fields = f"{text}, and the users and roles", fields | {"users": True}
    if options.without:
        text, fields = f"{text}, {done.left_out:,} left out", fields | {"left_out": done.left_out}
    say(options, text, fields)
    return 0


def _write_keys(options: argparse.Namespace, reader: Reader) -> restore.Restore:
    endpoints, key_file = whom_to_ask(options.endpoints, options.id, options.key_file)
    with closing(ClientPool(endpoints, restore.CLIENTS + 1, key_file=key_file, node_id=options.id)) as pool:
        writing = restore.Restore(pool, reader, options.timeout or TIMEOUT_S, [*map(typed, options.without)])
        writing.run()
    return writing
