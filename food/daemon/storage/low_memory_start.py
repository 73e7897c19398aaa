"""Detects that the previous start may have run out of memory, so that this one loads only what is essential.

A process killed by the kernel cannot report that. So each start keeps a marker file in the run directory until startup
has finished.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from food.daemon.storage.errors import StoreOutOfMemory

MARKER_FILE = "daemon-starting"


@contextlib.contextmanager
def start_marker(run_dir: Path) -> Iterator[bool]:
    """Keep a marker file during startup, and yield whether the previous start was killed or ran out of memory.

    Failing to write the marker does not prevent the start.
    """
    marker, last_start_failed = run_dir / MARKER_FILE, False
    with contextlib.suppress(OSError):
        last_start_failed = marker.exists()
        marker.touch()
    try:
        yield last_start_failed
    except Exception as error:
        if not last_start_failed and not isinstance(error, MemoryError | StoreOutOfMemory):
            _remove(marker)
        raise
    _remove(marker)


def _remove(marker: Path) -> None:
    with contextlib.suppress(OSError):
        marker.unlink()
