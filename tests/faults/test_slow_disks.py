"""Real daemons on slow disks, where a thread commits while the loop serves reads (protocol.md, L5)."""

import contextlib
import signal
import threading
from pathlib import Path

import pytest
from faults.disk.shim import FAILING, SYNC, environment, fail, slow
from support.daemons import Cluster, client, promote_best, recovered, report, wait_for_same_state
from support.marks import only_long
from support.waiting import eventually
from support.witness import WitnessHost, guardian_packet

from food.client.errors import FoodError

pytestmark = only_long

PORT, WITNESS_PORT = 19_660, 19_668
PROMOTABLE = {"clone": "food-clone", "managed": True, "busy": False, "quorum": True, "promoted": True, "ban": ""}


def slow_cluster(shim, size, sync_ms):
    cluster = Cluster(size, PORT)
    for node in cluster:
        node.environment = environment(shim, node.data_dir, switch_of(node))
        fail(switch_of(node), SYNC, slow(sync_ms))
    return cluster


def switch_of(node):
    return node.data_dir.with_name("switch")


def commits_in_background(node):
    """Return whether the daemon has the eventfd of the commit's thread, which unlike ZeroMQ's is blocking."""
    infos = []
    for path in Path(f"/proc/{node.process.pid}/fdinfo").iterdir():
        with contextlib.suppress(OSError):
            infos.append(path.read_text())
    return any("eventfd-count" in info and "flags:\t02000002\n" in info for info in infos)


@contextlib.contextmanager
def reading(cluster):
    """Read from n1 without a pause during the body."""
    is_over = threading.Event()

    def read():
        with client(cluster, "n1", timeout_s=0.05) as reader:
            while not is_over.is_set():
                with contextlib.suppress(FoodError):
                    reader.get(b"key")

    threads = [threading.Thread(target=read) for _ in range(2)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join()


@pytest.mark.parametrize("size", [2, 3])
def test_no_write_is_lost_and_no_read_is_stale_if_daemons_end_during_their_saves(shim, size):
    with slow_cluster(shim, size, 10) as cluster:
        cluster.promote("n1")
        with cluster.load() as load:
            for ending in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
                with load.at_full_speed():
                    eventually("the threads", lambda: all(map(commits_in_background, cluster)))
                    for node in cluster:
                        node.kill(ending)
                        assert node.exiting is None
                for node in cluster:
                    node.start()
                promote_best(cluster)
            load.stop_and_check()
        wait_for_same_state(cluster)


def test_a_sync_that_fails_in_the_thread_ends_the_daemon_before_it_replies(shim):
    with slow_cluster(shim, 1, 10) as cluster:
        node = cluster["n1"]
        cluster.promote("n1")
        with client(cluster, timeout_s=2) as writer:
            eventually("the thread", lambda: writer.put(b"key", b"") and commits_in_background(node))
            index = report(node, True)["applied"]
            fail(switch_of(node), SYNC, FAILING)
            with pytest.raises(FoodError):
                writer.put(b"key", b"not durable")
        assert "saving failed" in eventually("its reason", lambda: node.exiting)
        node.kill()
        assert recovered(node).log.last.index >= index


def test_a_peer_with_syncs_of_800_ms_is_dropped_beside_readers(shim):
    with WitnessHost(WITNESS_PORT) as host:
        cluster, witness = slow_cluster(shim, 2, 5), guardian_packet(*host.add("pair"))
        for node in cluster:
            node.more_settings, node.witness = {"takeover_ms": 1_000}, witness
            node.on_packet = lambda packet, node=node: "survey" in packet and node.send(survey=PROMOTABLE)
        with cluster, client(cluster, "n1") as writer:
            cluster.promote("n1")
            eventually("a possible takeover", lambda: not report(cluster["n1"], True).get("takeover_blocker"))
            eventually("the thread", lambda: writer.put(b"key", b"") and commits_in_background(cluster["n2"]))
            paired = report(cluster["n1"], True)["self"]["member_list"]
            with reading(cluster):
                fail(switch_of(cluster["n2"]), SYNC, slow(800))
                for _ in range(10):  # the peer reports its slow syncs after three of them
                    writer.put(b"key", b"")
                status = report(cluster["n1"], True)
            assert (status["role"], status["self"]["member_list"]) == ("primary", paired + 1)
