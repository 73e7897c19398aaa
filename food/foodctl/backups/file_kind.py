"""Distinguish an etcd snapshot from a food backup, even in a pipe, which can be read only once."""

from __future__ import annotations

import io
from typing import IO, Any

from food.etcd_snapshot.reader import has_snapshot_magic

BEGINNING_BYTES = 20


def detect_format(file: IO[bytes]) -> tuple[IO[bytes], bool]:
    """Peek at the file's first bytes, and return (stream, whether it is an etcd snapshot).

    The caller must read from the returned stream, which still includes those bytes even if `file` is a pipe.
    """
    beginning = file.read(BEGINNING_BYTES)
    if file.seekable():
        file.seek(-len(beginning), io.SEEK_CUR)
    else:
        file = io.BufferedReader(_Rejoined(beginning, file))
    return file, has_snapshot_magic(beginning)


class _Rejoined(io.RawIOBase):
    """A stream that replays the bytes already read from a pipe, and then continues with the pipe."""

    def __init__(self, beginning: bytes, rest: IO[bytes]):
        self._beginning, self._rest = beginning, rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        size = len(buffer)
        data, self._beginning = self._beginning[:size] or self._rest.read(size), self._beginning[size:]
        buffer[: len(data)] = data
        return len(data)
