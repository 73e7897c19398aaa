"""Shows that the daemon is alive while it loads a store, at a start or after a snapshot, and can answer nobody.

Invariant: no timeout ends a load that makes progress. So food can start any store that it has accepted. The guardian
gets a packet, and the agent sees a new modification time of PROGRESS_FILE (agent/daemon_client.py).
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from food.daemon.clock import monotonic_ms
from food.daemon.control.guardian_pipe import GuardianExited, GuardianPipe

PROGRESS_FILE = "daemon-loading"
REPORT_INTERVAL_MS = 500


class LoadProgress:
    def __init__(self, pipe: GuardianPipe, run_dir: Path):
        self._pipe = pipe
        self._path = run_dir / PROGRESS_FILE
        self._reported_ms = monotonic_ms()

    def report(self) -> None:
        """Report progress if that is due. This raises nothing, because the store could take an error for damage."""
        now_ms = monotonic_ms()
        if now_ms - self._reported_ms < REPORT_INTERVAL_MS:
            return
        self._reported_ms = now_ms
        with contextlib.suppress(GuardianExited, OSError):
            self._pipe.send(loading=True)
            self._path.touch()

    def end(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()
