"""Tells a start that the one before it may have run out of memory. It then loads only what it cannot do without.

A process that the kernel kills cannot say so. So each start leaves a note in the run directory until it has ended.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from food.daemon.storage.errors import StoreOutOfMemory

MARKER_FILE = "daemon-starting"


@contextlib.contextmanager
def start_marker(run_dir: Path) -> Iterator[bool]:
    """Yields whether the last start was killed, or lacked memory. A directory that takes no note stops no start."""
    note, found = run_dir / MARKER_FILE, False
    with contextlib.suppress(OSError):
        found = note.exists()
        note.touch()
    try:
        yield found
    except Exception as error:
        if not found and not isinstance(error, MemoryError | StoreOutOfMemory):
            _remove(note)
        raise
    _remove(note)


def _remove(note: Path) -> None:
    with contextlib.suppress(OSError):
        note.unlink()
