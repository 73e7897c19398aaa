"""Run load.py or etcd_load.py as a process, on this machine or on a host of the lab, and follow its history."""

from __future__ import annotations

import json
import math
import operator
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any, Self

from lab import packages
from support.etcd_history import EtcdHistory
from support.history import History, HistoryReader, Report, write_gap_ms
from support.paths import SUPPORT
from support.waiting import eventually

SECONDS_MAX = 7 * 24 * 3600  # the test ends its load, and a soak may take many hours
STOP_TIMEOUT_S = 240.0  # for the last replies and the final state
PROGRESS_WRITES = 20
PROGRESS_STEP = 100  # calls


class LoadProcess:
    """A running load. Leaving its `with` block kills it, unless it has ended.

    The history goes to `path`, whose stem is the load's name. `options` are those of load.py. `start` works like
    subprocess.Popen, on the machine where `python` is to run.
    """

    def __init__(
        self,
        path: Path,
        endpoints: str,
        *options: object,
        start: Callable[..., subprocess.Popen[Any]] = subprocess.Popen,
        python: str = sys.executable,
    ):
        self.path, self.name, self._log = path, path.stem, path.with_suffix(".log")
        path.write_text("")
        self._reader = HistoryReader(path)
        argv = [python, SUPPORT / "load.py", "--endpoints", endpoints, "--name", self.name, "--out", path]
        with self._log.open("w") as log:
            self._process = start([*map(str, (*argv, "--seconds", SECONDS_MAX, *options))], stdout=log, stderr=log)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    def history(self) -> History:
        """Return the history up to 100 ms ago. Later calls extend the same object."""
        return self._reader.read()[0]

    def acknowledged(self, since: float = 0.0, until: float = math.inf) -> int:
        """Count the writes that began and were acknowledged between two monotonic times.

        Writes in flight at `since` do not count: a busy machine may deliver an old reply at any time.
        """
        writes = self.history().writes
        return sum(write.outcome == "ack" and since <= write.start and write.end < until for write in writes)

    def gap_ms(self, event: float) -> int:
        return round(write_gap_ms(self.history(), event))

    def wait_for_progress(self, writes: int = PROGRESS_WRITES) -> None:
        """Wait until this many more writes, and a quarter as many reads, are acknowledged."""

        def counts() -> tuple[int, int]:
            assert self._process.poll() is None, self._log.read_text()
            return self.acknowledged(), 4 * sum(read.outcome == "ack" for read in self.history().reads)

        before = counts()
        eventually("the load makes progress", lambda: min(map(operator.sub, counts(), before)) >= writes)

    @contextmanager
    def at_full_speed(self, writes: int = PROGRESS_WRITES) -> Iterator[None]:
        """Let no client pause during the body, which begins after `writes` writes.

        A fault in the body then hits a request of every client. Call this only after the load has made progress.
        """
        self._process.send_signal(signal.SIGUSR1)
        self.wait_for_progress(writes)
        yield
        self._process.send_signal(signal.SIGUSR2)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Suspend the load, so that the nodes' states can be compared."""
        self._process.send_signal(signal.SIGSTOP)
        yield
        self._process.send_signal(signal.SIGCONT)

    def end(self) -> Report:
        """Stop the load, which then reads the final state, and return the report on its history."""
        self._process.terminate()
        status, log = self._process.wait(STOP_TIMEOUT_S), self._log.read_text()
        assert status in (0, 1), f"load {self.name} exited with code {status}: {log[-500:]}"
        return Report(**json.loads(log.splitlines()[-1]))

    def stop_and_check(self) -> None:
        """Wait for further progress, stop the load, and assert that its history is clean."""
        self.wait_for_progress()
        report = self.end()
        assert report.clean, report.problems


class EtcdLoadProcess:
    """A running etcd_load.py, with the arguments of LoadProcess. Leaving its `with` block kills it."""

    def __init__(
        self,
        path: Path,
        endpoints: Sequence[str],
        *options: object,
        start: Callable[..., subprocess.Popen[Any]] = subprocess.Popen,
    ):
        self.endpoints, self._log = endpoints, path.with_suffix(".log")
        path.write_bytes(b"")
        self.history = EtcdHistory(path)
        argv = [packages.PYTHON, SUPPORT / "etcd_load.py", "--endpoints", ",".join(endpoints), "--name", path.stem]
        with self._log.open("w") as log:
            self._process = start([*map(str, (*argv, "--out", path, *options))], stdout=log, stderr=log)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    def is_served(self, since: float, calls: int = 1) -> bool:
        """Return whether every node has answered this many linearizable calls that began after a monotonic time."""
        assert self._process.poll() is None, self._log.read_text()
        recent = takewhile(lambda call: call.end > since, reversed(self.history.read().calls))
        served = (call for call in recent if call.start > since and call.succeeded and not call.is_serializable)
        counts = Counter(call.endpoint for call in served)
        return all(counts[endpoint] >= calls for endpoint in self.endpoints)

    def wait_for_write(self) -> None:
        """Wait until any node has acknowledged a write that begins after this call."""
        since = time.monotonic()

        def has_written() -> bool:
            assert self._process.poll() is None, self._log.read_text()
            return any(call.start > since and call.has_written for call in self.history.read().calls)

        eventually("an etcd port acknowledges a write", has_written)

    def wait_for_progress(self, calls: int = PROGRESS_WRITES) -> None:
        """Wait until every node has answered this many more calls. The timeout applies to each step, not to all."""
        since = time.monotonic()
        for goal in (*range(PROGRESS_STEP, calls, PROGRESS_STEP), calls):
            eventually("every etcd port answers", lambda goal=goal: self.is_served(since, goal))

    def end(self) -> EtcdHistory:
        """Stop the load, and return its complete history."""
        self._process.terminate()
        status = self._process.wait(STOP_TIMEOUT_S)
        assert status == 0, f"the etcd load exited with code {status}: {self._log.read_text()[-2000:]}"
        return self.history.read()
