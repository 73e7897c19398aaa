"""The node's persistent store, which writes each of the core's `Save` requests in one durable transaction.

The log is authoritative, and is stored with many entries per row. The state's tables trail it until the next flush,
so startup replays the log on top of them. A failed save must terminate the process, because the node may already have
published entries that are not on disk.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sqlite3
import sys
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgpack

from food.conditions.timeline import Event
from food.core.memory_budget import LARGE, MemoryBudget
from food.core.raft.local_metadata import LocalMetadata, MetadataRows
from food.core.raft.log import (
    EpochStarts,
    Log,
    leads_to,
    pack_epoch_starts,
    pack_members,
    unpack_epoch_starts,
    unpack_members,
    unpack_version,
)
from food.core.raft.messages import (
    KIND_OF_ENTRY,
    NO_EPOCH,
    START,
    VERSION,
    Entry,
    Epoch,
    Kind,
    Member,
    MemberList,
    Position,
    data_bytes,
)
from food.core.raft.ready import Save
from food.core.raft.replica_state import Recovered
from food.core.raft.snapshot import SnapshotHeader
from food.core.state import growth
from food.core.state.commands import (
    LOG_VERSION,
)
from food.core.state.machine import FEED_WATCHDOG_EVERY_LEASES, IMPORT, TRAIL, Changes, State
from food.core.state.rows import StateBuilder, StateMetadata
from food.daemon.latency import Latency
from food.daemon.net.wire import pack_runs, unpack_runs
from food.daemon.storage import defragmenter, migrations, sqlite_wal, watermark
from food.daemon.storage.database import FILES, Database, checksum, verify
from food.daemon.storage.errors import StoreBroken, StoreCorrupt, classify, describe, is_damage
from food.daemon.storage.history_files import HistoryFiles
from food.daemon.storage.segments import Segments
from food.daemon.storage.staging import SEGMENTS, SESSIONS, Staging
from food.daemon.storage.sync_time import SyncTime
from food.daemon.storage.watermark import Watermark, WatermarkFile
from food.shared.files.durable import sync_path
from food.shared.files.quarantine import REWRITTEN_FILE, WAS_EMPTY_FILE, move_aside
from food.shared.host.blake2b_check import blake2b_error
from food.shared.wire.codec import pack

# stored-formats.md lists the formats. A release refuses a newer one, which it might otherwise quarantine as damaged.
FORMAT_SEGMENTS = 3  # earlier formats have one row per key
FORMAT = 11  # the previous release's newest, which is written for as long as the log's version allows it
FORMAT_OFFSET = 2  # a log of version N needs the format N + 2
FORMATS_READ = tuple(range(1, LOG_VERSION + FORMAT_OFFSET + 1))
ROW_ENTRIES_MAX = 1_000  # log entries in one row
ROW_BYTES_MAX = 1024 * 1024  # writing a row makes three copies of it in memory
SAVE_BYTES_MIN = 8 * 1024  # even the smallest save adds a page or two to the write-ahead log
# Writes stop when only the reserve is left: deletes, elections, writes in flight and the next flush still need space.
RESERVE_BYTES = 256 * 1024 * 1024
RESERVE_PART = 8  # on a small file system the reserve is this part of it
INODES_MIN = 64  # startup creates a few files, and the history occasionally creates one
# Writes resume a little above the reserve, so that they do not stop and start all the time.
RESERVE_HYSTERESIS = 17 / 16
HISTORY_RESERVE_FACTOR = 2  # history files are deleted once free space is below this multiple of the reserve

SCHEMA = (
    "meta (name TEXT PRIMARY KEY, value BLOB NOT NULL, sum BLOB NOT NULL) WITHOUT ROWID",
    "log (first INTEGER PRIMARY KEY, last INTEGER NOT NULL, data BLOB NOT NULL, sum BLOB NOT NULL)",
    SEGMENTS,
    SESSIONS,
)
META_DEFAULTS = {"starts": 0, "promise": NO_EPOCH, "commit": 0, "base": [START, None], "state": [0, 0, "0"]}
PROMOTION_HISTORY = "promotions"  # in `meta`: the rows of the timeline
EPOCH_STARTS = "epochs"  # in `meta`: where the epochs of the compacted log began (protocol.md, L8)
REWRITE_DIRECTORY = "rewriting"  # holds the unfinished result of food/daemon/storage/rewrite.py
METADATA_PREFIX = "seen "  # in `meta`, before each key of the local metadata: food/core/raft/local_metadata.py


class Space(NamedTuple):
    """The disk space that the data directory can still use, and the reserve below which writes are restricted."""

    left_bytes: int
    reserve_bytes: int
    low: bool  # only writes that free space are allowed
    few_inodes: bool = False  # the file system is almost out of inodes
    disk_bytes: int = 0  # free space of the file system itself


class StartedSave(NamedTuple):
    """A save, with the time and the size of the write-ahead log at its start."""

    save: Save
    at_s: float
    uncheckpointed_bytes: int


class Store:
    """The node's log and state on disk, opened exclusively. `recovered` is what it contained when it was opened."""

    def __init__(
        self,
        directory: Path,
        node: str,
        feed_watchdog: Callable[[], None] = lambda: None,
        budget: MemoryBudget = LARGE,
        *,
        low_memory: bool = False,
    ):
        """Open or create the store in `directory`, and recover its content. Raises StoreBroken or StoreCorrupt.

        `feed_watchdog` is called periodically during the load, when it must not raise, and during a long save. With
        `low_memory`, the watch history is deleted instead of loaded, and applied log entries are not kept in memory.
        """
        if refusal := blake2b_error():
            raise StoreBroken(refusal)
        self.path = directory / "food.db"
        self.budget = budget  # the daemon replaces it at a reload
        self.low_memory = low_memory
        self.written_bytes = 0  # bytes of log entries written by this process
        self.save_latency = Latency()
        self.sync_time = SyncTime()
        self.defragmenting = False
        self._flushes_before_vacuum = 0  # while defragmenting
        self.defragment_error = ""  # why the last defragmentation failed
        self._flushed_bytes = 0  # the part of `written_bytes` that the state's tables reflect
        self._format = FORMAT
        self._base_index = 0  # the log on disk begins after it. After a rewrite, the log in memory begins earlier
        self._epoch_starts: EpochStarts = ()  # as this process has last saved them
        self._feed_watchdog_at_start = feed_watchdog
        self._finish_replacement()
        self.recovered = self._open(node)
        self.flushed_index = self.recovered.state.applied  # the state's tables reflect the log up to here
        store_id = self.recovered.member.store
        epoch, commit = self.recovered.log.position(self.recovered.commit)
        saved = Watermark.of(self.recovered).after(Save(commit=commit, commit_epoch=epoch.number), store_id)
        self._watermark = WatermarkFile(self.path, store_id, saved)
        self._discard_repair_files()  # only now that this process holds the lock
        self.history = HistoryFiles(directory, store_id, self._db.syncs)
        self.recovered.state.recent.resize(self.budget.history)
        # An import has no history. Files from before it may have outlived a snapshot, and would not fit its rows.
        has_history = not low_memory and not self.recovered.state.imported.is_partial
        self.history.recover(self.recovered.state, load=has_history, on_progress=feed_watchdog)

    # --- Opening ---

    def _discard_repair_files(self) -> None:
        shutil.rmtree(self.path.with_name(REWRITE_DIRECTORY), ignore_errors=True)
        with contextlib.suppress(OSError):
            self.path.with_name(REWRITTEN_FILE).unlink()

    def _finish_replacement(self) -> None:
        """Move a rewritten database into place if the damaged one has been deleted. Raises StoreBroken."""
        directory = self.path.parent
        try:
            if (directory / REWRITTEN_FILE).exists() and not self.path.exists():
                for name in FILES[1:]:  # SQLite would apply the old write-ahead log to the new database
                    (directory / name).unlink(missing_ok=True)
                sync_path(directory)
                os.rename(directory / REWRITTEN_FILE, self.path)
                sync_path(directory)
        except OSError as error:
            raise StoreBroken(describe(self.path, error)) from error

    def _open(self, node: str) -> Recovered:
        try:
            return self._try_to_open(node)
        except StoreCorrupt:
            pass  # leave the handler first: the exception's frames hold cursors, and those hold SQLite's lock
        # SQLite also reports corruption when a read fails (SQLITE_IOERR_CORRUPTFS). Then the data may be whole, and a
        # storage network can fail on every node at once. So only data that could be read, twice, counts as corrupt.
        self._db.check_readable()
        try:
            return self._try_to_open(node)
        except StoreCorrupt as error:
            damage = str(error)
            keys = error.keys
        with contextlib.suppress(StoreCorrupt):
            if recovered := self._open_without_last_transaction(node):
                return recovered
        raise StoreCorrupt(damage, keys)

    def _open_without_last_transaction(self, node: str) -> Recovered | None:
        """Drop the last transaction if a power loss may have torn it, and open the store. Return None if it was synced.

        Raises StoreBroken or StoreCorrupt, and keeps the transaction, unless the rest is intact and has lost no saves.
        """
        wal = self.path.with_name(FILES[1])
        try:
            offset = sqlite_wal.find_unconfirmed_commit(wal)
            if offset is None:
                return None
            with sqlite_wal.dropping_commit(wal, offset):
                return self._try_to_open(node, may_lack_saves=False)
        except OSError as error:
            raise StoreBroken(describe(wal, error)) from error

    def _try_to_open(self, node: str, *, may_lack_saves: bool = True) -> Recovered:
        """Open the database, load it, and record this start in one transaction. Raises StoreBroken or StoreCorrupt."""
        self._db = Database(self.path)
        self._db.feed_watchdog = self._feed_watchdog_at_start
        self._segments, self._staging = Segments(self._db), Staging(self._db)
        try:
            self._db.open_for_reading()
            recovered = self._load(node)
            saved = self._watermark_above(recovered)
            if saved and not may_lack_saves:
                raise ValueError("the store is below its watermark")
            self._record_start(recovered.starts)
            if saved:
                recovered = self._record_lost_saves(recovered, saved)
            self._db.execute("COMMIT")
            # SQLite syncs the directory for a new write-ahead log, but ignores a failure.
            sync_path(self.path.parent)
            if saved:  # this process replaces the evidence, so the record must not depend on the write-ahead log
                self._db.checkpoint()
            self._db.record_file_identities()
            return recovered
        except StoreBroken:  # raising it from itself would make a reference cycle, which keeps the callers' frames
            self._db.close()
            raise
        except Exception as error:
            self._db.close()
            raise classify(self.path, error) from error

    def _load(self, node: str) -> Recovered:
        """Create or upgrade the tables if necessary, and return the store's content. Otherwise, this only reads."""
        # A database that only seems to have no tables is damaged, and must not be taken for a new one.
        if not self._db.tables() and self._db.execute("PRAGMA page_count").fetchone()[0] <= 1:
            self._db.begin_first_write()
            self._create()
        migrations.add_checksums(self._db, META_DEFAULTS, METADATA_PREFIX)
        stored_format = self._get_meta("format")
        if stored_format not in FORMATS_READ:  # from a newer version: the store is intact, so do not quarantine it
            newest = FORMATS_READ[-1]
            raise StoreBroken(
                f"{self.path} has format {stored_format}, but this version reads 1 to {newest}: "
                "install the version of food that wrote it"
            )
        if stored_format < FORMAT_SEGMENTS:
            migrations.convert_to_segments(self._db, self._segments)
        starts = self._get_meta("starts") + 1
        self._format = FORMAT
        if type(store := self._get_meta("store")) is not str:
            raise ValueError("the store ID saved in the database is invalid: it must be a string")
        with self._db.scanning():
            return self._recover(Member(node, store), starts)

    def _record_start(self, starts: int) -> None:
        self._db.begin_first_write()
        self._staging.discard()  # a partly received snapshot
        self._put_meta("starts", starts)
        self._put_meta("format", self._format)  # only known after the log was read

    def _watermark_above(self, recovered: Recovered) -> Watermark | None:
        """Return the store's watermark if it proves that the database has lost saves, else None."""
        found = Watermark.of(recovered)._replace(starts=recovered.starts - 1)  # without this start
        saved = self._read_watermark(recovered.member.store)
        return saved if saved and saved > found else None

    def _read_watermark(self, store_id: str) -> Watermark | None:
        directory = self.path.parent
        evidence = watermark.read(directory, store_id), HistoryFiles(directory, store_id).read_watermark()
        return max(filter(None, evidence), default=None)

    def _record_lost_saves(self, recovered: Recovered, saved: Watermark) -> Recovered:
        """Mark the store as incomplete in the current transaction, and return its new content (protocol.md, M11)."""
        member = recovered.member
        if recovered.log.members is None:
            # Nothing is left to keep. With a new ID it is a learner, and the former watermark prevents a bootstrap.
            WatermarkFile(self.path, member.store, saved).sync()
            self._put_meta("store", store_id := uuid.uuid4().hex)
            return recovered._replace(member=Member(member.node, store_id))
        former = LocalMetadata.from_rows(member.store, recovered.metadata_rows)
        log_end = max(saved.log_end, former.lost_saves or saved.log_end)
        metadata = former._replace(lost_saves=log_end, last_lost_start=saved.starts)
        rows = metadata.rows_changed_since(former, member.store)
        self._put_metadata_rows(rows)
        self._put_meta("starts", saved.starts + 1)  # peers tell the processes of a store apart by this number
        return recovered._replace(starts=saved.starts + 1, metadata_rows=recovered.metadata_rows | rows)

    def _create(self) -> None:
        self._create_tables()
        with contextlib.suppress(PermissionError):
            sync_path(self.path.parent.parent)

    def _create_tables(self) -> None:
        for table in SCHEMA:
            self._db.execute(f"CREATE TABLE {table}")
        for name, value in {"format": FORMAT, "store": uuid.uuid4().hex, **META_DEFAULTS}.items():
            self._put_meta(name, value)

    def _recover(self, member: Member, starts: int) -> Recovered:
        """Read the state, the log and the metadata. Raise ValueError if they are damaged or inconsistent."""
        self._run_sqlite_quick_check()
        promise = Epoch(*self._get_meta("promise"))
        state = self._recover_state()
        self.budget = self.budget.for_state_size(growth.size(state))
        log, commit = self._recover_log(state.applied)
        base, applied = log.base.index, state.applied
        if not base <= applied <= commit <= log.last.index or promise.number < log.last.epoch.number:
            raise ValueError(
                f"the database has inconsistent log positions: compacted to {base}, applied {applied},"
                f" commit {commit}, last {log.last}, promised epoch {promise}"
            )
        meta = {name: self._get_meta(name) for (name,) in self._db.execute("SELECT name FROM meta")}  # verifies each
        metadata_rows = {
            name.removeprefix(METADATA_PREFIX): tuple(row)
            for name, row in meta.items()
            if name.startswith(METADATA_PREFIX)
        }
        promotions = tuple(Event(*fields) for fields in meta.get(PROMOTION_HISTORY, ()))
        return Recovered(member, starts, promise, log, commit, state, metadata_rows, promotions)

    def _run_sqlite_quick_check(self) -> None:
        """Run SQLite's quick_check on the metadata, log and session tables, and raise ValueError on damage.

        This detects rows that their page no longer lists: no checksum fails then, but the page's byte count is wrong.
        The table of keys needs no such check, because a stored hash over all keys reveals a missing one.
        """
        for table in ("meta", "log", "sessions"):
            finding = self._db.execute(f"PRAGMA quick_check({table})").fetchone()[0]
            if is_damage(self.path, finding):
                raise ValueError(f"SQLite's check of table {table} failed: {finding}")

    def _recover_log(self, applied: int) -> tuple[Log, int]:
        """Read the log from disk, and return it with the commit index.

        Entries up to `applied` are kept only as far as the memory budget allows, because a daemon with more memory may
        have written them.
        """
        kept_bytes = 0 if self.low_memory else self.budget.kept_log
        (base_epoch, base_index), packed_members = self._get_meta("base")
        base_members = unpack_members(packed_members) if packed_members else None
        base = Position(Epoch(*base_epoch), base_index)
        log = Log(base, base_members, epoch_starts=self._get_epoch_starts(base))
        commit = self._get_meta("commit")
        for batch_commit, entries in _joined_log_rows(self._saved_entries()):
            commit = max(commit, batch_commit)
            self._raise_format_for_entries(entries)
            log.append(entry for entry in entries if entry.index > base_index)
            compact_to = min(applied, log.compaction_index(kept_bytes, log.last.index))
            if compact_to > log.base.index:
                log.compact(compact_to)
            self._db.feed_watchdog()
        return log, commit

    def _get_epoch_starts(self, base: Position) -> EpochStarts:
        """Return where the epochs began in the log that is compacted up to `base`, as far as that is recorded."""
        if self._db.execute("SELECT 1 FROM meta WHERE name = ?", EPOCH_STARTS).fetchone():
            starts = unpack_epoch_starts(self._get_meta(EPOCH_STARTS))
            if leads_to(starts, base):  # 0.10.0 may have compacted the log without updating the row
                return starts
        return (base,)

    def _saved_entries(self) -> Iterator[tuple[int, tuple[Entry, ...]]]:
        """Verify each row of the log table, and yield (commit index when it was saved, its entries)."""
        for first, last, data, stored_sum in self._db.execute("SELECT first, last, data, sum FROM log ORDER BY first"):
            verify(first, data, stored_sum, f"log entries {first} to {last}")
            commit, entries = unpack_log_row(first, data)
            if entries[-1].index != last:
                raise ValueError(
                    f"the log record for entries {first} to {last} holds entries {first} to {entries[-1].index}"
                )
            yield commit, entries

    def _raise_format_for_entries(self, entries: Sequence[Entry]) -> None:
        if VERSION not in map(KIND_OF_ENTRY, entries):  # the usual case, without a loop in Python
            return
        for entry in entries:
            if entry.kind == VERSION:
                self._raise_format_for_version(unpack_version(entry.data))

    def _raise_format_for_version(self, version: int) -> None:
        """Raise the store's format number to the one that this log version needs, within the current transaction.

        The previous release then refuses the store, instead of misreading its newer data.
        """
        needed = min(version, LOG_VERSION) + FORMAT_OFFSET  # the core refuses a newer version, and says why
        if self._format < needed:
            self._format = needed
            if self._db.in_transaction:  # a start only reads at first, and leaves this to `_record_start`
                self._put_meta("format", self._format)

    def _recover_state(self) -> State:
        state = State()
        self._restore_state(state, self._segments.recover())
        self._raise_format_for_version(state.log_version)
        return state

    def _restore_state(self, state: State, builder: StateBuilder) -> None:
        """Fill `state` with the keys in `builder`, and with the stored sessions, leases, users and metadata."""
        for number, data, stored_sum in self._db.execute("SELECT id, data, sum FROM sessions"):
            verify(number, data, stored_sum, _record_name(number))
            builder.records[number] = data
            if len(builder.records) % FEED_WATCHDOG_EVERY_LEASES == 0:
                self._db.feed_watchdog()
        applied, revision, state_hash, *version_2_fields = self._get_meta("state")
        metadata = StateMetadata(revision, int(state_hash, 16), *version_2_fields)
        state.restore(applied, metadata, builder, feed_watchdog=self._db.feed_watchdog)

    def load_state(self, feed_watchdog: Callable[[], None]) -> State:
        """Load the state from the snapshot that a save has just installed. Raises StoreBroken or StoreCorrupt."""
        previous, self._db.feed_watchdog = self._db.feed_watchdog, feed_watchdog
        try:
            return self._recover_state()
        except (sqlite3.Error, OSError) as error:
            raise self._db.fatal_error("loading a snapshot into this node's database", error) from error
        except ValueError as error:
            raise classify(self.path, error) from error
        finally:
            self._db.feed_watchdog = previous

    # --- Saving ---

    def save(self, save: Save) -> None:
        """Write a batch of changes from the core (log entries, vote, keys) in one transaction, durable on return.

        Raises StoreBroken, after which the process must exit.
        """
        started = self._start_save(save)
        with self._failing_fatally():
            if save.is_lone_command and not self._staging.has_obsolete_tables:
                self._db.empty_cache()  # as `begin` does. The one statement that follows is a transaction of its own
                commit_started_s = time.monotonic()
                with self._db.committing():
                    self._append(save.entries, save.commit)
            else:
                self._db.begin()
                self._write(save)
                commit_started_s = time.monotonic()
                with self._db.committing(self._db.uncheckpointed_bytes - started.uncheckpointed_bytes):
                    self._db.execute("COMMIT")
        self._on_durable(started, time.monotonic() - commit_started_s)

    def begin_save(self, save: Save) -> StartedSave:
        """Write like `save`, but leave the commit to a thread. Until `end_save`, the store must not be used.

        Call this only if `database.may_commit_in_background`. Raises StoreBroken, after which the process must exit.
        """
        started = self._start_save(save)
        with self._failing_fatally():
            self._db.begin()
            self._write(save)
        self._db.begin_commit()
        return started

    def end_save(self, started: StartedSave) -> None:
        """Wait until a save that `begin_save` has started is durable. Raises StoreBroken, like that."""
        with self._failing_fatally():
            commit_s = self._db.end_commit()
        self._on_durable(started, commit_s)

    @contextlib.contextmanager
    def _failing_fatally(self) -> Iterator[None]:
        """Turn the errors of a save into StoreBroken. Handle no input in the block: a ValueError counts as damage."""
        try:
            yield
        except (sqlite3.Error, OSError, OverflowError) as error:
            raise self._db.fatal_error("saving", error) from error
        except ValueError as error:
            raise classify(self.path, error) from error

    def _start_save(self, save: Save) -> StartedSave:
        """Do what precedes the transaction."""
        started = StartedSave(save, time.monotonic(), self._db.uncheckpointed_bytes)
        if save.history:
            self.history.save(save.history, self.budget.history, self._watermark.saved)
        if self.history.unlogged_warning:  # a moved directory's state must not pass its history's last mark
            with self._failing_fatally():
                self._db.check_files()
        return started

    def _on_durable(self, started: StartedSave, commit_s: float) -> None:
        """Record a committed save in the statistics and in the watermark, which must precede its acknowledgment."""
        self.sync_time.observe(commit_s, self._db.uncheckpointed_bytes - started.uncheckpointed_bytes)
        self._watermark.on_saved(started.save)
        self._db.uncheckpointed_bytes += SAVE_BYTES_MIN
        self.save_latency.observe(time.monotonic() - started.at_s)

    def _write(self, save: Save) -> None:
        """Write each part of `save` to its table, within the caller's transaction."""
        for chunk in save.staged:  # of a snapshot that is being received
            self._staging.add(chunk)
        if save.snapshot:
            self._install_snapshot(save.snapshot)
        if save.truncate_from is not None:
            self._truncate(save.truncate_from, save.commit)
        for row in _log_rows(save.entries):
            self._append(row, save.commit)
        if save.promise:
            self._put_meta("promise", save.promise)
        if save.metadata_rows:
            self._put_metadata_rows(save.metadata_rows)
        if save.promotions:
            self._put_meta(PROMOTION_HISTORY, save.promotions)
        if changes := save.changes:
            self._flush_state(changes)
        if save.compact and save.compact[0].index >= self._base_index:
            position, members = save.compact
            # The condition on `last` would suffice, but only `first` is indexed. Rows do not overlap.
            self._db.execute("DELETE FROM log WHERE first <= ?1 AND last <= ?1", position.index)
            self._put_base(position, members, save.epoch_starts)
        if save.changes or not save.entries:  # otherwise the log row has the commit index, which saves a page write
            self._put_meta("commit", save.commit)
        self._staging.cleanup_step()

    def _append(self, entries: list[Entry], commit: int) -> None:
        self._raise_format_for_entries(entries)
        first, data = entries[0].index, pack([commit, pack_runs(entries)])
        self.written_bytes += len(data)
        self._db.execute("INSERT INTO log VALUES (?, ?, ?, ?)", first, entries[-1].index, data, checksum(first, data))
        self._db.uncheckpointed_bytes += len(data)

    def _truncate(self, index: int, commit: int) -> None:
        """Delete the log entries from `index` on.

        A row that also holds earlier entries is rewritten with only those.
        """
        self._db.execute("DELETE FROM log WHERE first >= ?", index)
        straddling = self._db.execute("SELECT first, data, sum FROM log WHERE last >= ?", index).fetchall()
        for first, data, stored_sum in straddling:
            verify(first, data, stored_sum, f"the log entries from {first} on")  # or damage would get a valid checksum
            self._db.execute("DELETE FROM log WHERE first = ?", first)
            self._append([entry for entry in unpack_log_row(first, data)[1] if entry.index < index], commit)

    def _flush_state(self, changes: Changes) -> None:
        """Write the keys, sessions and leases that changed in memory to their tables on disk."""
        if changes.emptied:  # an import reuses old revisions, so a sweep could mistake an old row for a live one
            self._segments = self._staging.empty_segments()
        self._segments.flush(changes, self.written_bytes - self._flushed_bytes, thorough=self.defragmenting)
        if self._flushes_before_vacuum:
            self._flushes_before_vacuum -= 1
        closed = ((number,) for number, data in changes.records.items() if data is None)
        self._db.execute_many("DELETE FROM sessions WHERE id = ?", closed)
        changed = ((number, data) for number, data in changes.records.items() if data is not None)
        self._db.replace_rows("sessions", changed)
        self._flushed_bytes = self.written_bytes
        self._put_state(changes.applied, changes.metadata)

    def _install_snapshot(self, snapshot: SnapshotHeader) -> None:
        """Replace the stored state with the fully received snapshot, and empty the log so that it continues there."""
        self._db.execute("DELETE FROM log")
        self._segments = self._staging.install(snapshot)
        self._put_state(snapshot.at.index, snapshot.metadata)
        self._put_base(snapshot.at, snapshot.members, snapshot.epoch_starts)

    def _put_state(self, applied: int, metadata: StateMetadata) -> None:
        self._raise_format_for_version(metadata.log_version)
        fields = [applied, metadata.revision, f"{metadata.hash:x}", metadata.log_version, metadata.compacted]
        self._put_meta("state", fields)
        self.flushed_index = applied

    def _put_base(self, position: Position, members: MemberList, epoch_starts: EpochStarts) -> None:
        self._put_meta("base", [position, pack_members(members)])
        self._base_index = position.index
        epoch_starts = epoch_starts or (position,)
        if epoch_starts != self._epoch_starts:  # the row can have many pages, and changes only after an election
            self._put_meta(EPOCH_STARTS, pack_epoch_starts(epoch_starts))
            self._epoch_starts = epoch_starts

    def _put_metadata_rows(self, rows: MetadataRows) -> None:
        for key, value in rows.items():
            self._put_meta(METADATA_PREFIX + key, value)

    def _get_meta(self, name: str) -> Any:
        row = self._db.execute("SELECT value, sum FROM meta WHERE name = ?", name).fetchone()
        if row is None:
            raise ValueError(f"the database's metadata row {name} is missing, so the store cannot be loaded")
        packed, stored_sum = row
        verify(name, packed, stored_sum, name)
        return msgpack.unpackb(packed)

    def _put_meta(self, name: str, value: Any) -> None:
        data = msgpack.packb(value)
        self._db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?, ?)", name, data, checksum(name, data))

    # --- Between saves ---

    def checkpoint_if_due(self) -> None:
        """Checkpoint the write-ahead log if that is due, and delete an obsolete history file.

        Call this after a loop iteration's saves, when nothing is waiting for the disk. Raises StoreBroken.
        """
        self._db.checkpoint_if_due()
        self.history.delete_one_obsolete_file()

    def probe_sync_time(self) -> None:
        """Measure one sync, although there is nothing to save. Raises StoreBroken."""
        self._db.empty_cache()
        started_s = time.monotonic()
        try:
            self._db.commit_nothing()
        except sqlite3.Error as error:
            raise self._db.fatal_error("measuring the disk's sync time", error) from error
        self.sync_time.observe(time.monotonic() - started_s, 0)
        self._db.uncheckpointed_bytes += SAVE_BYTES_MIN

    @property
    def sweep_due(self) -> bool:
        """Whether the keys should be flushed to disk soon, even without changes, because a flush reclaims space."""
        return self._flushes_before_vacuum > 0 or self._segments.needs_sweep(thorough=self.defragmenting)

    def begin_defragmenting(self) -> None:
        """Start shrinking the database file. The caller must then call `defragment_step` repeatedly.

        The steps take effect only after two flushes of the state: the first finds out which stored rows are obsolete,
        and the second shortens the log.
        """
        self.defragmenting, self.defragment_error = True, ""
        self._flushes_before_vacuum = 2

    def defragment_step(self) -> None:
        """Return a few unused pages of the database file to the file system, as one step of a defragmentation.

        This does nothing while obsolete rows still await garbage collection. It clears `defragmenting` when the job
        ends, and sets `defragment_error` if the file cannot be shrunk. Raises StoreBroken.
        """
        if not self.sweep_due:
            try:
                self.defragmenting = not defragmenter.vacuum_step(self._db, self.measure_space().disk_bytes)
            except defragmenter.CannotDefragment as why:
                self.defragmenting, self.defragment_error = False, str(why)

    def measure_space(self) -> Space:
        """Return the disk space left after pending checkpoints and flushes, deleting history files if it is low.

        SQLite keeps the database's unused pages and writes to them again, so they count as free. But they do not help
        the write-ahead log, which grows outside: so they count for no more than the file system's own free space.
        Raises StoreBroken, also if the store's files are no longer in the data directory.
        """
        try:
            self._db.check_files()
            file_system = os.statvfs(self.path.parent)
            unused_pages = self._db.execute("PRAGMA freelist_count").fetchone()[0]
            unused_bytes = unused_pages * self._db.execute("PRAGMA page_size").fetchone()[0]
        except (OSError, sqlite3.Error) as error:
            raise self._db.fatal_error("measuring free disk space for the database", error) from error
        free = file_system.f_bavail * file_system.f_frsize
        pending_bytes = self._db.uncheckpointed_bytes + 2 * (self.written_bytes - self._flushed_bytes)
        left = max(0, free + min(free, unused_bytes) - pending_bytes)
        reserve = min(RESERVE_BYTES, file_system.f_blocks * file_system.f_frsize // RESERVE_PART)
        left += self.history.make_room_or_pause(HISTORY_RESERVE_FACTOR * reserve - left)
        low = left < (reserve * RESERVE_HYSTERESIS if self._db.low_on_space else reserve)
        self._db.low_on_space = low
        few_inodes = file_system.f_files > 0 and file_system.f_favail < INODES_MIN  # btrfs has 0 of 0
        return Space(left, reserve, low, few_inodes, free)

    # --- For the scrubber (food/daemon/scrub) ---

    @property
    def database(self) -> Database:
        return self._db

    @property
    def segments(self) -> Segments:
        return self._segments

    @property
    def is_receiving_snapshot(self) -> bool:
        return self._staging.is_receiving

    def write_watermark(self) -> None:
        """Make sure that the next start notices the loss of anything that has been saved so far. Raises OSError."""
        with self._db.syncs.syncing():
            self._watermark.sync()

    def replace_database(self, rewritten: Store) -> None:
        """Delete this store's damaged database, and continue with that of `rewritten`, which must be closed.

        Nothing is read from the damaged files. After a crash, the next start finds either them or the new database.
        Raises StoreBroken, after which the process must exit.
        """
        try:
            os.rename(rewritten.path, self.path.with_name(REWRITTEN_FILE))
            sync_path(self.path.parent)
            self.path.unlink()
            sync_path(self.path.parent)
            self._db.close()
            self._finish_replacement()
            rewritten._db.path, rewritten._db.feed_watchdog = self.path, self._db.feed_watchdog
            rewritten._db.syncs = self._db.syncs
            rewritten._db.checkpoints = self._db.checkpoints + 1
            self._db, self._segments, self._staging = rewritten._db, rewritten._segments, rewritten._staging
            self._db.open()
            self._db.execute("BEGIN EXCLUSIVE")
            self._put_meta("format", rewritten._format)  # any write creates the write-ahead log
            self._db.execute("COMMIT")
            sync_path(self.path.parent)
            self._db.record_file_identities()
        except (sqlite3.Error, OSError) as error:
            raise StoreBroken(f"replacing the damaged database failed: {describe(self.path, error)}") from error
        self._format, self._base_index = rewritten._format, rewritten._base_index
        self._epoch_starts = rewritten._epoch_starts
        self.flushed_index = rewritten.flushed_index
        self._discard_repair_files()

    def close(self) -> None:
        self._db.close()


class _Sample(Store):
    """A small in-memory store for a self-test. No disk can damage it, so a read failure is the machine's fault."""

    def __init__(self) -> None:
        self.path, self._format, self.budget, self.low_memory = Path("sample"), FORMAT, LARGE, False
        self.written_bytes = self._flushed_bytes = self._flushes_before_vacuum = 0
        self.defragmenting = False
        self._db = Database(self.path)
        self._segments, self._staging = Segments(self._db), Staging(self._db)

    def write_and_read(self) -> None:
        """Save a few entries and their state, load them again, and assert that nothing has changed."""
        epoch, state = Epoch(1, "sample"), State()
        members = MemberList(1, "sample", (Member("sample", "sample"),))
        entries = [Entry(1, epoch, Kind.MEMBERS, pack_members(members))]
        state.raise_log_version(1, LOG_VERSION)
        commands: list[list[Any]] = [["open"], ["grant", 1, 60_000], ["put", b"key", b"value"]]
        for index, command in enumerate(commands, 2):
            entries.append(Entry(index, epoch, Kind.COMMAND, msgpack.packb([0, 0, 0, *command])))
            state.apply(index, entries[-1].data)
        self._db.open_in_memory()
        with contextlib.closing(self):
            self._create_tables()
            self._write(Save(entries=entries, promise=epoch, changes=state.take_changes(), commit=state.applied))
            loaded = self._load("sample")
        assert (loaded.log.members, loaded.state.rows, loaded.state.hash) == (members, state.rows, state.hash), (
            "the sample store was read back with different content"
        )


def _run_storage_self_test(directory: Path) -> None:
    """Raise StoreBroken if this machine cannot read back even an in-memory sample store.

    Broken libraries raise the same exceptions as damaged data, and fail on all nodes alike, so they must not cause a
    quarantine.
    """
    untouched = f"the store in {directory} was left as it is"
    if refusal := blake2b_error():
        raise StoreBroken(f"{refusal} ({untouched})")
    try:
        _Sample().write_and_read()
    except MemoryError as error:
        raise classify(directory, error) from error
    except Exception as error:
        raise StoreBroken(
            f"{sys.executable} failed food's storage self-test ({type(error).__name__}: {error}): reinstall Python,"
            f" SQLite, msgpack and sortedcontainers ({untouched})"
        ) from error


def quarantine(directory: Path, why: str, stamp: str, *, empty: bool = False) -> Path:
    """Move a store that must no longer vote into a subdirectory for inspection, and return that directory.

    The next start creates an empty store with a new ID, which is a learner until it is added to the membership. `empty`
    says that the store is known to hold no log. Raises StoreBroken.
    """
    _run_storage_self_test(directory)
    try:
        target = move_aside(directory, why, stamp)
        if empty:
            (target / WAS_EMPTY_FILE).touch()
    except OSError as error:
        raise StoreBroken(
            f"{why}; moving the database to a quarantine directory also failed: {describe(directory, error)}"
        ) from error
    return target


def _record_name(number: int) -> str:
    if number == IMPORT:
        return "the import"
    if number == TRAIL:
        return "the audit trail"
    return f"client session {number}" if number > 0 else f"lease {-number}" if number else "the table of users"


def _log_rows(entries: list[Entry]) -> Iterator[list[Entry]]:
    """Group entries into rows of bounded size, because SQLite limits values and a truncation may rewrite a row."""
    if 0 < len(entries) <= ROW_ENTRIES_MAX and data_bytes(entries) <= ROW_BYTES_MAX:  # the usual case
        yield entries
        return
    row: list[Entry] = []
    size = 0
    for entry in entries:
        size += len(entry.data)
        if row and (size > ROW_BYTES_MAX or len(row) >= ROW_ENTRIES_MAX):
            yield row
            row, size = [], len(entry.data)
        row.append(entry)
    if row:
        yield row


def _joined_log_rows(rows: Iterable[tuple[int, Sequence[Entry]]]) -> Iterator[tuple[int, list[Entry]]]:
    """Join rows of (commit index, entries) into batches, each with the highest commit index so far.

    A row may hold only one entry, and to compact a long log after each of those would take quadratic time.
    """
    batch: list[Entry] = []
    commit = size = 0
    for row_commit, entries in rows:
        commit = max(commit, row_commit)
        batch += entries
        size += data_bytes(entries)
        if size >= ROW_BYTES_MAX or len(batch) >= ROW_ENTRIES_MAX:
            yield commit, batch
            batch, size = [], 0
    yield commit, batch


def unpack_log_row(first: int, data: bytes) -> tuple[int, tuple[Entry, ...]]:
    """Decode a row of the log table into the commit index when it was saved, and its entries."""
    row = msgpack.unpackb(data)
    commit, runs = row if type(row[0]) is int else (0, row)
    return commit, unpack_runs(first - 1, runs)
