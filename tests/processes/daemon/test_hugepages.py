"""Tests that a running daemon moves a large state into huge pages."""

import re
from pathlib import Path

from bench.scale import fill_disks
from support.daemons import Cluster, Node
from support.marks import only_long
from support.waiting import eventually

from food.client.client import Client
from food.daemon.memory import hugepages

PORT = 20_020
KEYS = 200_000
LOOKS_OFTEN = """
import sys
from food.daemon import __main__ as daemon
from food.daemon.memory import hugepages
hugepages.CHECK_EVERY_S, hugepages.IDLE_FACTOR = 0.5, 0
sys.exit(daemon.main())
"""


def huge_kib(node: Node) -> int:
    assert node.process
    found = re.search(r"AnonHugePages:\s+(\d+)", Path(f"/proc/{node.process.pid}/smaps_rollup").read_text())
    assert found
    return int(found[1])


@only_long
def test_a_daemon_keeps_a_large_state_in_huge_pages() -> None:
    with Cluster(1, PORT, ("-c", LOOKS_OFTEN), log_level="warning") as cluster:
        node = cluster["n1"]
        cluster.promote("n1")
        with Client([node.endpoint]) as client:
            client.put(b"first", b"1")
        node.kill()
        fill_disks(cluster, KEYS, 100, ["n1"])
        node.start()
        cluster.promote("n1")
        if "[never]" not in hugepages.ENABLED.read_text():
            eventually("the state does not move into huge pages", lambda: huge_kib(node) > KEYS * 100 // 1024)
        with Client([node.endpoint]) as client:
            assert client.get(b"scale/%012d" % 7)
