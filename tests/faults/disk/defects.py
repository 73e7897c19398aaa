"""Seeded store defects that the disk checks must detect. Each breaks one rule, and is named after it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from food.core.raft.ready import Save
from food.daemon.storage import segments, sqlite_wal, store
from food.daemon.storage.database import FILES, Database
from food.daemon.storage.errors import StoreBroken
from food.daemon.storage.store import Store
from food.shared.files import quarantine

Patches = dict[tuple[Any, str], Any]  # (where, name): the replacement
_configure, _save, _move = Database._configure, Store.save, quarantine._move


def _after_configure(statement: str) -> Callable[[Database], None]:
    def configure(db: Database) -> None:
        _configure(db)
        db.execute(statement).fetchall()

    return configure


def _save_ignoring_errors(store: Store, save: Save) -> None:
    try:
        _save(store, save)
    except StoreBroken:
        connection = store._db._connection
        assert connection
        if connection.in_transaction:
            connection.execute("ROLLBACK")


def _move_wal_first(path: Path, target: Path) -> None:
    if (wal := path.with_name(FILES[1])) != path and wal.exists():
        _move(wal, target)
    _move(path, target)


def _save_in_two(store: Store, save: Save) -> None:
    entries, save.entries = save.entries, []
    if save.snapshot or save.truncate_from is not None or not entries:
        save.entries = entries
    else:
        _save(store, Save(entries=entries, promise=save.promise, commit=save.commit))
    _save(store, save)


def _save_after_watermark(store: Store, save: Save) -> None:
    store._watermark.on_saved(save)
    _save(store, save)


def _checkpoint_without_sync(db: Database) -> None:
    """Checkpoint without syncing, and restart the write-ahead log so that its frames are lost."""
    db.execute("PRAGMA synchronous=OFF")
    db.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
    db.execute("PRAGMA synchronous=FULL")


def _every_bad_frame_is_damage(path: Path) -> int | None:
    if not path.exists() or path.stat().st_size <= 32:
        return None
    wal = sqlite_wal._Wal(path.read_bytes())
    return next((at for at in wal.frames() if not wal.is_good(at)), None)


def _nothing(*_: object) -> None:
    pass


# Maps a defect's name to the check that detects it and the patches that inject it.
DEFECTS: dict[str, tuple[str, Patches]] = {
    "saves_are_not_synced": (
        "power_losses",
        {(Database, "_configure"): _after_configure("PRAGMA synchronous=OFF")},
    ),
    "only_checkpoints_are_synced": (
        "power_losses",
        {(Database, "_configure"): _after_configure("PRAGMA synchronous=NORMAL")},
    ),
    "checkpoints_are_not_synced": ("power_losses", {(Database, "checkpoint_if_due"): _checkpoint_without_sync}),
    "a_save_is_two_transactions": ("power_losses", {(Store, "save"): _save_in_two}),
    "the_write_ahead_log_is_quarantined_first": ("set_aside", {(quarantine, "_move"): _move_wal_first}),
    "a_torn_tail_is_called_damage": ("power_losses", {(sqlite_wal, "find_damage"): _every_bad_frame_is_damage}),
    "the_watermark_is_written_before_the_save": ("power_losses", {(Store, "save"): _save_after_watermark}),
    "a_failed_save_is_ignored": ("one_fault_per_call", {(Store, "save"): _save_ignoring_errors}),
    "data_that_was_not_synced_is_trusted": ("one_fault_per_call", {(sqlite_wal, "rewrite"): _nothing}),
    "a_failed_sync_of_the_directory_is_ignored": (
        "one_fault_per_call",
        {(store, "sync_path"): _nothing, (quarantine, "sync_path"): _nothing},
    ),
    "a_failed_read_is_called_corruption": ("one_fault_per_call", {(Database, "check_readable"): _nothing}),
    "checksums_are_not_compared": ("flipped_bits", {(store, "verify"): _nothing, (segments, "verify"): _nothing}),
    "the_write_ahead_log_is_not_checked": ("flipped_bits", {(sqlite_wal, "find_damage"): _nothing}),
}


@contextmanager
def injected(name: str | None) -> Iterator[None]:
    with ExitStack() as stack:
        for (where, attribute), replacement in DEFECTS[name][1].items() if name else ():
            stack.enter_context(patch.object(where, attribute, replacement))
        yield
