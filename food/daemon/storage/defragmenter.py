"""Gives the unused part of the database file back to the file system, as `etcdctl defrag` asks.

First the segments are swept and the log is shortened, a little with each flush. Then SQLite moves pages from the file's
end into the gaps, a few in each turn, so the node goes on serving. A file of food 0.2.0 or older lacks the map for
that: it is rewritten once, and the node stands still meanwhile.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from food.core.memory_budget import MIB
from food.daemon.storage.database import Database

INCREMENTAL = 2  # SQLite's auto_vacuum
STEP_PAGES = 512
REWRITE_BYTES_MAX = 256 * MIB  # take a few seconds
WORTH_PART, WORTH_BYTES = 4, MIB  # of the file must be unused, or it is not rewritten
BEAT_S, BEATS_MAX = 0.1, 150  # for the watchdog meanwhile


class CannotDefragment(Exception):
    """The file stays as it is. The text says why, and what helps."""


def vacuum_step(db: Database, disk_free_bytes: int) -> bool:
    """Between two saves. Returns whether that was all. Raises Unfit, StoreBroken."""
    try:
        page, pages, unused, mode = (
            db.execute(f"PRAGMA {name}").fetchone()[0]
            for name in ("page_size", "page_count", "freelist_count", "auto_vacuum")
        )
        if mode == INCREMENTAL and unused:
            db.run_script(f"PRAGMA incremental_vacuum({STEP_PAGES})")
            db.uncheckpointed_bytes += 2 * page * min(unused, STEP_PAGES)
            return False
        if mode != INCREMENTAL and unused > max(pages // WORTH_PART, WORTH_BYTES // page):
            _rewrite(db, (pages - unused) * page, disk_free_bytes)
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()  # only that shortens the files
    except sqlite3.Error as error:
        raise db.failure("the defragmentation", error) from error
    return True


def _rewrite(db: Database, used_bytes: int, disk_free_bytes: int) -> None:
    instead = "`foodctl member replace` gives this node a new store"
    if used_bytes > REWRITE_BYTES_MAX:
        raise CannotDefragment(
            f"a store of an older food is rewritten only up to {REWRITE_BYTES_MAX // MIB} MiB: {instead}"
        )
    if 2 * used_bytes > disk_free_bytes:
        raise CannotDefragment(
            f"rewriting this store needs {2 * used_bytes // MIB + 1} MiB of free disk: make room, or {instead}"
        )
    try:
        with _beating(db):
            db.run_script("PRAGMA auto_vacuum=INCREMENTAL; VACUUM; PRAGMA wal_checkpoint(TRUNCATE)")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorname not in ("SQLITE_FULL", "SQLITE_CANTOPEN"):
            raise
        raise CannotDefragment(
            f"the store's temporary copy cannot be written ({error}): make room in /var/tmp"
        ) from None


@contextmanager
def _beating(db: Database) -> Iterator[None]:
    ended = threading.Event()

    def beat() -> None:
        for _ in range(BEATS_MAX):
            if ended.wait(BEAT_S):
                return
            db.feed_watchdog()

    thread = threading.Thread(target=beat)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
