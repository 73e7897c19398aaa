"""Measures how long the heaviest requests within food's limits stall a cluster. A part of `figures --compare`.

Three members run with the takeover, beside a client that writes 50 times a second. All cases share that cluster.
"""

from __future__ import annotations

import contextlib
import itertools
import resource
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgpack
import zmq
from bench import large
from bench.grpc_client import PUT, TXN, Connection, decode, encode
from bench.large import COUNT_ONLY, KEY, RANGE_END, REQUEST_PUT, SUCCESS, VALUE, key_of
from bench.maintenance import MaintainedFood
from support.daemons import Cluster, client, report
from support.waiting import eventually

CHANGED_KEYS_MAX = 10_000  # of one lease, or of one atomic deletion
PUTS_PER_TXN, LARGE_VALUE_BYTES = 128, 1_400_000
WRITE_INTERVAL_S, CASE_TIMEOUT_S = 0.02, 120.0
TAKEOVER_ALLOWED = {"clone": "food-clone", "managed": True, "busy": False, "quorum": True, "promoted": True, "ban": ""}
# Field numbers of etcd's rpc.proto.
TTL, LEASE_ID, PUT_LEASE, KEYS_ONLY = 1, 2, 3, 8
COMPARE, GREATER, COMPARED_KEY, COMPARED_END, REQUEST_RANGE, REQUEST_DELETE = 1, (1, 1), 3, 64, 1, 3

# A gateway with a long timeout, so that a slow case is measured instead of ending the run.
PATIENT_GATEWAY = f"""
import sys
from food.gateway.__main__ import main
from food.gateway.backend import daemons
daemons.TIMEOUT_S = {CASE_TIMEOUT_S}
sys.exit(main())
"""
# The daemon, which logs the CPU time between two calls of the function in which its loop sleeps.
TIMED_DAEMON = """
import os, sys, time
from food.daemon.__main__ import main
from food.daemon.net.transport import Transport
log, wait, began_s = open(os.environ["ITERATIONS_LOG"], "a", 1), Transport.wait, None
def timed_wait(*arguments):
    global began_s
    if began_s and (spent_s := time.thread_time() - began_s) > 0.002:
        print(spent_s, file=log)
    ready = wait(*arguments)
    began_s = time.thread_time()
    return ready
Transport.wait = timed_wait
sys.exit(main())
"""


def measure(keys: int, directory: Path) -> Iterator[tuple[str, float]]:
    """Run all cases, and yield their figures as (label, value)."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with TimedFood(directory) as system, contextlib.closing(Connection(system.leader())) as grpc:
        cases = Cases(system.cluster, grpc, keys)
        with _writing(system.cluster) as acknowledged_s:
            for label, case in CASES.items():
                steps = case(cases)
                next(steps)
                eventually("a backup node could take over", system.is_armed, CASE_TIMEOUT_S)
                system.iterations_log.write_text("")
                epoch, began_s = system.epoch(), time.monotonic()
                next(steps, None)
                time.sleep(large.SETTLE_S)  # the next flush belongs to the case
                times_s = [began_s, *(at_s for at_s in acknowledged_s if at_s > began_s), time.monotonic()]
                pause_s = max(later - earlier for earlier, later in itertools.pairwise(times_s))
                iteration_s = max(map(float, system.iterations_log.read_text().split()), default=0)
                yield f"{label}: pause of a writer, ms", pause_s * 1000
                yield f"{label}: longest loop iteration, ms", iteration_s * 1000
                yield f"{label}: elections", system.epoch() - epoch
        yield "peak memory of the first primary's node, MiB", large.memory_mib(system.pids(only_leader=True), "VmHWM")


class TimedFood(MaintainedFood):
    """food with the takeover, whose daemons log their long iterations."""

    gateway_program = ("-c", PATIENT_GATEWAY)

    def _configure(self, cluster: Cluster) -> None:
        self.cluster, self.iterations_log = cluster, self.directory / "iterations"
        for node in cluster:
            node.program, node.environment = ("-c", TIMED_DAEMON), {"ITERATIONS_LOG": str(self.iterations_log)}
            node.more_settings = {"takeover_ms": 1000}
            node.on_packet = lambda packet, node=node: "survey" in packet and node.send(survey=TAKEOVER_ALLOWED)

    def is_armed(self) -> bool:
        statuses = [report(node, is_local=True) for node in self.cluster]
        return any(status["role"] == "primary" and not status.get("takeover_blocker") for status in statuses)

    def epoch(self) -> int:
        return max(report(node, is_local=True)["epoch"][0] for node in self.cluster)


class Cases:
    """The cases, each a generator: what precedes its `yield` prepares it, and what follows is measured."""

    def __init__(self, cluster: Cluster, grpc: Connection, keys: int):
        self._cluster, self._grpc, self._keys = cluster, grpc, keys
        self._batch_keys = min(keys // 10, CHANGED_KEYS_MAX)
        self._scattered = [key_of(number * 2_654_435_761 % keys) for number in range(keys)]  # a prime permutes them

    def txn_burst(self) -> Iterator[None]:
        self._write(self._scattered, b"v" * large.VALUE_BYTES)
        yield
        self._write(self._scattered[: 512 * PUTS_PER_TXN], b"w" * large.VALUE_BYTES, at_once=256)

    def largest_txn(self) -> Iterator[None]:
        first, end = self._write_batch(b"/txn/")
        compare = encode(GREATER, (COMPARED_KEY, first), (COMPARED_END, end))
        read = encode((REQUEST_RANGE, encode((KEY, key_of(0)), (RANGE_END, key_of(self._batch_keys)), (KEYS_ONLY, 1))))
        delete = encode((REQUEST_DELETE, encode((KEY, first), (RANGE_END, end))))
        yield
        self._call("KV/Txn", (COMPARE, compare), *[(SUCCESS, read)] * 5, (SUCCESS, delete))
        self._expect_empty(first, end)

    def revoke_five(self) -> Iterator[None]:
        leases = range(1, 6)
        for lease in leases:
            self._call("Lease/LeaseGrant", (TTL, 3600), (LEASE_ID, lease))
            self._write_batch(b"/leased/%d/" % lease, lease)
        yield
        self._grpc.calls("/etcdserverpb.Lease/LeaseRevoke", [encode((1, lease)) for lease in leases], len(leases))
        self._expect_empty(b"/leased/", b"/leased0")

    def defragment(self) -> Iterator[None]:
        self._delete(key_of(0), key_of(self._keys // 2))
        yield
        self._call("Maintenance/Defragment")

    def large_after_delete(self) -> Iterator[None]:
        self._delete(key_of(0), key_of(self._keys * 9 // 10))
        yield
        self._grpc.calls(PUT, [encode((KEY, b"/large"), (VALUE, bytes(LARGE_VALUE_BYTES)))] * 16, at_once=4)

    def watched_delete(self) -> Iterator[None]:
        """Delete keys that many clients watch by food's own protocol, and wait until each has its events."""
        first, end = self._write_batch(b"/watched/")
        node, poller = self._cluster["n1"], zmq.Poller()
        status = report(node, is_local=True)
        request = msgpack.packb([1, "e", [status["cluster"], first, end, status["revision"]]])
        with zmq.Context() as context, contextlib.ExitStack() as stack:
            context.linger = 0
            watchers = [stack.enter_context(context.socket(zmq.DEALER)) for _ in range(self._batch_keys // 10)]
            for watcher in watchers:
                watcher.connect(f"ipc://{node.socket_path}")
                poller.register(watcher, zmq.POLLIN)
            time.sleep(large.SETTLE_S)
            yield
            for watcher in watchers:
                watcher.send(request)
            time.sleep(0.2)  # until the daemon has received them all
            self._delete(first, end)
            deadline_s = time.monotonic() + CASE_TIMEOUT_S
            while poller.sockets and time.monotonic() < deadline_s:
                for watcher, _ in poller.poll(1000):
                    if len(watcher.recv()) > len(first) * self._batch_keys:
                        poller.unregister(watcher)
                    else:  # "busy", or no change yet
                        watcher.send(request)
                time.sleep(WRITE_INTERVAL_S)
            large.expect("clients without their events", len(poller.sockets), 0)

    def _call(self, method: str, *fields: tuple[int, int | bytes]) -> dict[int, list[int]]:
        return decode(self._grpc.call(f"/etcdserverpb.{method}", encode(*fields)))

    def _write(self, keys: Sequence[bytes], value: bytes, lease: int = 0, at_once: int = 8) -> None:
        puts = [encode((REQUEST_PUT, encode((KEY, key), (VALUE, value), (PUT_LEASE, lease)))) for key in keys]
        batches = (puts[first : first + PUTS_PER_TXN] for first in range(0, len(puts), PUTS_PER_TXN))
        self._grpc.calls(TXN, [encode(*((SUCCESS, put) for put in batch)) for batch in batches], at_once)

    def _write_batch(self, prefix: bytes, lease: int = 0) -> tuple[bytes, bytes]:
        """Create a batch of keys under a prefix that ends with a slash, and return their range."""
        self._write([b"%b%06d" % (prefix, number) for number in range(self._batch_keys)], b"12345678", lease)
        return prefix, prefix[:-1] + b"0"

    def _delete(self, first: bytes, end: bytes) -> None:
        self._call("KV/DeleteRange", (KEY, first), (RANGE_END, end))

    def _expect_empty(self, first: bytes, end: bytes) -> None:
        response = self._call("KV/Range", (KEY, first), (RANGE_END, end), (COUNT_ONLY, 1))
        large.expect("keys after their deletion", response.get(large.COUNT, [0])[0], 0)


CASES = {
    "256 transactions at once": Cases.txn_burst,
    "the largest transaction": Cases.largest_txn,
    "revoke five full leases": Cases.revoke_five,
    "defragment": Cases.defragment,
    "large writes after a mass deletion": Cases.large_after_delete,
    "delete keys that many clients watch": Cases.watched_delete,
}


@contextlib.contextmanager
def _writing(cluster: Cluster) -> Iterator[list[float]]:
    """Write in a thread during the body. Yield a list that grows by the time of each acknowledgment."""
    acknowledged_s, stopped = list[float](), threading.Event()

    def write() -> None:
        with client(cluster, timeout_s=CASE_TIMEOUT_S) as writer:
            while not stopped.wait(WRITE_INTERVAL_S):
                writer.put("/writer", "x")
                acknowledged_s.append(time.monotonic())

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield acknowledged_s
        finally:
            stopped.set()
        writing.result()
