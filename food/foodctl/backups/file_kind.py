"""Tells a snapshot of etcd from a backup of food's own, also in a pipe, which can be read only once."""

from __future__ import annotations

import io
from typing import IO, Any

from food.etcd_snapshot.reader import has_snapshot_magic

BEGINNING_BYTES = 20


def detect_format(file: IO[bytes]) -> tuple[IO[bytes], bool]:
    """What to read in place of `file`, from the same byte on, and whether it is etcd's."""
    beginning = file.read(BEGINNING_BYTES)
    if file.seekable():
        file.seek(-len(beginning), io.SEEK_CUR)
    else:
        file = io.BufferedReader(_Rejoined(beginning, file))
    return file, has_snapshot_magic(beginning)


class _Rejoined(io.RawIOBase):
    def __init__(self, beginning: bytes, rest: IO[bytes]):
        self._beginning, self._rest = beginning, rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        size = len(buffer)
        data, self._beginning = self._beginning[:size] or self._rest.read(size), self._beginning[size:]
        buffer[: len(data)] = data
        return len(data)
