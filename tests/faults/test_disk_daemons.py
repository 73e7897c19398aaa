"""Real daemons on disks that fail, hang or corrupt data (tests/faults/disk/shim.c)."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest
from faults.disk.shim import FAILING, FULL, HANG, SYNC, WRITE, environment, fail
from support.daemons import Cluster, Node, client, promote_best, wait_for_same_state, why
from support.marks import only_long
from support.real_node import RealNode
from support.waiting import eventually

from food.client.errors import FoodError
from food.client.listing import Row
from food.conditions.catalog import Code
from food.daemon.storage.errors import StoreBroken
from food.daemon.storage.store import Store
from food.guardian import locks

PORT = 19_880


@pytest.mark.parametrize(
    ("fault", "remedy"), [pytest.param(FULL, "free disk space", marks=only_long), (FAILING, "replace the disk")]
)
def test_failing_disk_is_named_and_other_nodes_continue(shim: Path, fault: int, remedy: str) -> None:
    cluster = Cluster(3, PORT)
    n1, switch = cluster["n1"], cluster.directory / "switch"
    cluster.environment |= environment(shim, n1.data_dir, switch)  # the others' stores are elsewhere
    with cluster:
        cluster.promote("n1")
        with client(cluster) as writer:
            first = writer.put(b"before", b"1")
            fail(switch, WRITE, fault)

            def write() -> str | None:
                with pytest.raises(FoodError), client(cluster, "n1", timeout_s=1) as other:
                    other.put(b"under way", b"")
                return n1.exiting

            eventually("its reason", write)
            assert "saving failed" in str(n1.exiting) and str(n1.data_dir / "food.db") in str(n1.exiting)
            assert remedy in str(n1.exiting)
            n1.kill()
            assert promote_best(cluster) is not n1
            assert writer.get(b"before") == Row(b"1", first)
            writer.put(b"after", b"2")
            switch.unlink()
            n1.start()
            wait_for_same_state(cluster)
            assert not list(n1.data_dir.glob("set-aside-*"))


def test_daemon_hung_in_a_sync_exits_with_its_guardian(shim: Path, node: RealNode) -> None:
    """Nothing acknowledged is lost, no other process can open the store meanwhile, and the next start succeeds."""
    switch = node.directory / "switch"
    node.environment |= environment(shim, node.data_dir, switch) | {"OCF_RESKEY_watchdog_ms": "60000"}
    node.up()
    with node.client() as writer:
        revisions = {b"%d" % number: writer.put(b"%d" % number, b"v") for number in range(20)}
    fail(switch, SYNC, HANG)
    with node.client(timeout_s=1.0) as writer, pytest.raises(FoodError):
        writer.put(b"hangs", b"")
    with pytest.raises(StoreBroken, match="another process"):
        Store(node.data_dir, "n1")
    guardian = locks.holder(str(node.run_dir / locks.GUARDIAN_LOCK))
    assert guardian
    os.kill(guardian, signal.SIGKILL)
    eventually("no orphan", lambda: locks.holder(str(node.run_dir / locks.DAEMON_LOCK)) is None)
    switch.unlink()
    node.up()
    with node.client() as reader:
        found = {row.key: row.revision for row in reader.range(b"", 1000)}
    assert found.items() >= revisions.items() and found.keys() - revisions.keys() <= {b"hangs"}


def overwrite(path: Path, at: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        file.write(data)


def wait_until_replaced(cluster: Cluster, node: Node, stores: int) -> None:
    """Wait until the node has quarantined its store and caught up again as a learner."""
    eventually("it is a learner", lambda: why(node).code is Code.LEARNER)
    wait_for_same_state(cluster)
    assert len(list(node.data_dir.glob("set-aside-*/food.db"))) == stores


@only_long
def test_a_damaged_store_is_quarantined_and_replaced_from_the_others(cluster: Cluster) -> None:
    n3 = cluster["n3"]
    database = n3.data_dir / "food.db"
    with client(cluster) as writer:
        for number in range(20):
            writer.put(b"%d" % number, b"a value to be found" * 50)
        wait_for_same_state(cluster)
        # The header, the schema's page, the rows. Unused parts of a page can hold old copies of a value, so damage all.
        places = ((18, b"\x42"), (100, b"\x00"), (None, b"A"))
        for stores, (place, data) in enumerate(places, 1):
            n3.kill(signal.SIGTERM)  # then everything is in the database, and nothing in its write-ahead log
            values = re.finditer(b"a value to be found", database.read_bytes())
            for at in [place] if place else [value.start() for value in values]:
                overwrite(database, at, data)
            n3.start()
            wait_until_replaced(cluster, n3, stores)
        # A start does not see a damaged list of free pages. The first save that needs a page does.
        n3.kill(signal.SIGTERM)
        overwrite(database, 32, (0xFFFFFF).to_bytes(4, "big") + (1).to_bytes(4, "big"))
        n3.start()
        for number in range(10):
            writer.put(b"%d" % number, bytes(50_000))
        eventually("its reason", lambda: n3.exiting)
        assert "saving failed" in str(n3.exiting) and "malformed" in str(n3.exiting), n3.exiting
        n3.kill()
        n3.start()
        wait_for_same_state(cluster)  # it has written its store again from memory
        assert len(list(n3.data_dir.glob("set-aside-*"))) == len(places)
