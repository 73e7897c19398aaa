"""Real daemons with too little memory: for two states, for state and history, and for the state alone."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

from support.daemons import Cluster, client, report, serving, wait_for_same_state
from support.marks import only_long
from support.memory import MIB, limited, mib
from support.paths import ROOT
from support.waiting import eventually

PORT = 20_540
pytestmark = only_long


def fill(cluster: Cluster, prefix: bytes, count: int, byte: bytes = b"x") -> None:
    with client(cluster, "n1") as writer:
        for number in range(count):
            writer.put(b"%b%d" % (prefix, number), byte * MIB)


def logged(directory: Path) -> str:
    return "".join(path.read_text() for path in directory.glob("*.log"))


def test_a_snapshot_that_does_not_fit_beside_the_old_keys_is_installed(tmp_path: Path) -> None:
    with serving(3, PORT, limited(256), {"FOOD_LOG_DIRECTORY": str(tmp_path)}) as cluster:
        fill(cluster, b"k", 80)
        wait_for_same_state(cluster)
        cluster["n3"].kill()
        fill(cluster, b"k", 80, b"y")
        cluster["n3"].start()
        wait_for_same_state(cluster)
        assert "does not fit in memory beside" in logged(tmp_path)
        fill(cluster, b"k", 3, b"z")
        wait_for_same_state(cluster)
        peak = mib(cluster["n3"].process.pid, "VmHWM")
        print(f"figure: peak of the node that caught up: {peak:.0f} MiB, with 80 MiB of values")
        assert peak < 190 and all(node.alive for node in cluster)


def test_a_store_above_what_the_memory_allows_starts_and_can_be_emptied() -> None:
    with Cluster(1, PORT) as cluster:
        node = cluster["n1"]
        cluster.promote("n1")
        for byte in (b"x", b"y"):
            fill(cluster, b"k", 140, byte)
        node.kill()
        node.program = limited(256)  # its quota is about 90 MiB
        node.start()
        cluster.promote("n1")
        assert cluster.foodctl("--output", "json", "del", "--prefix", "k").json() == {"deleted": 140}
        fill(cluster, b"new", 5)
        assert node.alive


def test_keys_are_salvaged_from_a_store_that_no_longer_fits(tmp_path: Path) -> None:
    with Cluster(1, PORT, environment={"FOOD_LOG_DIRECTORY": str(tmp_path)}) as cluster:
        node, file = cluster["n1"], str(tmp_path / "backup")
        cluster.promote("n1")
        fill(cluster, b"/junk/", 130)
        fill(cluster, b"/dear/", 10)
        with client(cluster) as writer:
            writer.put(b"last", b"word")
        node.kill()
        node.program = limited(150)
        for _ in range(2):
            node.start()
            eventually("it ends", lambda: node.exiting)
            assert "out of memory" in node.exiting
            node.process.wait()
        assert "dropping watch history" in logged(tmp_path)
        argv = [sys.executable, *limited(80, "food"), "salvage", str(node.data_dir), file]
        done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True)
        assert done.returncode == 0 and "141 keys" in done.stdout and "130.0 MiB  /junk/" in done.stdout, done
        shutil.move(node.data_dir, tmp_path / "full")
        node.data_dir.mkdir()
        node.start()
        cluster.promote("n1")
        restored = cluster.foodctl("--output", "json", "restore", file, "--without", "/junk/", code=0).json()
        assert (restored["written"], restored["left_out"]) == (11, 130)
        with client(cluster) as reader:
            assert reader.get(b"last").value == b"word" and report(node)
