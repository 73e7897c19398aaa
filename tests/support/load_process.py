"""tests/support/load.py as a process beside the test, and the judgement on what its clients saw."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from support.daemons import Cluster
from support.paths import SUPPORT
from support.waiting import eventually


class Load:
    """Writes and reads until `end`, which returns the report of load.py."""

    def __init__(self, cluster: Cluster, seconds: float):
        self.out = cluster.directory / "load.jsonl"
        argv = [
            sys.executable,
            str(SUPPORT / "load.py"),
            "--endpoints",
            ",".join(cluster.endpoints),
            "--out",
            str(self.out),
        ]
        argv += ["--seconds", str(seconds), "--writers", "4", "--readers", "2", "--rate", "100", "--timeout", "30"]
        self.process = subprocess.Popen(argv, stdout=subprocess.PIPE, text=True)
        eventually("the load does not begin", lambda: self.out.exists() and self.out.stat().st_size > 0)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Nothing new is asked meanwhile, so that nodes can be compared."""
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)

    def end(self) -> dict[str, Any]:
        self.process.send_signal(signal.SIGTERM)
        output, _ = self.process.communicate(timeout=60)
        assert self.process.returncode in (0, 1), f"load.py ended with {self.process.returncode}"
        found: dict[str, Any] = json.loads(output)
        return found

    def __enter__(self) -> Load:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.communicate()


def judge(found: dict[str, Any], least: int) -> None:
    wrong = {
        name: found[name] for name in ("lost", "duplicated", "stale_reads", "phantom", "out_of_order") if found[name]
    }
    assert not wrong, found["problems"]
    assert found["acknowledged"] >= least and found["reads"] >= least / 4, found
