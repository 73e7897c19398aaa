"""However a call, stream or connection ends, reference counting alone frees its memory.

The budgets release a call's share when it ends, so memory that waits for the cycle collector is outside all of them.
Here the collector is off. After each seed no process may have cyclic garbage, and the gateway's and the clients'
allocations must return to their baseline. A daemon has no fixed baseline, since its log and history grow.
"""

import asyncio
import gc
import socket
import ssl
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from random import Random

import pytest
from processes.gateway import call_outcomes, memory_probe
from processes.gateway.call_outcomes import DATA_KEYS, HELD_LOCK, HOLDER_LEASE, LEASE, MISSING_LEASE, VALUE
from support import certificates
from support.daemons import Cluster, client, promote_best
from support.gateways import Gateway, tls_options
from support.long import RELEASE, SEED
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S, HOUR_S, GaveUp, eventually

from food import Client, FoodError, Put, aio

pytestmark = only_long  # the plain run has test_full_memory.py and test_reply_backlog.py

PORT, GATEWAY_PORT = 19_400, 23_800
SEEDS = range(SEED, SEED + 24)
# With SEED 0, each client meets a crash and a switchover, and the blocking one an outage.
CLIENT_SEEDS = SEEDS if RELEASE else [SEED + offset for offset in (0, 1, 5, 6, 9, 12, 17, 18, 20)]
CALLS = 24  # at the same time, in each seed
SLACK_BYTES = len(VALUE) * 2 // 3  # for bounded caches; less than one value
SHORT_TIMEOUT_S = 0.3
# Run in each gateway before it starts: short timeouts and the smallest memory budget, so that calls fail in those ways.
TIGHT_LIMITS = (
    "from food.gateway.memory import budget; budget.PART = 2**40; "
    "from food.gateway.backend import connectivity, daemons; "
    " from food.gateway.services.watch import history; "
    f"daemons.TIMEOUT_S = history.FOLLOW_S = {SHORT_TIMEOUT_S}; "
    "connectivity.OUTAGE_S_MAX = connectivity.ISOLATION_GRACE_S = 0"
)
# The event loop, and whether the gateway uses TLS.
VARIANTS = [("uvloop", False), ("asyncio", True), ("asyncio", False), ("uvloop", True)]
FAULTS = [None] * 7 + ["switchover", "outage", "crash"]


class System:
    """Three daemons and a gateway of each variant, all with probes. The seeds share them, which makes a seed cheap."""

    def __init__(self, stack, directory):
        self._stack, self._directory, self._gateways = stack, directory, {}
        self.cluster = stack.enter_context(Cluster(3, PORT, memory_probe.probed("food.daemon"), log_level="warning"))
        self.primary = promote_best(self.cluster)
        with client(self.cluster) as food:
            for number in range(DATA_KEYS):
                food.put(f"data/{number}", VALUE)
            for number in LEASE, HOLDER_LEASE:
                food.grant(HOUR_S, number=number)
            food.put(HELD_LOCK + b"/holder", "", lease=HOLDER_LEASE)
            food.change_users("add_user", "root", b"")
            food.change_users("grant_role", "root", "root")
            food.change_users("grant_role", "shared", "root")  # so that `inject` may disable authentication again
        for node in self.cluster:
            self._reset_probe(node)
        certificates.issue(directory, "127.0.1.1")

    def _reset_probe(self, node):
        node.request("monitor")  # it has started once it responds
        memory_probe.query(node.process.pid, "reset")

    def gateway(self, variant):
        """Return the process ID of this variant's gateway, and a function that connects to it."""
        if variant not in self._gateways:
            self._gateways[variant] = self._start_gateway(*variant, GATEWAY_PORT + VARIANTS.index(variant))
        return self._gateways[variant]

    def _start_gateway(self, loop, has_tls, port):
        setup = TIGHT_LIMITS + "; sys.modules['uvloop'] = None" * (loop == "asyncio")
        options = ["--local=certificate", *tls_options(self._directory)]
        program = memory_probe.probed("food.gateway", setup)
        gateway = Gateway.beside(self.cluster["n1"], *options * has_tls, port=port, program=program)
        self._stack.enter_context(closing(gateway))

        def connect(identity="client"):
            connection = socket.create_connection((gateway.address, port), HANG_TIMEOUT_S)
            if not has_tls or not identity:
                return connection
            context = ssl.create_default_context(cafile=self._directory / "ca.pem")
            context.load_cert_chain(self._directory / f"{identity}.pem", self._directory / f"{identity}.key")
            return context.wrap_socket(connection, server_hostname=gateway.address)

        def is_listening():
            with suppress(ConnectionRefusedError), connect():
                return True

        eventually("the gateway listens", is_listening)
        memory_probe.query(gateway.process.pid, "trace")
        return gateway.process.pid, connect

    def inject(self, fault):
        """Deny all calls for a moment, or take the primary away and promote a node again."""
        if fault == "authentication":
            with Client([self.primary.socket_path], timeout_s=HANG_TIMEOUT_S) as food:
                for change in "enable", "disable":
                    time.sleep(0.05)  # so that calls begin before, and while, it is enabled
                    food.change_users(change)
            return
        if fault == "crash":
            self.check_daemons()
            self.primary.kill()
            self.primary.start()
            self._reset_probe(self.primary)
        elif fault:
            assert self.primary.request("demote")["rc"] == 0
        if fault == "outage":
            with client(self.cluster, timeout_s=2 * SHORT_TIMEOUT_S) as food, pytest.raises(FoodError):
                food.get("missing")
        if fault:
            self.primary = promote_best(self.cluster)

    def check_daemons(self):
        garbage = [memory_probe.query(node.process.pid).garbage for node in self.cluster]
        assert garbage == [{}] * 3, f"a daemon has garbage: {garbage}"


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with ExitStack() as stack:
        yield System(stack, tmp_path_factory.mktemp("certificates"))


def wait_for_baseline(measure, baseline_bytes, slack_bytes):
    def is_at_baseline():
        report = measure()
        assert not report.garbage, f"{report.allocated_bytes - baseline_bytes} bytes, with garbage: {report.garbage}"
        return report.allocated_bytes <= baseline_bytes + slack_bytes

    try:
        eventually("the memory returns to its baseline", is_at_baseline)
    except GaveUp:
        pytest.fail(f"the memory stays above {baseline_bytes} + {slack_bytes} bytes: {measure('explain')}")


def abandon_connection(connect, identity, data):
    """End a connection before its first request. With TLS, the handshake fails unless the identity is "client"."""
    with suppress(OSError), connect(identity) as connection:
        connection.sendall(data)


@pytest.mark.parametrize("seed", SEEDS)
def test_gateway_and_daemons_free_ended_calls(system, seed):
    random = Random(seed)
    pid, connect = system.gateway(VARIANTS[seed % len(VARIANTS)])
    measure = partial(memory_probe.query, pid)
    baseline_bytes = memory_probe.query(pid, "reset").allocated_bytes
    calls, fault = [call_outcomes.draw_call(random) for _ in range(CALLS)], random.choice([*FAULTS, "authentication"])
    print(fault, *calls, sep="\n")
    with ThreadPoolExecutor(CALLS) as threads, ExitStack() as still_open:
        results = threads.map(partial(call_outcomes.perform, connect=connect), calls)
        system.inject(fault)
        for identity in None, "stranger", "client":
            abandon_connection(connect, identity, random.choice([b"", b"PR", b"\x16\x03\x01\x02\x00", b"POST /v3"]))
        connections = [still_open.enter_context(connection) for connection in results]
        # An idle connection keeps its buffers, but nothing of its calls.
        idle_bytes = sum(
            400_000 if isinstance(one, ssl.SSLSocket) else 30_000 for one in connections if one.fileno() > 0
        )
        wait_for_baseline(measure, baseline_bytes, SLACK_BYTES + idle_bytes)
    wait_for_baseline(measure, baseline_bytes, SLACK_BYTES)
    system.check_daemons()


# --- The Python clients ---

# Each returns a result or an iterator, or with food.aio an awaitable or an asynchronous iterator.
OPERATIONS = [
    lambda food, lease: food.get("data/0"),
    lambda food, lease: food.get("data/0", at=2**60),
    lambda food, lease: food.range("data/"),
    lambda food, lease: food.snapshot("data/"),
    lambda food, lease: food.items("data/"),
    lambda food, lease: food.items(bytes(len(VALUE))),
    lambda food, lease: food.export(),
    lambda food, lease: food.put("scratch", bytes(len(VALUE))),
    lambda food, lease: food.put("scratch", bytes(6 * len(VALUE))),
    lambda food, lease: food.put("scratch", bytes(len(VALUE)), lease=MISSING_LEASE),
    lambda food, lease: food.put("data/0", bytes(len(VALUE)), only_if=0),
    lambda food, lease: food.cas("data/0", 0, bytes(len(VALUE))),
    lambda food, lease: food.txn(then=[Put("scratch", bytes(len(VALUE)))] * 2),
    lambda food, lease: food.watch("data/", after=1),
    lambda food, lease: food.changes("data/", after=1, cluster="another"),
    lambda food, lease: food.renew(MISSING_LEASE),
    lambda food, lease: food.lock(f"lock/{lease.number}", lease, wait_s=0),
    lambda food, lease: food.lock(HELD_LOCK + b"/holder", lease, wait_s=0),
    lambda food, lease: food.elect(f"election/{lease.number}", "name", lease),
    lambda food, lease: food.status(),
]
TIMEOUTS_S = 0.0, 0.002, SHORT_TIMEOUT_S, SHORT_TIMEOUT_S


def use_blocking_client(endpoints, random, check):
    with Client(endpoints, timeout_s=HANG_TIMEOUT_S) as food, food.lease() as lease:
        for operation in random.sample(OPERATIONS, len(OPERATIONS)):
            food.timeout_s = random.choice(TIMEOUTS_S)
            with suppress(FoodError):
                result = operation(food, lease)
                if hasattr(result, "__next__"):
                    next(result)
                elif hasattr(result, "__enter__"):
                    with result:  # an ExitStack would make a reference cycle if the exit raises
                        pass
            result = None
        food.timeout_s = HANG_TIMEOUT_S
        check()


async def use_asyncio_client(endpoints, random, check):
    async def perform(operation, cancel_after_s):
        with suppress(FoodError, TimeoutError):
            async with asyncio.timeout(cancel_after_s):
                food.timeout_s = random.choice(TIMEOUTS_S)
                result = operation(food, lease)
                if hasattr(result, "__anext__"):
                    await anext(result)
                elif hasattr(result, "__aenter__"):
                    async with result:
                        pass
                else:
                    await result

    async with aio.Client(endpoints, timeout_s=HANG_TIMEOUT_S) as food, food.lease() as lease:
        delays_s = 0, 0.002, 0.02, SHORT_TIMEOUT_S
        await asyncio.gather(*(perform(operation, random.choice(delays_s)) for operation in OPERATIONS))
        food.timeout_s = HANG_TIMEOUT_S
        await asyncio.to_thread(check)
        unfinished = [asyncio.create_task(perform(operation, 0.02)) for operation in random.sample(OPERATIONS, 4)]
        await asyncio.sleep(0)
    await asyncio.wait(unfinished)  # the client was closed under them


@contextmanager
def traced_without_collector():
    gc.collect()
    gc.freeze()
    gc.disable()
    tracemalloc.start()
    try:
        yield
    finally:
        tracemalloc.stop()
        gc.enable()
        gc.unfreeze()


@pytest.mark.parametrize("seed", CLIENT_SEEDS)
def test_clients_and_daemons_free_ended_calls(system, seed):
    random = Random(seed)
    check = partial(wait_for_baseline, memory_probe.measure, 0, SLACK_BYTES)
    with traced_without_collector(), ThreadPoolExecutor(1) as threads:
        fault, arguments = random.choice(FAULTS), (system.cluster.endpoints, random, check)
        if seed % 2:
            application = threads.submit(use_blocking_client, *arguments)
        else:
            application = threads.submit(asyncio.run, use_asyncio_client(*arguments))
        system.inject(fault)  # in the main thread: a daemon is killed when the thread that started it exits
        application.result()
        check()
    system.check_daemons()
