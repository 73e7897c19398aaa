"""Persists the watch history across restarts: each change's revision, key and previous row.

The history is kept in files beside the database, so a failure here never harms the store. Whatever cannot be read
or written is discarded, and watches get "compacted".

    file       HEADER, then msgpack values, three at a time: a change, a jump, a watermark or a mark
    change     revision, key, the previous row as encoded by `Row`, or nil
    jump       from, nil, to
    watermark  0, nil, a signature, the store's `Watermark` and the checksum so far
    mark       revision, nil, a signature and the checksum so far: the history is complete up to this revision

A mark is durable before the state's tables advance to its revision. So startup finds one for the state's revision,
unless a release without these files has used the store since. Anything after that mark is truncated, because the log
replay recreates it. Each file's header has the checksum of the whole previous file, so that a missing file is detected.

A mark may be ahead of the database after a power loss. A watermark never is, because it describes only earlier saves.

Stored format: the history of changes, `changes-*`, with the header `food changes 1`.
"""

from __future__ import annotations

import contextlib
import gc
import os
import stat
import struct
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain, filterfalse
from operator import itemgetter
from pathlib import Path
from zlib import crc32

import msgpack

from food.core.state.machine import State
from food.core.state.recent_changes import RevisionJump, SavedHistory, UnsavedHistory
from food.daemon.storage.sync_progress import SyncProgress
from food.daemon.storage.watermark import Watermark

PREFIX = "changes-"
MAGIC = b"food changes 1\n"
# MAGIC, the store, whether it follows a file, that one's checksum, `since` of `SavedHistory`
HEADER = struct.Struct(">15s32s?IQ")
MARK = struct.Struct(">BQ3s8s")  # msgpack of a fixed size; the checksum follows
WATERMARK = struct.Struct(">12s5Q")  # likewise
WATERMARKS_TRIED_MAX = 4  # per file: only the last can be torn, but values can imitate the signature
CHECKSUM = struct.Struct(">I")
FILE_BYTES = 2 * 1024 * 1024  # a new file starts at this size; old changes are deleted a file at a time
PART_CHANGES, PART_BYTES = 2_000, 1024 * 1024  # limits on the changes encoded at a time
READ_BYTES_MAX = 8 * FILE_BYTES  # larger than any full file plus one more part
SLACK_BYTES = 2 * READ_BYTES_MAX  # the oldest file may be mostly obsolete
STORED, KEY = itemgetter(0, 1, 3), itemgetter(1)  # of a change
SAFE_OPEN_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK  # a symlink or FIFO with such a name must not block startup


@dataclass(slots=True)
class File:
    path: Path
    since: int  # this file and the later ones contain every change after this revision
    size: int
    checksum: int = 0  # CRC of those `size` bytes


class HistoryFiles:
    """The files that persist a store's watch history.

    No method raises on an I/O error. Instead, history is discarded and `warning` gets a message for the log.
    """

    def __init__(self, directory: Path, store: str, syncs: SyncProgress | None = None):
        self.unlogged_warning = ""  # the daemon logs and clears it
        self._syncs = syncs or SyncProgress()
        self._directory = directory
        self._store = store.encode()
        self._files: deque[File] = deque()  # oldest first, without a gap
        self._obsolete: deque[Path] = deque()
        self._last_file_number = 0  # the highest file number ever used
        self._checksum = 0  # CRC of the last file's whole content
        self._last_revision = 0  # the files have no change after this one
        self._ends_with_mark = False  # whether they end with a mark
        self._paused = self._failing = False

    @property
    def size(self) -> int:
        return sum(file.size for file in self._files)

    @property
    def files(self) -> list[File]:
        """The files that a restart would read, oldest first."""
        return [*self._files]

    # --- Recovery at startup ---

    def read_watermark(self) -> Watermark | None:
        """Return the last intact watermark in the newest files, or None. Call this before `recover` truncates them."""
        for path in self._paths_newest_first()[:2]:  # the newest may have been created just before a crash
            data = self._read(path)
            start = len(data)
            for _ in range(WATERMARKS_TRIED_MAX):
                if (start := data.rfind(self._watermark_signature, 0, start)) < 0:
                    break
                if _has_checksum_at(data, start + WATERMARK.size):
                    return Watermark(*WATERMARK.unpack_from(data, start)[1:])
        return None

    @property
    def _watermark_signature(self) -> bytes:
        return b"\x00\xc0\xc4\x34" + self._store[:8]

    def _paths_newest_first(self) -> list[Path]:
        return sorted(self._directory.glob(f"{PREFIX}{'[0-9]' * 12}"), reverse=True)

    def recover(self, state: State, load: bool = True, on_progress: Callable[[], None] = lambda: None) -> None:
        """Load into `state` the contiguous watch history that leads up to its revision, and delete all other files.

        With `load=False`, nothing is loaded and all history files are deleted.
        """
        paths: list[Path] = []
        gc_was_enabled = gc.isenabled()
        gc.disable()  # it would scan the state repeatedly, and there are no cycles
        try:
            paths = self._paths_newest_first()
            self._last_file_number = int(paths[0].name.removeprefix(PREFIX)) if paths else 0
            if load:
                parts = self._recover_newest_first(paths, state.revision, on_progress)
                state.recent.restore(parts, state.rows, state.compacted)
        except (OSError, ValueError, TypeError, struct.error, MemoryError, msgpack.UnpackException) as error:
            self._files.clear()
            self.unlogged_warning = f"{type(error).__name__}: {error}"
        finally:
            if gc_was_enabled:
                gc.enable()
        if self.unlogged_warning:
            lost = f"changes up to revision {state.recent.since} can no longer be watched here"
            self.unlogged_warning = f"{lost}: {self.unlogged_warning}"
        self._last_revision, self._ends_with_mark = state.revision, True
        self._obsolete.extend(sorted({*paths} - {file.path for file in self._files}))
        while self._obsolete:  # delete them now, because a later file would hide the valid ones
            self.delete_one_obsolete_file()

    def _recover_newest_first(
        self, paths: list[Path], revision: int, on_progress: Callable[[], None]
    ) -> Iterator[SavedHistory]:
        """Yield each file's watch history, newest first, from `revision` back to the first gap or damaged file.

        This also registers the files as in use, and truncates the newest one after its end marker for `revision`.
        """
        mark = self._pack_mark(revision)
        expected_checksum = 0  # from the header of the next newer file
        for path in paths:
            on_progress()
            data = self._read(path)
            if not self._files:  # still looking for the file with the mark
                mark_start = data.find(mark)
                if mark_start < 0:
                    continue
                mark_end = mark_start + len(mark)
                if not _has_checksum_at(data, mark_end):
                    self.unlogged_warning = f"{path} is damaged"
                    return
                data = data[: mark_end + CHECKSUM.size]
                os.truncate(path, len(data))
                self._checksum = expected_checksum = crc32(data)
            elif not data or crc32(data) != expected_checksum:
                self.unlogged_warning = f"{path} is damaged, or the file after it is missing"
                return
            _, _, follows, earlier_checksum, since = HEADER.unpack_from(data)
            self._files.appendleft(File(path, since, len(data), expected_checksum))
            expected_checksum = earlier_checksum
            yield _unpacked(since, data)
            if not follows:
                return
        if paths and not self._files and revision:  # before the first revision there is nothing to lose
            self.unlogged_warning = (
                f"the files {PREFIX}* in {self._directory} do not reach the store's current revision"
            )

    def _read(self, path: Path) -> bytes:
        """Return a history file's content, or b"" if it is unreadable or does not belong to this store."""
        with contextlib.suppress(OSError), open(os.open(path, os.O_RDONLY | SAFE_OPEN_FLAGS), "rb") as file:
            file_status = os.fstat(file.fileno())
            if stat.S_ISREG(file_status.st_mode) and file_status.st_size <= READ_BYTES_MAX:
                data = file.read()
                return data if data.startswith(MAGIC + self._store) else b""
        return b""

    def _pack_mark(self, revision: int) -> bytes:
        return MARK.pack(0xCF, revision, b"\xc0\xc4\x0c", self._store)  # no value contains this signature by chance

    # --- Saving ---

    def save(self, unsaved: UnsavedHistory, bytes_max: int, watermark: Watermark | None = None) -> None:
        """Append new watch history and the store's watermark durably, or discard all history files if that fails.

        This also schedules the oldest files for deletion once they are obsolete, or the files exceed `bytes_max` by
        more than some slack. That limit is needed because the files' end markers do not count toward the history's
        memory limit.
        """
        if not unsaved.follows or self._paused:  # a gap in the history, or a nearly full disk
            self._discard_all()
        while len(self._files) > 1 and (self._files[1].since <= unsaved.since or self.size > bytes_max + SLACK_BYTES):
            self._obsolete.append(self._files.popleft().path)
        if not self._files:
            # Some changes of the first revision here may have been discarded with the earlier files.
            self._last_revision = max(unsaved.since, self._last_revision if unsaved.follows else 0)
            self._ends_with_mark = False
        has_changes = unsaved.changes or not self._ends_with_mark or unsaved.revision != self._last_revision
        if not self._paused and has_changes:
            try:
                self._append(unsaved, watermark)
                self._failing = False
            except (OSError, MemoryError) as error:
                if not self._failing:
                    self.unlogged_warning = (
                        f"watch history will not survive a restart, as it cannot be written: {error}"
                    )
                self._failing = True
                self._discard_all()
        last_changed = unsaved.changes[-1][0] if unsaved.changes else 0
        self._last_revision = max(self._last_revision, last_changed, unsaved.revision or 0)

    def _append(self, unsaved: UnsavedHistory, watermark: Watermark | None) -> None:
        with contextlib.ExitStack() as opened:
            descriptor = -1
            for data, revision in _parts(unsaved):
                if not self._files or self._files[-1].size >= FILE_BYTES:
                    descriptor = self._start_file(opened)
                elif descriptor < 0:
                    descriptor = self._open_to_sync(opened, self._files[-1].path, os.O_WRONLY | os.O_APPEND)
                self._write(descriptor, data)
                self._syncs.report(False)  # encoding many parts takes long
                self._last_revision = max(self._last_revision, revision)
            self._ends_with_mark = unsaved.revision is not None
            if watermark:
                self._write_with_checksum(descriptor, WATERMARK.pack(self._watermark_signature, *watermark))
            if unsaved.revision is not None:
                self._write_with_checksum(descriptor, self._pack_mark(unsaved.revision))

    def _start_file(self, opened: contextlib.ExitStack) -> int:
        self._last_file_number += 1
        path = self._directory / f"{PREFIX}{self._last_file_number:012}"
        header = HEADER.pack(MAGIC, self._store, bool(self._files), self._checksum, self._last_revision)
        self._open_to_sync(opened, self._directory, os.O_RDONLY | os.O_DIRECTORY)
        descriptor = self._open_to_sync(opened, path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        self._files.append(File(path, self._last_revision, 0))
        self._checksum = 0
        self._write(descriptor, header)
        return descriptor

    def _open_to_sync(self, opened: contextlib.ExitStack, path: Path, flags: int) -> int:
        """Open a file or directory, and have the exit stack sync and close it."""
        descriptor = os.open(path, flags | (0 if flags & os.O_DIRECTORY else SAFE_OPEN_FLAGS), 0o600)
        opened.callback(os.close, descriptor)
        opened.callback(self._sync, os.fsync if flags & os.O_DIRECTORY else os.fdatasync, descriptor)
        return descriptor

    def _sync(self, sync: Callable[[int], None], descriptor: int) -> None:
        with self._syncs.syncing():
            sync(descriptor)

    def _write_with_checksum(self, descriptor: int, data: bytes) -> None:
        self._write(descriptor, data + CHECKSUM.pack(crc32(data, self._checksum)))

    def _write(self, descriptor: int, data: bytes | memoryview) -> None:
        self._checksum = self._files[-1].checksum = crc32(data, self._checksum)
        self._files[-1].size += len(data)
        left = memoryview(data)
        while left:
            left = left[os.write(descriptor, left) :]

    # --- Freeing space ---

    def delete_one_obsolete_file(self) -> None:
        """Delete one obsolete file. Call this every loop iteration; deleting hundreds at once would stall the node."""
        if self._obsolete:
            with contextlib.suppress(OSError):
                self._obsolete.popleft().unlink()

    def make_room_or_pause(self, lacking_bytes: int) -> int:
        """Delete the oldest history files to free `lacking_bytes`, and return the number of bytes freed.

        Keys take priority over history: if deleting all files is not enough, writing history is paused until a later
        call finds enough room.
        """
        freed, had_files = 0, bool(self._files)
        while self._files and freed < lacking_bytes:
            file = self._files.popleft()
            self._obsolete.append(file.path)
            freed += file.size
        while self._obsolete and lacking_bytes > 0:
            self.delete_one_obsolete_file()
        self._paused = freed < lacking_bytes
        if had_files and self._paused:
            self.unlogged_warning = f"watch history will not survive a restart while {self._directory} is nearly full"
        return freed

    def _discard_all(self) -> None:
        self._obsolete.extend(file.path for file in self._files)
        self._files.clear()


def _has_checksum_at(data: bytes, offset: int) -> bool:
    """Return whether a file's content has the checksum of all earlier bytes at `offset`."""
    return data[offset : offset + CHECKSUM.size] == CHECKSUM.pack(crc32(memoryview(data)[:offset]))


def _parts(unsaved: UnsavedHistory) -> Iterator[tuple[bytes | memoryview, int]]:
    """Yield the unsaved history as (encoded bytes, last revision) parts of bounded size, at least one."""
    starts = reversed(range(0, len(unsaved.changes), PART_CHANGES))
    pending = [unsaved.changes[start : start + PART_CHANGES] for start in starts]  # a stack
    while pending:
        changes = pending.pop()
        if len(changes) > 1 and sum([len(before or b"") for _, _, _, before in changes]) > PART_BYTES:
            pending += changes[len(changes) // 2 :], changes[: len(changes) // 2]
        else:
            yield _packed([*chain.from_iterable(map(STORED, changes))]), changes[-1][0]
    yield _packed([part for start, end in unsaved.jumps for part in (start, None, end)]), 0


def _packed(values: list[object]) -> memoryview:
    """Encode the values as consecutive msgpack objects, without an array header."""
    return memoryview(msgpack.packb(values))[len(msgpack.Packer().pack_array_header(len(values))) :]


def _unpacked(since: int, data: bytes) -> SavedHistory:
    unpacker = msgpack.Unpacker(max_buffer_size=READ_BYTES_MAX, max_array_len=0, max_map_len=0)
    unpacker.feed(memoryview(data)[HEADER.size :])
    values = [*unpacker]
    columns = values[-3::-3], values[-2::-3], values[-1::-3]  # newest first; `zip` then needs no list of tuples
    keyless = filterfalse(KEY, zip(*columns, strict=True))
    jumps = [RevisionJump(start, end) for start, _, end in keyless if type(end) is int]
    return SavedHistory(since, filter(KEY, zip(*columns, strict=True)), jumps)
