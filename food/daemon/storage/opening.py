"""Opens the daemon's store at a start, and decides what happens to a damaged one: it is repaired, or quarantined."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from food.daemon.storage import watermark
from food.daemon.storage.database import FILES, Database, check_not_emptied
from food.daemon.storage.errors import StoreBroken, StoreCorrupt, classify, describe, salvage_advice
from food.daemon.storage.mending import MendedStore
from food.daemon.storage.store import Store, quarantine
from food.daemon.storage.trial_start import TrialStart
from food.shared.files.durable import sync_path
from food.shared.files.quarantine import REWRITTEN_FILE, STAMP_FORMAT, finish_interrupted
from food.shared.logger import Logger


def open_store(
    directory: Path,
    open_as: Callable[[type[Store]], Store],
    logger: Logger,
    on_damage: Callable[[str, tuple[bytes, ...]], None],
    on_progress: Callable[[], None] = lambda: None,
) -> Store:
    """Open the store. If it is beyond repair, move it aside and create an empty one, which cannot vote.

    `open_as` opens the store in `directory` with the given class. `on_damage` gets the description of any damage, and
    the affected keys. Raises StoreBroken.
    """
    try:
        _prepare_files(directory, logger, on_progress)
    except OSError as error:
        raise StoreBroken(describe(directory, error)) from error
    except StoreCorrupt as error:
        on_damage(str(error), error.keys)
        quarantine_and_log(directory, str(error), logger)
    try:
        return open_as(Store)
    except StoreCorrupt as error:
        damage = str(error)  # leave the handler first: the exception's frames hold a part of the state
        keys = error.keys
    on_damage(damage, keys)
    with contextlib.suppress(StoreCorrupt):
        store = open_as(MendedStore)
        logger.notice("damage repaired: it affected only obsolete data, which has been dropped")
        return store
    quarantine_and_log(directory, damage, logger)
    return open_as(Store)


def _prepare_files(directory: Path, logger: Logger, on_progress: Callable[[], None]) -> None:
    """Finish a repair or a quarantine that a crash has interrupted, and check that SQLite would discard nothing.

    Raises StoreCorrupt, StoreBroken or OSError.
    """
    database, rewritten = directory / FILES[0], directory / REWRITTEN_FILE
    if rewritten.exists() and (not database.exists() or _is_current(rewritten, on_progress)):
        # The damaged database may still open, and yet lack writes. Without it, the rewritten one takes its place.
        database.unlink(missing_ok=True)
        sync_path(directory)
        logger.notice(f"damage repaired: {database} was written again from memory before this start")
        return
    finish_interrupted(directory)
    check_not_emptied(database)


def quarantine_and_log(directory: Path, why: str, logger: Logger, *, empty: bool = False) -> None:
    """Move the store aside, and tell the operator what follows. `empty` says that it has no log. Raises StoreBroken."""
    location = quarantine(directory, why, time.strftime(STAMP_FORMAT), empty=empty)
    with contextlib.suppress(OSError):  # a damaged or outdated one must not take the database's place
        (directory / REWRITTEN_FILE).rename(location / REWRITTEN_FILE)
    logger.error(
        f"{why}; the store was moved to {location}; this node restarts as an empty learner,"
        f" and can copy the data only if another node is primary; if none has the data, {salvage_advice(location)}:"
        " see handbook/guides/recovery.md"
    )


def _is_current(rewritten: Path, on_progress: Callable[[], None]) -> bool:
    """Return whether a rewritten database is intact, and was written by the last process. Raises StoreBroken."""
    try:
        with contextlib.closing(Database(rewritten)) as db:
            db.feed_watchdog = on_progress
            db.open_checkpointed()
            found = TrialStart(db)
    except Exception as error:  # damaged data can raise almost any exception, and `classify` knows which
        if isinstance(classified := classify(rewritten, error), StoreCorrupt):
            return False
        raise classified from None
    # If the store has been started since, this file is a leftover, and lacks the later saves.
    saved = watermark.read(rewritten.parent, found.store_id)
    return saved is not None and saved.starts == found.starts
