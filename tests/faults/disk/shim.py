"""Build and control the I/O fault injection shim (shim.c), and read its recordings."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

SOURCE = Path(__file__).with_name("shim.c")
RECORD_HEADER = struct.Struct("<IIqQ")
NO_FAULT = 0
SHORT, HANG = -1, -2  # faults that are not an errno
STAT, READ, NAME, WRITE, SYNC = 1, 2, 4, 8, 16  # kinds of calls
ALL = STAT | READ | NAME | WRITE | SYNC
CHANGING = NAME | WRITE | SYNC  # what a full disk refuses
FULL, FAILING = errno.ENOSPC, errno.EIO


class Call(NamedTuple):
    """A recorded call, or a mark that the test put between two calls."""

    op: str
    fd: int
    offset: int
    data: bytes


def build(directory: Path) -> Path:
    """Compile the shim and return the library's path.

    Raise RuntimeError if that fails, because the tests would check nothing without it.
    """
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None:
        raise RuntimeError("no C compiler: install gcc and libc6-dev")
    library = directory / "shim.so"
    argv = [compiler, "-O1", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", str(library), str(SOURCE), "-ldl"]
    run = subprocess.run(argv, capture_output=True, text=True, check=False)
    if run.returncode:
        raise RuntimeError(f"{SOURCE} does not compile: {run.stderr}")
    return library


def environment(library: Path, root: Path, switch: Path) -> dict[str, str]:
    """Return the environment in which calls below `root` have the fault that `fail` writes to `switch`."""
    return {"LD_PRELOAD": str(library), "SHIM_ROOT": str(root), "SHIM_SWITCH": str(switch)}


def slow(delay_ms: int) -> int:
    """Return the fault that only delays a call."""
    assert -delay_ms < HANG
    return -delay_ms


def fail(switch: Path, kinds: int, fault: int) -> None:
    """Give these kinds of calls a fault, until `switch` is removed."""
    switch.with_suffix(".new").write_text(f"{kinds} {fault}\n")
    switch.with_suffix(".new").rename(switch)


class Shim:
    """The shim in this process, which must have been started with LD_PRELOAD."""

    def __init__(self) -> None:
        self._shim = ctypes.CDLL(None)
        try:
            self._shim.shim_arm.argtypes = [ctypes.c_char_p] + [ctypes.c_int] * 2 + [ctypes.c_long] + [ctypes.c_int] * 2
            self._shim.shim_mark.argtypes = [ctypes.c_int, ctypes.c_long]
            self._shim.shim_count.restype = ctypes.c_long
        except AttributeError:
            raise RuntimeError("the shim is not preloaded: start this by tests/faults/disk-faults") from None

    def arm(
        self,
        root: Path,
        recording: Path,
        kinds: int = ALL,
        at: int = 0,
        fault: int = NO_FAULT,
        lasting: bool = False,
    ) -> None:
        """Start recording calls below `root`. Fail call `at` of these kinds, and all later ones if `lasting` is set."""
        fd = os.open(recording, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        self._shim.shim_arm(os.fsencode(root), fd, kinds, at, fault, int(lasting))

    def mark(self, op: str, number: int) -> None:
        self._shim.shim_mark(ord(op), number)

    @property
    def calls(self) -> int:
        """The number of calls of the armed kinds since `arm`."""
        return int(self._shim.shim_count())


def read(recording: Path) -> Iterator[Call]:
    data, at = recording.read_bytes(), 0
    while at < len(data):
        op, fd, offset, size = RECORD_HEADER.unpack_from(data, at)
        at += RECORD_HEADER.size
        yield Call(chr(op), fd, offset, data[at : at + size])
        at += size
