"""Tests that a large state moves into huge pages intact, unless the operator has disabled them."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from bench.scale import fill_disks
from support.daemons import Cluster, Node
from support.paths import ROOT
from support.waiting import eventually

from food.client.client import Client
from food.daemon import hugepages

PORT = 20_020
KEYS = 200_000
LOOKS_OFTEN = """
import sys
from food.daemon import __main__ as daemon, hugepages
hugepages.CHECK_EVERY_S, hugepages.IDLE_FACTOR = 0.5, 0
sys.exit(daemon.main())
"""

GROWS = """
import re
from pathlib import Path
from food.daemon import hugepages
hugepages.ENABLED = Path({enabled!r})
hugepages.IDLE_FACTOR = 0
rows = {{number: b"%0120d" % number for number in range(400_000)}}
before = hugepages.resident_bytes()
hugepages.collapse()
after = hugepages.resident_bytes()
assert after < 1.1 * before, (before, after)
assert all(int(row) == number for number, row in rows.items())
huge = re.search(r"AnonHugePages:\\s+(\\d+)", Path("/proc/self/smaps_rollup").read_text())[1]
asked = len(re.findall(r"^VmFlags:.* hg", Path("/proc/self/smaps").read_text(), re.MULTILINE))
print(huge, after // 1024, asked)
"""


def collapsed(enabled: str) -> tuple[int, int, int]:
    """Run a process that holds many rows and collapses them into huge pages once.

    Return its KiB in huge pages, its resident KiB, and the number of mappings for which it requested huge pages.
    """
    done = subprocess.run(
        [sys.executable, "-c", GROWS.format(enabled=enabled)], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    huge, resident, asked = map(int, done.stdout.split())
    return huge, resident, asked


def huge_kib(node: Node) -> int:
    assert node.process
    found = re.search(r"AnonHugePages:\s+(\d+)", Path(f"/proc/{node.process.pid}/smaps_rollup").read_text())
    assert found
    return int(found[1])


def test_rows_move_into_huge_pages() -> None:
    huge, resident, asked = collapsed(str(hugepages.ENABLED))
    if "[never]" in hugepages.ENABLED.read_text():
        assert huge == asked == 0
    else:
        assert huge > resident / 2
        assert asked


def test_the_setting_never_is_respected(tmp_path: Path) -> None:
    never = tmp_path / "enabled"
    never.write_text("always madvise [never]\n")
    assert collapsed(str(never))[2] == 0


def test_without_huge_pages_the_thread_ends_quietly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hugepages, "ENABLED", tmp_path / "missing")
    monkeypatch.setattr(hugepages, "CHECK_EVERY_S", 0.0)
    monkeypatch.setattr(hugepages, "GROWTH_BYTES", 0)
    hugepages._run()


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
