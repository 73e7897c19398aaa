"""A burst of any kind of etcd call is slow or refused, but harms no process and no other client (protocol.md, G5).

The real guardian supervises the daemon and the gateway, and would kill either if it stalled.
"""

import contextlib
import sys
import threading
from base64 import b64decode
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes.gateway.call_kinds import KINDS, SMALL, Calls, prepare
from processes.gateway.call_outcomes import METHODS
from support.agent_node import launcher
from support.gateways import Endpoint
from support.marks import only_long
from support.memory import MIB, Growth, mib
from support.real_node import ADDRESS, RealNode
from support.waiting import eventually

from food.gateway.proto.deadlines import DEADLINE_EXCEEDED
from food.gateway.proto.errors import INTERNAL, RESOURCE_EXHAUSTED, UNAVAILABLE

PORT = 23_798
CONNECTIONS, DEADLINE_S, LEASE_S = 32, 5, 5
NODE_MIB = 512
BUDGET_MIB = NODE_MIB // 8  # the gateway's large calls get that much, and waiting requests as much again
GROWTH_MIB_MAX = 3 * BUDGET_MIB  # with the one call that may exceed the budget, and the open streams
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
LIMIT_MEMORY = f"import resource; resource.setrlimit(resource.RLIMIT_DATA, ({NODE_MIB * MIB},) * 2)"
USE_GATEWAY = """
from food.guardian import guardian
usual = guardian.package_command
guardian.package_command = lambda name: {argv!r} if name == "food.gateway" else usual(name)
"""


@pytest.fixture
def real(tmp_path):
    with contextlib.closing(RealNode(tmp_path)) as node:
        yield node


def start_gateway(node):
    """Start the node with a measured gateway, prepare the store, and return an endpoint that is logged in as root."""
    constants = {"food.gateway.memory.budget.PART": 2**40, "food.gateway.memory.budget.BYTES_MIN": BUDGET_MIB * MIB}
    script = node.directory / "gateway.py"
    script.write_text(launcher("food.gateway", constants, MEASURE.format(path=str(node.directory / "iterations"))))
    node.set_constants({}, USE_GATEWAY.format(argv=[sys.executable, str(script), "--hosts", "food.gateway"]))
    node.set_daemon_constants({}, LIMIT_MEMORY)
    node.environment["OCF_RESKEY_etcd_port"] = str(PORT)
    node.up()
    gateway = Endpoint(f"{ADDRESS}:{PORT}")
    eventually("a gateway", gateway.ready)
    prepare(gateway)
    gateway.ok("auth/user/add", name="root", password="secret")
    gateway.ok("auth/user/grant", user="root", role="root")
    gateway.ok("auth/enable")
    return gateway.logged_in("root")


@contextlib.contextmanager
def bystanders(gateway):
    """Write, watch, and renew a lease during the body, and assert that none of that fails."""
    is_over, written, seen = threading.Event(), [], []
    lease = gateway.ok("lease/grant", TTL=LEASE_S)["ID"]
    watch = gateway.watch(key=b"count")
    assert next(watch)["result"]["created"]

    def write():
        while not is_over.wait(0.02):
            gateway.ok("kv/put", key=b"count", value=b"%d" % len(written))
            written.append(b"%d" % len(written))

    def renew():
        while not is_over.wait(LEASE_S / 3):  # as etcd's clients do
            assert int(gateway.ok("lease/keepalive", ID=lease)["result"].get("TTL", 0)) > 0

    def follow():
        while b"end" not in seen[-1:]:
            seen.extend(b64decode(event["kv"]["value"]) for event in next(watch)["result"]["events"])

    with ThreadPoolExecutor(3) as threads, contextlib.closing(watch):
        writer, renewer, follower = map(threads.submit, (write, renew, follow))
        try:
            yield
            goal = len(written) + 10  # the end of the calls causes work, too
            eventually("further writes", lambda: writer.done() or len(written) >= goal)
        finally:
            is_over.set()
            writer.exception()
            gateway.call("kv/put", key=b"count", value=b"end")
            follower.exception()
    assert [writer.result(), renewer.result(), follower.result(), seen] == [None, None, None, [*written, b"end"]]
    assert int(gateway.ok("lease/timetolive", ID=lease)["TTL"]) >= 0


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


def test_every_method_has_a_request():
    assert SMALL.keys() == METHODS.keys()


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "nested transactions" else only_long) for name in KINDS]
)
def test_a_burst_harms_no_process_and_no_other_client(real, name):
    gateway = start_gateway(real)
    processes = real.gateway(), real.pid("daemon.lock")
    growth = Growth(real.gateway())
    statuses = send_burst(gateway, KINDS[name])
    assert (real.gateway(), real.pid("daemon.lock")) == processes
    assert statuses.keys() - UNSERVED and not statuses.keys() & {INTERNAL, 500}, statuses
    gateway_mib, daemon_mib = growth.mib, mib(real.pid("daemon.lock"), "VmHWM")
    iteration_s = float((real.directory / "iterations").read_text().split()[-1])
    print(f"gateway +{gateway_mib:.0f} MiB, daemon {daemon_mib:.0f} MiB, iteration {iteration_s:.2f} s, {statuses}")
    assert gateway_mib < GROWTH_MIB_MAX
    assert daemon_mib + gateway_mib < NODE_MIB
    assert iteration_s < ITERATION_S_MAX
