"""A burst of any kind of etcd call is slow or refused, but harms no process and no other client (protocol.md, G5).

Neither do streams and watches, however many there are, and whether or not they are read (G6 and W8).
The real guardian supervises the daemon and the gateway, and would kill either if it stalled.

The requests come from call_kinds.py, where each new method needs an entry. A burst has 8,192 small calls, or 64 of the
largest. Meanwhile, a watch, a lease of 5 s and a client with small writes must keep working. The loads of the streaming
calls, in gRPC and in JSON, and of the watches of food's own clients are in stream_kinds.py.

The plain run has only one burst. This command runs them all, and prints each load's memory use and longest loop
iteration. It also runs the test that has each method in flight during a restart and during a stop:

    FOOD_LONG=yes .venv/bin/python -m pytest -rP tests/processes/gateway -k "no_other_client or in_flight_gets"
"""

import contextlib
import resource
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes.gateway.bystanders import LOAD_S, apply_load, bystanders, check_new_watch
from processes.gateway.call_kinds import KINDS, OK, SMALL, Calls, Kind, prepare
from processes.gateway.call_outcomes import METHODS
from processes.gateway.stream_kinds import GRPC, JSON, JSON_HTTP1, LOADS, OWN_LOADS, polling, put_small
from support.agent_node import launcher
from support.gateways import Endpoint
from support.marks import alone_if_long, only_long
from support.memory import MIB, Growth, mib
from support.real_node import ADDRESS, RealNode
from support.waiting import eventually

from food.gateway.proto.deadlines import DEADLINE_EXCEEDED
from food.gateway.proto.errors import INTERNAL, RESOURCE_EXHAUSTED, UNAVAILABLE
from food.gateway.serve import HEARTBEAT_INTERVAL_S
from food.guardian.gateway_process import HEARTBEAT_TIMEOUT_S

pytestmark = alone_if_long  # beside other stages, an iteration of 0.1 s of processor time can count as a stall

PORT = 23_798
CONNECTIONS, DEADLINE_S = 32, 5
NODE_MIB, STREAMS_NODE_MIB, LARGE_NODE_MIB = 512, 1024, 16_384
STREAMS_PER_CONNECTION = 3_000  # a large node has the memory for all of them, but its gateway lacks the time
MANY_CONNECTIONS, FEW_STREAMS = 5_000, 3  # these take the open streams far beyond their pool
IDLE_WATCH = Kind("Watch/Watch", lambda n: {"create_request": {"key": b"idle/%d" % n}})
BUDGET_PART = 8  # the gateway's large calls get that part of the memory, and waiting requests as much again
BUDGETS_MAX = 3  # with the one call that may exceed the budget, and the open streams
ITERATION_S_MAX = 1.0  # of processor time. The guardian kills the gateway after 2.5 to 3.5 s
UNSERVED = {DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, UNAVAILABLE, 429, 503, 504}
# Runs in the gateway, and writes the processor time of its longest loop iteration so far to a file.
MEASURE = """
import asyncio, time
from food.gateway import serve
def tick(before, longest=0.0):
    if time.thread_time() - before > longest:
        longest = time.thread_time() - before
        with open({path!r}, "a") as file:
            print(longest, file=file)
    asyncio.get_running_loop().call_later(0.01, tick, time.thread_time(), longest)
last_step = serve.keep_threads_from_preempting
serve.keep_threads_from_preempting = lambda: last_step() or tick(time.thread_time())
"""
# The daemon derives its budget from this limit, and would fail if it went beyond it.
LIMIT_MEMORY = "import resource; resource.setrlimit(resource.RLIMIT_DATA, ({size},) * 2)"
USE_GATEWAY = """
from food.guardian import guardian
usual = guardian.package_command
guardian.package_command = lambda name: {argv!r} if name == "food.gateway" else usual(name)
"""


@pytest.fixture
def real(tmp_path):
    with contextlib.closing(RealNode(tmp_path)) as node:
        yield node


def start_gateway(node, node_mib=NODE_MIB):
    """Start the node with a measured gateway, prepare the store, and return an endpoint that is logged in as root."""
    budget_bytes = node_mib // BUDGET_PART * MIB
    constants = {"food.gateway.memory.budget.PART": 2**40, "food.gateway.memory.budget.BYTES_MIN": budget_bytes}
    script = node.directory / "gateway.py"
    script.write_text(launcher("food.gateway", constants, MEASURE.format(path=str(node.directory / "iterations"))))
    node.set_constants({}, USE_GATEWAY.format(argv=[sys.executable, str(script), "--hosts", "food.gateway"]))
    node.set_daemon_constants({}, LIMIT_MEMORY.format(size=node_mib * MIB))
    node.environment["OCF_RESKEY_etcd_port"] = str(PORT)
    node.up()
    gateway = Endpoint(f"{ADDRESS}:{PORT}")
    eventually("a gateway", gateway.ready)
    prepare(gateway)
    gateway.ok("auth/user/add", name="root", password="secret")
    gateway.ok("auth/user/grant", user="root", role="root")
    gateway.ok("auth/enable")
    return gateway.logged_in("root")


def send_burst(gateway, kind):
    """Send all calls at once, and return how many ended with each status code."""
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(CONNECTIONS) as threads:
        connections = [stack.enter_context(contextlib.closing(Calls(gateway, DEADLINE_S))) for _ in range(CONNECTIONS)]
        bursts = [
            calls.encode((kind, number) for number in range(first, kind.count, CONNECTIONS))
            for first, calls in enumerate(connections)
        ]
        with bystanders(gateway):
            [*threads.map(Calls.send, connections, bursts)]
            statuses = Counter(status for calls in connections for status in calls.wait())
            stack.close()
    return statuses


@contextlib.contextmanager
def unharmed_processes(node, node_mib, iteration_s_max=ITERATION_S_MAX):
    """Assert that during the body no process ends, memory stays within its budget, and the gateway never stalls."""
    processes = node.gateway(), node.pid("daemon.lock")
    growth = Growth(node.gateway())
    yield
    assert (node.gateway(), node.pid("daemon.lock")) == processes
    gateway_mib, daemon_mib = growth.mib, mib(node.pid("daemon.lock"), "VmHWM")
    iteration_s = float((node.directory / "iterations").read_text().split()[-1])
    print(f"gateway +{gateway_mib:.0f} MiB, daemon {daemon_mib:.0f} MiB, iteration {iteration_s:.2f} s")
    assert gateway_mib < BUDGETS_MAX * node_mib // BUDGET_PART
    assert daemon_mib + gateway_mib < node_mib
    assert iteration_s < iteration_s_max


def test_every_method_has_a_request():
    assert SMALL.keys() == METHODS.keys()


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "nested transactions" else only_long) for name in KINDS]
)
def test_a_burst_harms_no_process_and_no_other_client(real, name):
    gateway = start_gateway(real)
    with unharmed_processes(real, NODE_MIB):
        statuses = send_burst(gateway, KINDS[name])
    print(statuses)
    assert statuses.keys() - UNSERVED and not statuses.keys() & {INTERNAL, 500}, statuses


@only_long
@pytest.mark.parametrize("kind", [KINDS["Health/Watch"], IDLE_WATCH], ids=lambda kind: kind.method)
def test_streams_that_end_at_once_harm_no_process_and_no_other_client(real, kind):
    """All streams of a large node end if a proxy in front of it restarts."""
    gateway, statuses = start_gateway(real, LARGE_NODE_MIB), Counter()
    with unharmed_processes(real, LARGE_NODE_MIB), bystanders(gateway), contextlib.ExitStack() as stack:
        for _ in range(CONNECTIONS):
            calls = stack.enter_context(contextlib.closing(Calls(gateway)))
            calls.send(calls.encode((kind, number) for number in range(STREAMS_PER_CONNECTION)))
            statuses.update(calls.wait())
    assert statuses.keys() == {OK, RESOURCE_EXHAUSTED} and statuses[OK] > 25_000, statuses


@pytest.fixture
def many_files():
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (before[1], before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@only_long
def test_a_few_streams_on_each_of_many_connections_harm_no_process_and_no_other_client(real, many_files):
    """Each connection gets a few streams even if others have filled the pool."""
    gateway, stall_s_max = start_gateway(real, LARGE_NODE_MIB), HEARTBEAT_TIMEOUT_S - HEARTBEAT_INTERVAL_S
    with unharmed_processes(real, LARGE_NODE_MIB, stall_s_max), bystanders(gateway), contextlib.ExitStack() as stack:

        def open_streams(count, reads):
            calls = stack.enter_context(contextlib.closing(Calls(gateway, reads=reads)))
            calls.send(calls.encode((IDLE_WATCH, number) for number in range(count)))
            return calls

        for _ in range(CONNECTIONS):
            open_streams(STREAMS_PER_CONNECTION, reads=True).wait()
        statuses = []
        for _ in range(MANY_CONNECTIONS // 100):
            for _ in range(99):  # a thread for each would be too many
                open_streams(FEW_STREAMS, reads=False)
            statuses += open_streams(FEW_STREAMS, reads=True).wait()
    assert statuses == [OK] * (FEW_STREAMS * MANY_CONNECTIONS // 100)


@only_long
@pytest.mark.parametrize(
    ("name", "protocol"),
    [
        (name, protocol)
        for name, load in LOADS.items()
        for protocol in (GRPC, JSON, JSON_HTTP1)
        if not (load.further and protocol == JSON_HTTP1)  # in HTTP/1, no request can follow a response
        if protocol == GRPC or load.kind.method != "KV/RangeStream"
    ],
)
def test_streams_harm_no_process_and_no_other_client(real, many_files, name, protocol):
    gateway = start_gateway(real, STREAMS_NODE_MIB)
    with unharmed_processes(real, STREAMS_NODE_MIB):
        apply_load(gateway, LOADS[name], protocol)


@only_long
@pytest.mark.parametrize("name", OWN_LOADS)
def test_watches_of_own_clients_harm_no_process_and_no_other_client(real, many_files, name):
    gateway, load = start_gateway(real, STREAMS_NODE_MIB), OWN_LOADS[name]
    put_small(gateway)
    socket_path = str(real.run_dir / "client.sock")
    with real.client() as client, unharmed_processes(real, STREAMS_NODE_MIB), bystanders(gateway):
        start = client.snapshot("own")
        watch = client.watch("own", after=start.revision)
        with polling(socket_path, start.cluster, load) as statuses:
            ends_at = time.monotonic() + LOAD_S
            while time.monotonic() < ends_at:
                revision = client.put("own", "value")
                assert next(watch).revision == revision
                check_new_watch(gateway)
    assert (0 in statuses) == load.reads and statuses <= {0, "busy"}
