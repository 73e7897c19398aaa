"""How the last daemon on this node ended, and when it last saw a primary serve.

A file beside the store says whether the daemon is running or was stopped. A marker in the run directory, which a boot
empties, tells a crash from the loss of the node. Both serve only the timeline, so errors are ignored.
"""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

from food.conditions.timeline import AT_MS_MAX, Cause
from food.core.raft.messages import LastRun
from food.shared.files.durable import replace_file

FILE = "last-run.json"
MARKER_FILE = "daemon-started"
WRITTEN_FILES = ("food.db", "food.db-wal")  # each write changes one of them
RUNNING = "running"


class LastRunFile:
    def __init__(self, data_dir: Path, run_dir: Path):
        """Note the time of the store's last write. Call this before opening the store, which writes too."""
        self._path = data_dir / FILE
        self._marker = run_dir / MARKER_FILE
        self._written_at_ms = max(_modified_at_ms(data_dir / name) for name in WRITTEN_FILES)

    def on_start(self, last_index: int) -> LastRun:
        """Return how the last daemon ended, and record that one is running. The log ends at `last_index`."""
        last_run = LastRun()
        with contextlib.suppress(OSError, ValueError, RecursionError):
            last_run = self._interpret(json.loads(self._path.read_bytes()), last_index)
        with contextlib.suppress(OSError):
            self._marker.touch()
        self.save(LastRun(RUNNING, last_run.served_at_ms), last_index)
        return last_run

    def _interpret(self, saved: object, last_index: int) -> LastRun:
        match saved:
            case {"end": str(end), "served_at_ms": int(at_ms), "last_index": int(index)} if 0 <= at_ms < AT_MS_MAX:
                if end != RUNNING:
                    return LastRun(end, at_ms)
                cause = Cause.CRASHED if self._marker.exists() else Cause.NODE_DOWN
                # Without a new entry, the store's last write was only that of the start.
                return LastRun(cause, at_ms if index == last_index else self._written_at_ms)
        return LastRun()

    def save(self, run: LastRun, last_index: int) -> None:
        data = json.dumps({**run._asdict(), "last_index": last_index}).encode()
        with contextlib.suppress(OSError):
            replace_file(self._path, data, 0o600, f"{self._path}.new")


def _modified_at_ms(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns // 1_000_000
    except OSError:
        return 0
