"""Measures how long one client's reads and lease renewals take beside writers, for tests/bench/figures.

The client pauses at random before each call. Otherwise its calls would fall into step with the writers' syncs.
"""

from __future__ import annotations

import contextlib
import random
import statistics
import time
from collections.abc import Callable
from typing import Any

from bench import throughput
from bench.grpc_client import PUT, RANGE, Connection, decode, encode
from bench.systems import BenchError, System

GRANT, KEEP_ALIVE = (f"/etcdserverpb.Lease/{name}" for name in ("LeaseGrant", "LeaseKeepAlive"))
KEY, LEASE_ID, LEASE_TTL_S = b"latency", 1, 3_600
SERIALIZABLE, KVS, RENEWED_TTL = 7, 2, 3  # field numbers
PAUSE_S = 0.002, 0.012  # the range is longer than a sync


def measure(plan: throughput.Plan, samples: int) -> dict[str, Any]:
    """Return each round's median latency, by call and by system."""
    medians_ms: dict[str, dict[str, list[float]]] = {}
    for number in range(plan.rounds):
        for name in throughput.rotated(plan.systems, number):
            with throughput.system(name, plan.directory) as running:
                for call, latencies_ms in _sample(running, samples).items():
                    median_ms = round(statistics.median(latencies_ms), 3)
                    medians_ms.setdefault(call, {}).setdefault(name, []).append(median_ms)
                    print(f"round {number + 1} of {plan.rounds}  {name:<12} {call:<17} {median_ms:>7.2f} ms")
    return {"samples": samples, "writers": throughput.BUSY_WRITERS, "medians_ms": medians_ms}


def _sample(running: System, samples: int) -> dict[str, list[float]]:
    with contextlib.closing(Connection(running.leader())) as connection:
        calls = _prepare_calls(connection)
        latencies_ms: dict[str, list[float]] = {name: [] for name in calls}
        with throughput.writers_beside(running):
            for _ in range(samples):
                for name, (call, expected_field) in calls.items():
                    time.sleep(random.uniform(*PAUSE_S))
                    began = time.monotonic()
                    response = call()
                    latencies_ms[name].append((time.monotonic() - began) * 1000)
                    if expected_field not in decode(response):
                        raise BenchError(f"{running.name}, {name}: the key or lease is missing in {response!r:.200}")
    return latencies_ms


def _prepare_calls(connection: Connection) -> dict[str, tuple[Callable[[], bytes], int]]:
    """Create a key and a lease. Return each call, with the field that its response has if it has found them."""
    connection.call(PUT, encode((1, KEY), (2, bytes(100))))
    connection.call(GRANT, encode((1, LEASE_TTL_S), (2, LEASE_ID)))
    renewals = connection.open(KEEP_ALIVE)

    def renew() -> bytes:
        connection.send(renewals, encode((1, LEASE_ID)), last=False)
        while not (responses := connection.receive()):
            pass
        return responses[0]

    return {
        "read": (lambda: connection.call(RANGE, encode((1, KEY))), KVS),
        "serializable read": (lambda: connection.call(RANGE, encode((1, KEY), (SERIALIZABLE, 1))), KVS),
        "lease renewal": (renew, RENEWED_TTL),
    }
