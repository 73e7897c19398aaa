"""Repairs a damaged database by writing a new one from memory, a few rows at a time, while the node keeps serving.

A new file also escapes damage to SQLite's own pages, and bad sectors. It gets the state as of one flush, then the rows
of later flushes, and finally the entries after the last flush. Applied entries are left out, because they have no
checksum in memory.

Invariant: the damaged database is replaced only by rows that have been hashed again and add up to the state hash.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path

from food.core.memory_budget import MIB
from food.core.raft.promotions import stored_history
from food.core.raft.ready import Save
from food.core.raft.replica_state import ReplicaState
from food.core.state.machine import Changes, State
from food.core.state.rows import ROW_HEADER_BYTES, VIEW_STRIDE_KEYS, Row, StateBuilder, is_intact, stored_rows
from food.daemon.storage import damaged_segments
from food.daemon.storage.database import WAL_KEPT_BYTES_MAX
from food.daemon.storage.defragmenter import feeding_watchdog
from food.daemon.storage.errors import StoreBroken, describe
from food.daemon.storage.segments import KEY, ROW_BYTES, VALUE
from food.daemon.storage.store import REWRITE_DIRECTORY, Store
from food.shared.error_text import describe_bad_data
from food.shared.files.durable import sync_path
from food.shared.files.quarantine import QUARANTINE_PREFIX, STAMP_FORMAT

STEP_BYTES = MIB
RESCUE_DIRECTORY = "rescued"  # holds the rows that verified, if some had no good copy


class CannotRewrite(Exception):
    """No complete new database can be written. The old one is unchanged."""

    def __init__(self, text: str, keys: tuple[bytes, ...] = (), rescued: Path | None = None):
        super().__init__(text)
        self.keys = keys  # those that have no good copy in memory or on disk, as far as that is known
        self.rescued = rescued  # a store with all other keys, for `food salvage`


class Rewrite(Store):
    """A new database that is being filled. Call `step` until it returns True, and `on_flush` after every flush."""

    def __init__(self, store: Store, local: ReplicaState, *, may_fill_disk: bool = False):
        """Begin with the current state. Raises CannotRewrite.

        If this process is to continue with the new database, no changed key may be waiting for a flush. Otherwise the
        next flush would store those rows twice, and the sweep would keep both.
        """
        self._damaged, self._local, self._state = store, local, local.state
        state, directory = local.state, store.path.with_name(REWRITE_DIRECTORY)
        with self._failures_abort(directory):
            shutil.rmtree(directory, ignore_errors=True)
            if not may_fill_disk:
                _check_space(directory.parent, state.bytes + ROW_BYTES * len(state.rows))
            directory.mkdir(0o700)
            with feeding_watchdog(store.database):  # creating a database syncs many times
                super().__init__(directory, local.member.node, store.database.feed_watchdog)
        self._view = state.open_view(records=False)
        self._applied, self._metadata = state.applied, state.metadata
        self._copied = StateBuilder()  # has only the hash of the view's rows, and the records
        self._copied.records = state.pack_records()
        self._records: dict[int, bytes | None] = {**self._copied.records}
        self._flushed_rows: dict[bytes, Row | None] = {}  # since the view was opened, and not yet written here
        self._damaged_rows: dict[bytes, Row] = {}
        self._is_view_verified = False

    @property
    def is_outdated(self) -> bool:
        """Whether this attempt must be abandoned, because the state was replaced or changed too fast."""
        return self._view.aborted or self._local.state is not self._state

    def on_flush(self, changes: Changes) -> None:
        if changes.emptied:  # an import reuses revisions, so no older row may remain
            self._view.abort()
        self._applied, self._metadata = changes.applied, changes.metadata
        self._flushed_rows |= changes.rows
        self._records |= changes.records

    def step(self) -> bool:
        """Write the next rows, and return whether the new database has replaced the damaged one.

        Call this only when everything in memory has been saved. Raises CannotRewrite, or StoreBroken if the process
        must exit.
        """
        if not self._write_next_rows():
            return False
        with feeding_watchdog(self._db):  # this syncs a dozen times, and frees a file of any size
            self._close_complete()
            with contextlib.suppress(OSError):  # the replacement reports that
                self._damaged.database.check_in_place()  # a store that was moved away must not get a live twin
            self._damaged.replace_database(self)
        return True

    def set_aside(self, why: str) -> Path:
        """Write all rows at once, and keep them as a quarantined store, which no start opens. Return its directory.

        Raises CannotRewrite.
        """
        while not self._write_next_rows():
            pass
        with feeding_watchdog(self._db):
            self._close_complete()
            with self._failures_abort(self.path.parent):
                self.path.with_name("why").write_text(why + "\n")
                return self._rename_directory(QUARANTINE_PREFIX + time.strftime(STAMP_FORMAT))

    def _write_next_rows(self) -> bool:
        """Write the next rows in one transaction, and return whether the new database is complete."""
        with self._failures_abort(self.path.parent):
            self._db.begin()
            if not self._view.exhausted:
                self._copy_from_view()
            elif not self._is_view_verified:
                self._finish_view()
            else:
                self._copy_flushed_rows()
            if is_complete := self._is_view_verified and not self._flushed_rows:
                self._write_log_and_metadata()
            self._db.execute("COMMIT")
            self._db.feed_watchdog()
            with feeding_watchdog(self._db):
                self._db.checkpoint_if_due()
        return is_complete

    def _close_complete(self) -> None:
        with self._failures_abort(self.path.parent):
            self._db.checkpoint()  # closing ignores a failure to do that
            self.close()

    def _rename_directory(self, prefix: str) -> Path:
        """Give the new database's directory an unused name, so that the next start does not delete it."""
        data_dir = self._damaged.path.parent
        candidates = (data_dir / f"{prefix}-{number}" for number in itertools.count(1))
        sync_path(self.path.parent)
        target = self.path.parent.rename(next(path for path in candidates if not path.exists()))
        sync_path(data_dir)
        return target

    def abandon(self) -> None:
        if hasattr(self, "_view"):
            self._view.close()
            self.close()
        shutil.rmtree(self._damaged.path.with_name(REWRITE_DIRECTORY), ignore_errors=True)

    @contextlib.contextmanager
    def _failures_abort(self, directory: Path) -> Iterator[None]:
        """Abandon the new database after any failure in the block, and raise CannotRewrite.

        Damage in memory can cause any of the exceptions that are listed last.
        """
        try:
            try:
                yield
            except (OSError, sqlite3.Error) as error:
                raise CannotRewrite(describe(directory, error)) from error
            except StoreBroken as error:
                raise CannotRewrite(str(error)) from error
            except (ValueError, LookupError, OverflowError, AssertionError) as error:
                raise CannotRewrite(describe_bad_data(error)) from error
        except CannotRewrite:
            self.abandon()
            raise

    def _copy_from_view(self) -> None:
        keys, rows, _ = self._view.take(STEP_BYTES, ROW_HEADER_BYTES, verify=False)
        intact = {}
        for key, row in zip(keys, rows, strict=True):
            if row and is_intact(key, row):
                intact[key] = row
                self._copied.hash ^= row.hash
            elif row:
                self._damaged_rows[key] = row
        self._segments.append(stored_rows(intact))

    def _finish_view(self) -> None:
        """Take the rows that are damaged in memory from the old database, and check the state hash over all rows."""
        metadata = self._view.metadata
        self._view.close()
        stored = {}
        if self._damaged_rows:
            self._local.scrubber.report(*self._damaged_rows)
            stored = self._read_stored_rows()
        self._segments.append(stored_rows(stored))
        for row in stored.values():
            self._copied.hash ^= row.hash
        try:
            State().restore(self._applied, metadata, self._copied, feed_watchdog=self._db.feed_watchdog)
        except ValueError:
            self._local.scrubber.report(cause="the checksum over all keys, leases and users does not match")
            lost = tuple(sorted(self._damaged_rows.keys() - stored.keys()))
            raise CannotRewrite("neither memory nor the disk has all of the data", lost, self._keep_rescued()) from None
        self._is_view_verified = True

    def _read_stored_rows(self) -> dict[bytes, Row]:
        """Return the stored rows of the keys that are damaged in memory, as far as they are the same writes.

        A stored row is right if it has the hash that the damaged row should have, or if only that hash was damaged. So
        it may come from a segment that is damaged elsewhere.
        """
        found: dict[bytes, Row] = {}
        with contextlib.suppress(sqlite3.Error):
            self._damaged.database.empty_cache()
            for _, _, rows in damaged_segments.read_newest_first(self._damaged.database):
                for fields in rows:
                    if fields[VALUE] is not None and (damaged := self._damaged_rows.get(fields[KEY])):
                        row = Row.of(*fields)
                        if row.hash == damaged.hash or row.stored == damaged.stored:
                            found[fields[KEY]] = row
                if len(found) == len(self._damaged_rows):
                    break
        return found

    def _keep_rescued(self) -> Path | None:
        """Keep the incomplete database, because memory had the last good copy of some of its rows. Return its place."""
        with contextlib.suppress(OSError, sqlite3.Error, StoreBroken):
            self._segments.append(stored_rows(self._flushed_rows))
            self._write_log_and_metadata()
            self._db.execute("COMMIT")
            self.close()
            return self._rename_directory(RESCUE_DIRECTORY)
        return None

    def _copy_flushed_rows(self) -> None:
        rows: dict[bytes, Row | None] = {}
        size = 0
        while self._flushed_rows and size < STEP_BYTES and len(rows) < 4 * VIEW_STRIDE_KEYS:
            key, row = self._flushed_rows.popitem()
            if row and not is_intact(key, row):
                self._local.scrubber.report(key)
                raise ValueError("a row in memory was damaged during the repair")
            rows[key] = row
            size += len(key) + len(row or b"")
        self._segments.append(stored_rows(rows))

    def _write_log_and_metadata(self) -> None:
        local, log = self._local, self._local.log
        self._segments.mark_all_live()  # the next flush corrects that
        self._db.replace_rows("sessions", ((number, data) for number, data in self._records.items() if data))
        self._put_state(self._applied, self._metadata)
        self._put_meta("store", local.store)
        self._put_meta("starts", local.starts)
        members = log.members_at(self._applied)
        self._write(
            Save(
                entries=log.between(self._applied, log.last.index),
                promise=local.promise,
                metadata_rows=local.metadata.to_rows(local.store),
                promotions=stored_history(local.promotion_history),
                compact=(log.position(self._applied), members) if members else None,
                epoch_starts=log.epoch_starts(self._applied),
                commit=local.commit,
            )
        )


def _check_space(directory: Path, data_bytes: int) -> None:
    """Raise CannotRewrite if a second database would leave too little space for the saves to the first."""
    file_system = os.statvfs(directory)
    needed_bytes = data_bytes + data_bytes // 8 + min(2 * WAL_KEPT_BYTES_MAX, 2 * data_bytes + MIB)
    if file_system.f_bavail * file_system.f_frsize < needed_bytes:
        raise CannotRewrite(f"it needs {needed_bytes // MIB + 1} MiB of free space in {directory}")
