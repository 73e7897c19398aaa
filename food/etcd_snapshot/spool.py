"""Sort records by revision in a temporary file: food exports in key order, but etcd stores in revision order.

Records are appended as they arrive. Only their index entries are sorted, in runs of RUN_RECORDS that are merged on
reading, so the file is hardly larger than the records. It is unnamed, and disappears when the process exits.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from heapq import merge
from struct import Struct
from tempfile import TemporaryFile

DIRECTORY = "/var/tmp"  # /tmp is often in memory
# The data directory may be on the same file system, so leave twice the free space that food needs to accept writes
# (food/daemon/storage/store.py).
FREE_BYTES_MIN, FREE_PART_MIN = 512 * 1024 * 1024, 4
WRITE_BYTES = 1024 * 1024
RUN_RECORDS = 50_000
READ_RECORDS = 400  # of each run at a time

_INDEX_ENTRY = Struct(">QQI")  # revision, position, size: they sort as bytes


class NoSpace(OSError):
    """The temporary file cannot be written. The text names the remedy."""


class Spool:
    """A temporary file of records that can be read in revision order. Raises NoSpace if it cannot be written."""

    def __init__(self) -> None:
        self._directory = os.environ.get("TMPDIR") or DIRECTORY
        try:
            self._file = TemporaryFile(dir=self._directory, buffering=0)  # noqa: SIM115  # `close` closes it
        except OSError as error:
            raise self._no_space(error.strerror) from None
        self._unwritten = bytearray()
        self._size = 0  # including `_unwritten`
        self._index_entries: list[bytes] = []
        self._runs: list[tuple[int, int]] = []  # where each begins and ends

    def close(self) -> None:
        self._file.close()

    def add(self, revision: int, record: bytes) -> None:
        self._index_entries.append(_INDEX_ENTRY.pack(revision, self._size, len(record)))
        self._append(record)
        if len(self._index_entries) == RUN_RECORDS:
            self._end_run()

    def sorted_index(self) -> Iterator[tuple[int, int, int]]:
        """Iterate over (revision, position, size) of all records, by revision and then in insertion order."""
        self._end_run()
        self._write()
        return merge(*(self._run(*run) for run in self._runs))

    def fetch(self, at: int, size: int) -> bytes:
        data = os.pread(self._file.fileno(), size, at)
        assert len(data) == size
        return data

    def _run(self, start: int, end: int) -> Iterator[tuple[int, int, int]]:
        step = READ_RECORDS * _INDEX_ENTRY.size
        for at in range(start, end, step):
            yield from _INDEX_ENTRY.iter_unpack(self.fetch(at, min(step, end - at)))

    def _end_run(self) -> None:
        if self._index_entries:
            start = self._size
            self._append(b"".join(sorted(self._index_entries)))
            self._runs.append((start, self._size))
            self._index_entries = []

    def _append(self, data: bytes) -> None:
        self._unwritten += data
        self._size += len(data)
        if len(self._unwritten) >= WRITE_BYTES:
            self._write()

    def _write(self) -> None:
        disk = os.fstatvfs(self._file.fileno())
        keep = min(FREE_BYTES_MIN, disk.f_blocks * disk.f_frsize // FREE_PART_MIN)
        # Exempt a small store: it needs hardly any space, and its snapshot may be needed most when the disk is full.
        if self._size > WRITE_BYTES and keep and disk.f_bavail * disk.f_frsize - len(self._unwritten) < keep:
            raise self._no_space(f"{os.strerror(errno.ENOSPC)} ({keep / 2**20:.0f} MiB must stay free)")
        try:
            while self._unwritten:
                del self._unwritten[: self._file.write(self._unwritten)]
        except OSError as error:
            raise self._no_space(error.strerror) from None

    def _no_space(self, why: str | None) -> NoSpace:
        return NoSpace(
            f"the snapshot's temporary file in {self._directory} cannot be written: {why}. It is about as large as all"
            " keys and values: free space there, or run `foodctl backup --format etcd` with TMPDIR set to another place"
        )
