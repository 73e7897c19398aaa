"""Daemons and their gateways under memory limits: no client can crash a primary or a gateway, and refusals are clear.

Large writes can make a backup exit with "out of memory". It must then catch up after its restart.
"""

import os
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from random import Random
from resource import RLIMIT_DATA, RLIMIT_NOFILE, getrlimit, prlimit, setrlimit

import pytest
from bench import grpc_client as grpc
from bench.systems import BenchError
from support.daemons import Cluster, client, serving, wait_for_same_state
from support.gateways import gateways as gateways_of
from support.long import SEED, size
from support.marks import only_long, only_release
from support.memory import MIB, limited, mib
from support.waiting import HANG_TIMEOUT_S, eventually

from food import NoSpace, Put
from food.client.retry import Request
from food.client.target import resolve_target
from food.daemon.storage.errors import NO_MEMORY
from food.foodctl.client_pool import ClientPool
from food.gateway.memory.budget import GRPC_COPIES

pytestmark = only_long  # the plain run has test_full_memory.py and test_reply_backlog.py

PORT = 19_340
WRITERS, RANGES, MIXES = size(0, 100, 500), size(0, 10, 50), 3
RESTARTS_MAX = 3  # of one backup in one test; more would be a crash loop
SPARE_MIB = 16
VALUE = os.urandom(MIB)
CLEAR = "too many requests", "memory for large requests and responses is in use", "lacks the memory", "space exceeded"
CLEAR += ("changed too fast for a consistent read",)
CLEAR += "request timed out", "no leader"  # on a busy machine


def exit_reason(node):
    """Return why a daemon has exited, once that is known. libzmq aborts the process if it gets no memory."""
    return node.exiting or (NO_MEMORY if node.process.returncode == -signal.SIGABRT else None)


@contextmanager
def backups_recovering(cluster):
    """Restart each backup that runs out of memory, as Pacemaker would, and yield the counts by node.

    Assert that no daemon exits for another reason, and that all end up with the same state. n1 is the primary.
    """
    restarts, is_over = Counter(), threading.Event()

    def restart():
        while not is_over.wait(0.05):
            for node in [node for node in cluster if not node.alive]:
                reason = eventually(f"why {node.name} has exited", partial(exit_reason, node))
                assert node.name != "n1" and NO_MEMORY in reason and restarts[node.name] < RESTARTS_MAX, reason
                restarts[node.name] += 1
                node.start()

    with ThreadPoolExecutor(1) as thread:
        restarting = thread.submit(restart)
        try:
            yield restarts
            wait_for_same_state(cluster)
        finally:
            is_over.set()
            restarting.result()
    assert [node.exiting for node in cluster if not node.alive] == []
    print(f"restarts: {dict(restarts)}")


@contextmanager
def capped(memory_mib, nodes=3, backups_may_exit=False):
    setrlimit(RLIMIT_NOFILE, (getrlimit(RLIMIT_NOFILE)[1],) * 2)
    program = limited(memory_mib, "food.gateway")
    with serving(nodes, PORT, limited(memory_mib)) as cluster, gateways_of(cluster, program=program) as by_node:
        gateways = [*by_node.values()]
        for gateway in gateways:  # a range may cover the whole store
            gateway.timeout_s = HANG_TIMEOUT_S * memory_mib / 256
        try:
            with backups_recovering(cluster) if backups_may_exit else nullcontext():
                yield cluster, gateways
        finally:
            assert [node.exiting for node in cluster if not node.alive] == []
            assert [gateway.process.poll() for gateway in gateways] == [None] * nodes
        with client(cluster) as food:
            food.delete_all("")
            assert food.put("afterwards", VALUE)
        for gateway in gateways:
            gateway.ok("kv/put", key=b"k", value=VALUE)
        wait_for_same_state(cluster)
        peaks = [round(mib(one.process.pid, "VmHWM")) for one in (*cluster, *gateways)]
        print(f"under {memory_mib} MiB, daemons and gateways took {peaks} MiB")


@pytest.fixture(params=[256, pytest.param(1024, marks=only_release)])
def memory_mib(request):
    return request.param


def at_once(count, call):
    """Make `count` calls concurrently, and return how many succeeded. All others must be refused clearly."""
    with ThreadPoolExecutor(count) as threads:
        found = Counter(threads.map(call, range(count)))
    assert [text for text in found if text and not any(words in text for words in CLEAR)] == []
    print(dict(found))
    return found[""]


def by_grpc(gateway, path, *fields):
    with closing(grpc.Connection(gateway.endpoint)) as connection:
        connection.socket.settimeout(HANG_TIMEOUT_S)
        try:
            connection.call(path, grpc.encode(*fields))
        except BenchError as error:
            return str(error)
    return ""


def own_clients_write(cluster, count, value=VALUE):
    """Write from `count` clients, each on its own connection. All must be served unless the store is full."""
    outcomes = []
    with closing(ClientPool(resolve_target(cluster.endpoints), count)) as pool:
        for number in range(count):
            writer = pool.add(lambda _, outcome, now: outcomes.append(outcome.error))
            writer.submit(Request("w", "put", (b"k%d" % (number % 40), value)), time.monotonic(), 10 * HANG_TIMEOUT_S)
        while len(outcomes) < count and cluster["n1"].alive:
            pool.run_once(0.1)
    assert len(outcomes) == count, cluster["n1"].exiting
    assert [error for error in outcomes if error and not isinstance(error, NoSpace)] == []


def fill(food, share):
    for number in range(int(share * food.status().primary.usage.quota) // MIB):
        food.put(f"k{number}", VALUE)


def test_many_write_a_megabyte_at_once_and_many_read_the_whole_store(memory_mib):
    with capped(memory_mib) as (cluster, gateways), client(cluster) as food:
        fill(food, 0.5)
        own_clients_write(cluster, WRITERS)
        assert at_once(WRITERS, lambda n: gateways[0].error("kv/put", key=b"k%d" % (n % 40), value=VALUE))
        assert at_once(WRITERS, lambda n: by_grpc(gateways[1], grpc.PUT, (1, b"k%d" % (n % 40)), (2, VALUE)))
        at_once(RANGES, lambda _: gateways[0].error("kv/range", key=b"\0", range_end=b"\0"))
        at_once(RANGES, lambda _: by_grpc(gateways[1], grpc.RANGE, (1, b"\0"), (2, b"\0")))
        assert at_once(RANGES, lambda _: by_grpc(gateways[2], grpc.RANGE, (1, b"k1"), (2, b"k3")))


def test_a_range_is_served_if_its_copies_just_fit_into_the_gateways_memory():
    with capped(256, nodes=1) as (cluster, (gateway,)), client(cluster) as food:
        count = int((256 - SPARE_MIB - mib(gateway.process.pid, "VmData")) / GRPC_COPIES)
        keys = [b"k%03d" % number for number in range(count)]
        for key in keys:
            food.put(key, VALUE)
        with closing(grpc.Connection(gateway.endpoint)) as connection:
            connection.socket.settimeout(HANG_TIMEOUT_S)
            response = grpc.decode(connection.call(grpc.RANGE, grpc.encode((1, b"k"), (2, b"l"))))
        assert [(*row[1], row[5] == [VALUE]) for row in map(grpc.decode, response[2])] == [(key, True) for key in keys]


def add_until_full(food, prefix, value, batch):
    """Write batches until the quota is reached, and return how many fit."""
    for number in range(10**6):
        try:
            food.txn(then=[Put(f"{prefix}/{number % 8}/{number}/{n}", value) for n in range(batch)])
        except NoSpace:
            return number
    raise AssertionError("there is no quota")


def overwrite(food, prefix, batches, value, times):
    """Try to overwrite the keys `times` times, and return how many writes the store has accepted."""
    accepted = 0
    for number in range(times if batches else 0):
        try:
            food.put(f"{prefix}/{number % batches % 8}/{number % batches}/0", value)
            accepted += 1
        except NoSpace:
            time.sleep(0.01)
    return accepted


def test_large_values_are_overwritten_where_small_ones_have_been():
    with capped(256, nodes=size(0, 1, 3)) as (cluster, _), client(cluster) as food:
        add_until_full(food, "small", bytes(400), 128)
        for group in range(1, 8):
            food.delete_all(f"small/{group}/")
        batches = add_until_full(food, "large", VALUE[:100_000], 1)
        assert overwrite(food, "large", batches, VALUE[:100_000], 600) > 0


def test_a_backup_with_fragmented_memory_keeps_up_with_large_writes_to_a_larger_primary():
    with Cluster(2, PORT, limited(256)) as pair, client(pair) as food:
        pair["n1"].kill()
        pair["n1"].program = limited(4096)
        pair["n1"].start()
        pair.promote("n1")
        with backups_recovering(pair):
            add_until_full(food, "small", VALUE[:1_500], 128)
            for group in range(2, 8):
                food.delete_all(f"small/{group}/")
            own_clients_write(pair, 200)


def test_a_backup_that_runs_out_of_memory_catches_up_after_its_restart():
    """That happens in few runs of the other tests. Here the backup's first process has its limit lowered."""
    with serving(2, PORT, limited(256)) as pair, backups_recovering(pair) as restarts:
        backup = pair["n2"].process.pid
        prlimit(backup, RLIMIT_DATA, (int(mib(backup, "VmData") + SPARE_MIB) * MIB,) * 2)
        own_clients_write(pair, 40)
    assert restarts


@only_release  # it combines the loads of the tests above
@pytest.mark.parametrize("seed", range(SEED, SEED + MIXES))
def test_a_mix_of_sizes_overwrites_deletions_and_ranges(seed):
    r = Random(seed)
    with capped(1024 if seed == SEED else 256, backups_may_exit=True) as (cluster, gateways), client(cluster) as food:
        for step in range(3):
            value = VALUE[: r.choice([1_500, 5_000, 30_000, 100_000, MIB])]
            batches = add_until_full(food, step, value, min(128, MIB // len(value)))
            with ThreadPoolExecutor() as threads:
                keys = {"key": b"%d/%d" % (step, r.randrange(8)), "range_end": r.choice([b"\0", b"%d/8" % step])}
                gateway = r.choice(gateways)
                reads = threads.submit(
                    at_once, 8, lambda _, gateway=gateway, keys=keys: gateway.error("kv/range", **keys)
                )
                overwrite(food, step, batches, value, 100)
                reads.result()
            for group in r.sample(range(8), r.randrange(4, 8)):
                food.delete_all(f"{step}/{group}/")
            own_clients_write(cluster, 50, VALUE[: r.choice([60_000, MIB])])
