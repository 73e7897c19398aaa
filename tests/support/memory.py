"""How much memory another process takes."""

from __future__ import annotations

import re
from pathlib import Path

MIB = 1024 * 1024


def mib(pid: int, field: str = "VmRSS") -> float:
    found = re.search(rf"{field}:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert found, f"process {pid} has ended"
    return int(found[1]) / 1024


class Growth:
    """By how much the process's peak lies above what it had when this was made."""

    def __init__(self, pid: int):
        self._pid = pid
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # the peak begins anew
        self._before = mib(pid)

    @property
    def mib(self) -> float:
        return mib(self._pid, "VmHWM") - self._before


def limited(limit_mib: int, module: str = "food.daemon") -> list[str]:
    """Python's arguments for running the module under a limit on its data."""
    limit = f"resource.setrlimit(resource.RLIMIT_DATA, ({limit_mib * MIB},) * 2)"
    return ["-c", f"import resource, runpy; {limit}; runpy.run_module({module!r}, run_name='__main__')"]
