"""Sorts records by revision in a temporary file: food has its keys in their own order, etcd in that of their changes.

Records are appended as they come. Only their places are sorted, RUN_RECORDS at a time, and these runs are merged when
they are read. So the file is hardly larger than the records. It has no name, and is gone with its process.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from heapq import merge
from struct import Struct
from tempfile import TemporaryFile

DIRECTORY = "/var/tmp"  # /tmp is often in memory
# It may be the file system of food's data. Twice what food needs there to take writes (food/daemon/storage/store.py):
FREE_BYTES_MIN, FREE_PART_MIN = 512 * 1024 * 1024, 4
WRITE_BYTES = 1024 * 1024
RUN_RECORDS = 50_000
READ_RECORDS = 400  # of each run at a time

_PLACE = Struct(">QQI")  # revision, position, size: they sort as bytes


class NoSpace(OSError):
    """The temporary file cannot be written. The text names the remedy."""


class Spool:
    """Raises NoRoom."""

    def __init__(self) -> None:
        self._directory = os.environ.get("TMPDIR") or DIRECTORY
        try:
            self._file = TemporaryFile(dir=self._directory, buffering=0)  # noqa: SIM115  # `close` closes it
        except OSError as error:
            raise self._no_space(error.strerror) from None
        self._unwritten = bytearray()
        self._size = 0  # with that
        self._places: list[bytes] = []
        self._runs: list[tuple[int, int]] = []  # where each begins and ends

    def close(self) -> None:
        self._file.close()

    def add(self, revision: int, record: bytes) -> None:
        self._places.append(_PLACE.pack(revision, self._size, len(record)))
        self._append(record)
        if len(self._places) == RUN_RECORDS:
            self._end_run()

    def sorted_index(self) -> Iterator[tuple[int, int, int]]:
        """Revision, position and size of each record; by revision, and then as they were added."""
        self._end_run()
        self._write()
        return merge(*(self._run(*run) for run in self._runs))

    def fetch(self, at: int, size: int) -> bytes:
        data = os.pread(self._file.fileno(), size, at)
        assert len(data) == size
        return data

    def _run(self, start: int, end: int) -> Iterator[tuple[int, int, int]]:
        step = READ_RECORDS * _PLACE.size
        for at in range(start, end, step):
            yield from _PLACE.iter_unpack(self.fetch(at, min(step, end - at)))

    def _end_run(self) -> None:
        if self._places:
            start = self._size
            self._append(b"".join(sorted(self._places)))
            self._runs.append((start, self._size))
            self._places = []

    def _append(self, data: bytes) -> None:
        self._unwritten += data
        self._size += len(data)
        if len(self._unwritten) >= WRITE_BYTES:
            self._write()

    def _write(self) -> None:
        disk = os.fstatvfs(self._file.fileno())
        keep = min(FREE_BYTES_MIN, disk.f_blocks * disk.f_frsize // FREE_PART_MIN)
        # A small store takes no room to speak of, and its snapshot may be wanted most when the disk is full.
        if self._size > WRITE_BYTES and keep and disk.f_bavail * disk.f_frsize - len(self._unwritten) < keep:
            raise self._no_space(f"{os.strerror(errno.ENOSPC)} but the {keep / 2**20:.0f} MiB that must stay free")
        try:
            while self._unwritten:
                del self._unwritten[: self._file.write(self._unwritten)]
        except OSError as error:
            raise self._no_space(error.strerror) from None

    def _no_space(self, why: str | None) -> NoSpace:
        return NoSpace(
            f"the snapshot's temporary file in {self._directory} cannot be written: {why}. It is about as large as all"
            " keys and values: make room there, or run `foodctl backup --format etcd` with TMPDIR set to another place"
        )
