"""Tests that a large state moves into huge pages intact, unless the operator has disabled them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.marks import only_long
from support.paths import ROOT

from food.daemon.memory import hugepages

GROWS = """
import re
from pathlib import Path
from food.daemon.memory import hugepages
from food.shared.host.memory import current_usage
hugepages.ENABLED = Path({enabled!r})
hugepages.IDLE_FACTOR = 0
rows = {{number: b"%0120d" % number for number in range(200_000)}}
before = current_usage().resident
hugepages.collapse()
after = current_usage().resident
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


def test_rows_move_into_huge_pages() -> None:
    huge, resident, asked = collapsed(str(hugepages.ENABLED))
    if "[never]" in hugepages.ENABLED.read_text():
        assert huge == asked == 0
    else:
        assert huge > resident / 2
        assert asked


@only_long
def test_the_setting_never_is_respected(tmp_path: Path) -> None:
    never = tmp_path / "enabled"
    never.write_text("always madvise [never]\n")
    assert collapsed(str(never))[2] == 0


def test_without_huge_pages_the_thread_ends_quietly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hugepages, "ENABLED", tmp_path / "missing")
    monkeypatch.setattr(hugepages, "CHECK_EVERY_S", 0.0)
    monkeypatch.setattr(hugepages, "GROWTH_BYTES", 0)
    monkeypatch.setattr(hugepages, "collapse", collapse := Mock(wraps=hugepages.collapse))
    hugepages._run()
    assert collapse.call_count == 1
