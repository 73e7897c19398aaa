"""Daemons with little memory, and writers that never stop. The limit is RLIMIT_DATA, which needs no root."""

import mmap
import resource
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.daemons import Cluster, client, query_node, wait_for_same_state
from support.marks import only_long, only_release
from support.memory import limited
from support.waiting import eventually

from food import NoSpace, Put
from food.core.memory_budget import MIB, MemoryBudget
from food.core.state.growth import KEY_BYTES
from food.foodctl.health.evaluation import CRITICAL, WARNING, evaluate_status

PORT, WRITERS = 19_310, 3
FILLING_S = 600
# The machine has 200 MiB beyond what the daemon's parent, which is pytest, and its other children take at present.
SMALL_MACHINE = """import os, runpy
from food.shared.host import memory
limits = memory.limits()._replace(resident=memory.used_by_process_tree(os.getppid()) + 200 * 2**20)
memory.limits = lambda: limits
runpy.run_module("food.daemon", run_name="__main__")"""


class Writers:
    """Writers that add batches of keys.

    After each refusal they overwrite an old batch, which fills the history and the log.
    """

    def __init__(self, cluster, value_bytes):
        self.cluster, self.value = cluster, bytes(value_bytes)
        self.keys = min(128, MIB // value_bytes)
        self.batch_bytes = self.keys * (KEY_BYTES + len("0000000/000") + value_bytes)
        self.acknowledged, self.refused, self.overwritten = [], [], 0
        self.begun, self.pause_at, self.ending = 0, None, False
        self._lock = threading.Lock()

    def write(self, food, batch):
        food.txn(then=[Put(f"{batch:07}/{n:03}", self.value) for n in range(self.keys)])

    def run(self):
        # Large writes may be delayed for as long as a node loads its snapshot.
        with client(self.cluster, timeout_s=FILLING_S) as food:
            while not self.ending:
                with self._lock:
                    eventually("the pause ends", lambda: self.begun != self.pause_at or self.ending, FILLING_S)
                    batch, self.begun = self.begun, self.begun + 1
                try:
                    self.write(food, batch)
                    self.acknowledged.append(batch)
                except NoSpace as refusal:
                    self.refused.append((batch, str(refusal)))
                    self.write(food, self.acknowledged[batch % len(self.acknowledged)])
                    self.overwritten += 1


def data_mib(node):
    """Return the size of the daemon's data segment in MiB, or 0 if it is exiting."""
    return int(Path(f"/proc/{node.process.pid}/statm").read_text().split()[5]) * mmap.PAGESIZE // MIB


CASES = [(1, 150, 2_000), *((3, memory, value) for memory in (150, 400, 1024) for value in (100, 2_000, MIB))]
DEPTHS = {(1, 150, 2_000): (), (3, 150, 100): only_long, (3, 150, MIB): only_long}


@only_long
@pytest.mark.processor_time(900)
@pytest.mark.parametrize(
    ("nodes", "memory_mib", "value_bytes"), [pytest.param(*c, marks=DEPTHS.get(c, only_release)) for c in CASES]
)
def test_writers_that_never_stop_kill_no_daemon(nodes, memory_mib, value_bytes):
    """Of three nodes, one is killed and catches up meanwhile."""

    def until(what, condition):
        def look():
            nonlocal peak
            for node in cluster:
                assert node.alive or node in killed, f"{node.name} has ended: {node.exiting}"
                peak = max(peak, data_mib(node) if node.alive else 0)
            for run in runs:
                assert not run.done(), run.exception()
            return condition()

        eventually(what, look, FILLING_S)
        print(f"{what}: {len(writers.acknowledged)} batches, {writers.overwritten} overwritten, {peak} MiB", flush=True)

    def check():
        time.sleep(0.2)  # guards against too light a load
        return evaluate_status(food.status())

    def is_full():
        primary = food.status().primary  # None if a busy primary has not replied in time
        return primary and primary.usage.full

    budget, killed, peak = MemoryBudget.of(memory_mib * MIB), [], 0
    cluster = Cluster(nodes, PORT, limited(memory_mib))
    with cluster, client(cluster) as food, ThreadPoolExecutor(WRITERS) as threads:
        cluster.promote("n1")
        writers = Writers(cluster, value_bytes)
        writers.pause_at = budget.quota * 8 // 10 // writers.batch_bytes + 1
        runs = [threads.submit(writers.run) for _ in range(WRITERS)]
        try:
            until("four fifths of the quota", lambda: len(writers.acknowledged) == writers.pause_at)
            until("a warning", lambda: (found := check()).level == WARNING and "nearly full" in found.text)
            assert not writers.refused
            killed += [*cluster][2:]
            for node in killed:
                node.kill()
            writers.pause_at = None
            enough = (budget.history + budget.kept_log) * 3 // 2 // writers.batch_bytes  # n3 will need a snapshot
            until("history and log are full", lambda: writers.overwritten > enough)
            assert f"{budget.quota // MIB}.0 MiB" in writers.refused[0][1]
            for node in killed:
                node.start()
            killed.clear()
            until("all are in sync", lambda: check().perfdata.get("in_sync") == nodes)
            until("it is critical", lambda: is_full() and check().level == CRITICAL)
            full = len(writers.acknowledged)
            assert full == budget.quota // writers.batch_bytes == food.count() // writers.keys
            writers.pause_at = writers.begun + WRITERS
            until("the writers pause", lambda: full + writers.overwritten == writers.pause_at)
            for batch in writers.acknowledged[:3]:
                food.delete_all(f"{batch:07}/")
            del writers.acknowledged[:3]
            writers.pause_at = None
            until("the room is used", lambda: len(writers.acknowledged) == full)
        finally:
            writers.ending = True
        for run in runs:
            run.result()
        wait_for_same_state(cluster)
        assert food.count() == full * writers.keys and not food.count(f"{writers.refused[0][0]:07}/")
        print(f"figure: limit {memory_mib} MiB, values of {value_bytes} B: a daemon took up to {peak} MiB")


def test_the_store_stops_growing_while_the_daemons_siblings_take_the_memory():
    def accepts():
        try:
            return food.put(f"key/{time.monotonic()}", bytes(8192))
        except NoSpace:
            return False

    with Cluster(1, PORT, ("-c", SMALL_MACHINE)) as cluster, client(cluster) as food:
        cluster.promote("n1")
        assert accepts()
        gateway = [sys.executable, "-c", "import sys; held = b'x' * 200 * 2**20; sys.stdin.read()"]
        with subprocess.Popen(gateway, stdin=subprocess.PIPE):
            eventually("the quota is lowered", lambda: food.status().primary.usage.quota < MIB)
            assert not accepts()
        eventually("writes are accepted again", accepts)


def test_a_reload_applies_a_new_memory_limit_to_large_writes():
    budget = MemoryBudget.of(256 * MIB)
    with Cluster(1, PORT, limited(512)) as cluster, client(cluster) as food:
        cluster.promote("n1")
        node = cluster["n1"]
        resource.prlimit(node.process.pid, resource.RLIMIT_DATA, (budget.memory, budget.memory))
        node.send(settings=node.settings)
        eventually("the quota is lowered", lambda: food.status().primary.usage.quota == budget.quota)
        statuses = [query_node(node, [1, "i", MIB])[1] for _ in range(budget.replies // MIB + 1)]
        assert statuses == [0] * (budget.replies // MIB) + ["busy"]
