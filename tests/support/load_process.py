"""Run tests/support/load.py as a subprocess of a test, and check its history."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from support.daemons import Cluster
from support.paths import SUPPORT
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually


class Load:
    """A load process that writes and reads until `stop_and_check` is called."""

    def __init__(self, cluster: Cluster):
        self.out = cluster.directory / "load.jsonl"
        argv = [
            sys.executable,
            str(SUPPORT / "load.py"),
            "--endpoints",
            ",".join(cluster.endpoints),
            "--out",
            str(self.out),
        ]
        argv += [
            "--seconds",
            str(HOUR_S),
            "--writers",
            "4",
            "--readers",
            "2",
            "--rate",
            "100",
            "--timeout",
            str(HANG_TIMEOUT_S),
        ]
        self.process = subprocess.Popen(argv, stdout=subprocess.PIPE, text=True)
        eventually("the load begins", lambda: self.out.exists() and self.out.stat().st_size > 0)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Suspend the load, so that the nodes' states can be compared."""
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)

    def _done(self) -> int:
        """Return the number of acknowledged writes, capped at four per read."""
        kinds = Counter(line[2] for line in self.out.read_text().splitlines() if '"ack"' in line)
        return min(kinds["w"], 4 * kinds["r"])

    def wait_for_progress(self, writes: int = 50) -> None:
        """Wait until this many more writes, and some reads, are acknowledged."""
        wanted = self._done() + writes
        eventually("the load makes progress", lambda: self._done() >= wanted)

    def stop_and_check(self) -> None:
        """Wait for further progress, stop the load, and assert that its history is clean."""
        self.wait_for_progress()
        self.process.send_signal(signal.SIGTERM)
        output, _ = self.process.communicate(timeout=2 * HANG_TIMEOUT_S)
        assert self.process.returncode in (0, 1), f"load.py exited with {self.process.returncode}"
        found = json.loads(output)
        faults = ("lost", "duplicated", "stale_reads", "phantom", "out_of_order")
        assert not any(found[name] for name in faults), found["problems"]

    def __enter__(self) -> Load:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.communicate()
