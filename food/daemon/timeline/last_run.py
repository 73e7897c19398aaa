"""How the last daemon on this node ended, and when it last saw a primary serve.

A file beside the store says whether the daemon is running or was stopped. A marker in the run directory, which a boot
empties, tells a crash from the loss of the node. Both serve only the timeline, so errors are ignored.

Stored format: how the last daemon ended, `last-run.json`.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

from food.conditions.timeline import AT_MS_MAX, Cause, as_detail
from food.core.raft.messages import LastRun
from food.shared.files.durable import replace_file

FILE = "last-run.json"
MARKER_FILE = "daemon-started"
FAILURE_FILE = "failed"  # the guardian writes "DATE TIME REASON" there
WRITTEN_FILES = ("food.db", "food.db-wal")  # each write changes one of them
RUNNING = "running"


class LastRunFile:
    def __init__(self, data_dir: Path, run_dir: Path):
        """Note the time of the store's last write. Call this before opening the store, which writes too."""
        self._path = data_dir / FILE
        self._temporary = data_dir / f"{FILE}.new"
        self._outage_since_ms = 0  # as in the file
        self._marker = run_dir / MARKER_FILE
        self._failure = run_dir / FAILURE_FILE
        self.exit_reason = ""  # of the last daemon, if it has crashed. `on_start` sets it
        self._written_at_ms = max(_modified_at_ms(data_dir / name) for name in WRITTEN_FILES)

    def on_start(self) -> LastRun:
        """Return how the last daemon ended, and record that one is running."""
        last_run = LastRun()
        with contextlib.suppress(OSError, ValueError, RecursionError):
            last_run = self._interpret(json.loads(self._path.read_bytes()))
        # An older failure is that of an earlier daemon.
        if last_run.end == Cause.CRASHED and _modified_at_ms(self._failure) > _modified_at_ms(self._marker):
            with contextlib.suppress(OSError):
                self.exit_reason = as_detail(self._failure.read_text(errors="replace").split(" ", 2)[-1])
        with contextlib.suppress(OSError):
            self._marker.touch()
        self._outage_since_ms = last_run.served_at_ms
        self.save(LastRun(RUNNING, last_run.served_at_ms))
        return last_run

    def _interpret(self, saved: object) -> LastRun:
        match saved:
            case {"end": str(end), "served_at_ms": int(at_ms), **others} if 0 <= at_ms < AT_MS_MAX:
                if end != RUNNING:
                    return LastRun(end, at_ms, str(others.get("resignation", "")))
                return LastRun(
                    Cause.CRASHED if self._marker.exists() else Cause.NODE_DOWN, at_ms or self._written_at_ms
                )
        return LastRun()

    def note_outage(self, since_ms: int) -> None:
        """Record the Unix time since which no primary has served, or 0 if one does.

        The store is also written during an outage, so its last write would make that look shorter. This does not sync,
        because the clients' writes may have just resumed.
        """
        if since_ms == self._outage_since_ms:
            return
        self._outage_since_ms = since_ms
        with self._removing_on_error():
            self._temporary.write_bytes(_encode(LastRun(RUNNING, since_ms)))
            self._temporary.replace(self._path)

    def save(self, run: LastRun) -> None:
        with self._removing_on_error():
            replace_file(self._path, _encode(run), 0o600, str(self._temporary))

    @contextlib.contextmanager
    def _removing_on_error(self) -> Iterator[None]:
        """Remove the file if it cannot be updated. On a full disk, a stop would otherwise be taken for a crash."""
        try:
            yield
        except OSError:
            with contextlib.suppress(OSError):
                self._path.unlink()


def _encode(run: LastRun) -> bytes:
    return json.dumps(run._asdict()).encode()


def _modified_at_ms(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns // 1_000_000
    except OSError:
        return 0
