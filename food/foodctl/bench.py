"""`foodctl bench`: measure throughput and request latency.

Every client has its own connection, session and key, and waits for each reply before it sends the next request. At the
end the clients delete their keys and close their sessions.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import time
from array import array
from collections.abc import Sequence
from contextlib import closing, nullcontext
from dataclasses import asdict, dataclass, field

from food.client.defaults import TIMEOUT_S
from food.client.errors import FoodError
from food.client.retry import VALUE_BYTES_MAX, Outcome, Request
from food.foodctl.arguments import Commands, integer, positive_seconds
from food.foodctl.client_pool import ClientPool, PooledClient
from food.foodctl.endpoints import find_target
from food.foodctl.interface import after_change, defer_signals
from food.foodctl.messages import warn

CLIENTS_MAX = 4000
CLEAN_WAIT_S = 5.0
ERRORS_SHOWN_MAX = 3
KEYS_MAY_REMAIN = "keys of the benchmark may remain under bench/"


@dataclass
class BenchResult:
    """Throughput, latency and errors of one benchmark run. The field names are JSON keys."""

    clients: int
    kind: str
    seconds: float
    requests: int
    per_second: float
    p50_ms: float
    p99_ms: float
    worst_ms: float
    errors: int
    own_cpu_us: float  # CPU time that the load generator itself used per request
    error_texts: list[str] = field(default_factory=list)

    @classmethod
    def of(
        cls,
        clients: int,
        kind: str,
        seconds: float,
        latencies_s: Sequence[float],
        cpu_s: float,
        errors: int,
        error_texts: Sequence[str],
    ) -> BenchResult:
        """Compute the result of a run from `latencies_s`, the request latencies in seconds, in any order."""
        times = sorted(latencies_s)
        return cls(
            clients=clients,
            kind=kind,
            seconds=round(seconds, 3),
            requests=len(times),
            per_second=round(len(times) / seconds, 1),
            p50_ms=_percentile_ms(times, 0.5),
            p99_ms=_percentile_ms(times, 0.99),
            worst_ms=_percentile_ms(times, 1.0),
            errors=errors,
            own_cpu_us=round(cpu_s / max(1, len(times)) * 1e6, 1),
            error_texts=list(error_texts),
        )


class Stage:
    """One benchmark run with a fixed number of clients. Timing starts once every client has had its first reply."""

    def __init__(self, pool: ClientPool, clients: int, value_bytes: int, reads: bool, timeout_s: float):
        self.pool = pool
        self.kind = "reads" if reads else "writes"
        self.timeout_s = timeout_s
        self.times = array("d")
        self.errors = 0
        self.first_errors: list[FoodError] = []
        self.has_unknown_outcome = False  # a request failed, but may have taken effect
        self.measuring = False
        self.working = 0  # number of clients with a request in flight
        run, value = os.urandom(4).hex(), os.urandom(value_bytes)
        keys = [f"bench/{run}/{number}".encode() for number in range(clients)]
        self.first = [Request("w", "put", (key, value)) for key in keys]
        self.requests = [Request("r", "get", (key,)) for key in keys] if reads else self.first
        self.last = [Request("w", "del", (key,)) for key in keys]
        self.clients = [pool.add(self._on_outcome) for _ in keys]

    def run(self, seconds: float) -> BenchResult:
        """Write each client's key, and then measure for `seconds`. Raise the first error of those initial writes.

        The keys are deleted afterwards, also after an error or Ctrl-C.
        """
        try:
            # An interrupt in the middle of a loop iteration would lose replies.
            with defer_signals(signal.SIGINT) as interrupts:
                self._submit_all(self.first, self.timeout_s, interrupts)
            if self.first_errors:
                has_written = self.has_unknown_outcome or self.errors < len(self.clients)
                with after_change(KEYS_MAY_REMAIN) if has_written else nullcontext():
                    raise self.first_errors[0]
            return self._measure(seconds)
        finally:
            if self._may_have_written():  # otherwise an unreachable cluster would cost a second timeout
                self._clean_up()

    def _measure(self, seconds: float) -> BenchResult:
        self.measuring = True
        started, cpu = time.monotonic(), time.process_time()
        now = started
        with defer_signals(signal.SIGINT) as interrupts:
            for client in self.clients:
                self._submit(client, self.requests[client.number], now, self.timeout_s)
            while now < started + seconds and not interrupts:
                self.pool.run_once(0.1)
                now = time.monotonic()
        cpu = time.process_time() - cpu
        error_texts = [str(error) for error in self.first_errors]
        return BenchResult.of(len(self.clients), self.kind, now - started, self.times, cpu, self.errors, error_texts)

    def _may_have_written(self) -> bool:
        """Return whether a put may have reached the cluster. A client opens a session before its first put."""
        sessions = (client.requester.session for client in self.clients)
        return self.measuring or self.has_unknown_outcome or any(one.id or one.abandoned for one in sessions)

    def _clean_up(self) -> None:
        """Wait for requests in flight, then delete the benchmark's keys and close the sessions."""
        self.measuring = False
        self._wait(self.timeout_s)
        self._submit_all(self.last, CLEAN_WAIT_S)
        now = time.monotonic()
        self.working = sum(client.finish(now, CLEAN_WAIT_S) for client in self.clients)
        self._wait(CLEAN_WAIT_S)

    def _submit_all(self, requests: Sequence[Request], timeout_s: float, interrupts: Sequence[int] = ()) -> None:
        """Send one request from each client, and wait for the replies or until `interrupts` lists a signal."""
        now = time.monotonic()
        for client in self.clients:
            self._submit(client, requests[client.number], now, timeout_s)
        self._wait(timeout_s, interrupts)

    def _wait(self, timeout_s: float, interrupts: Sequence[int] = ()) -> None:
        deadline = time.monotonic() + timeout_s + 1
        while self.working and not interrupts and time.monotonic() < deadline:
            self.pool.run_once(0.1)

    def _submit(self, client: PooledClient, request: Request, now: float, timeout_s: float) -> None:
        self.working += 1
        client.submit(request, now, timeout_s)

    def _on_outcome(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        """Record a request's error or latency and, while measuring, submit the client's next request."""
        self.working -= 1
        if outcome.error:
            self.errors += 1
            self.has_unknown_outcome |= outcome.error.maybe_executed
            if len(self.first_errors) < ERRORS_SHOWN_MAX:
                self.first_errors.append(outcome.error)
        if self.measuring:
            if not outcome.error:
                self.times.append(now - client.requester.started)
            self._submit(client, self.requests[client.number], now, self.timeout_s)


def add_commands(commands: Commands) -> None:
    measure = commands.add(
        "bench",
        do_bench,
        "Measures writes (or reads) per second, with one connection per client. It writes temporary keys under "
        "bench/, and deletes them afterwards.",
        example="--clients 1,64 --seconds 3",
    )
    measure.add_argument(
        "--clients",
        type=_client_counts,
        default=[1, 64, 500],
        metavar="N,…",
        help="numbers of concurrent clients, one run each (default: 1,64,500)",
    )
    measure.add_argument(
        "--seconds", type=positive_seconds, default=5.0, help="duration of each run, in seconds (default: %(default)s)"
    )
    measure.add_argument(
        "--value-bytes",
        type=integer(VALUE_BYTES_MAX),
        default=100,
        help="size of each value, in bytes (default: %(default)s)",
    )
    measure.add_argument("--reads", action="store_true", help="measure linearizable reads instead of writes")


def _client_counts(text: str) -> list[int]:
    """Parse the comma-separated client counts of `bench --clients`."""
    try:
        counts = [int(part) for part in text.split(",") if part.strip()]
    except ValueError:
        counts = []
    if not counts or not all(0 < count <= CLIENTS_MAX for count in counts):
        raise argparse.ArgumentTypeError(f"{text}: expected numbers from 1 to {CLIENTS_MAX}, separated by commas")
    return counts


def do_bench(options: argparse.Namespace) -> int:
    """Run one benchmark per client count. Text output shows each result as soon as it is available."""
    target = find_target(options)
    results: list[BenchResult] = []
    for count in options.clients:
        with (
            after_change(KEYS_MAY_REMAIN) if results else nullcontext(),
            closing(ClientPool(target, count)) as pool,
        ):
            stage = Stage(pool, count, options.value_bytes, options.reads, options.timeout or TIMEOUT_S)
            results.append(stage.run(options.seconds))
        if options.output == "text":
            _print_row(results[-1], with_header=count == options.clients[0])
    if options.output == "json":
        print(json.dumps([asdict(result) for result in results]))
    for text in {text for result in results for text in result.error_texts}:
        warn(text)
    return 0


def _print_row(result: BenchResult, with_header: bool) -> None:
    if with_header:
        print(f"{'CLIENTS':>7} {result.kind.upper() + '/S':>10} {'P50 MS':>8} {'P99 MS':>8} {'WORST':>8}  ERRORS")
    print(
        f"{result.clients:>7} {result.per_second:>10,.0f} {result.p50_ms:>8.2f} {result.p99_ms:>8.2f} "
        f"{result.worst_ms:>8.1f}  {result.errors}",
        flush=True,
    )


def _percentile_ms(times: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile, in milliseconds, of latencies that are sorted and in seconds."""
    if not times:
        return 0.0
    rank = math.ceil(len(times) * fraction)
    return round(times[rank - 1] * 1000, 3)
