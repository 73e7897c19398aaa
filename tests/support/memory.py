"""Measure and limit the memory of another process."""

from __future__ import annotations

import re
from pathlib import Path

MIB = 1024 * 1024


def mib(pid: int, field: str = "VmRSS") -> float:
    found = re.search(rf"{field}:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert found, f"process {pid} has exited"
    return int(found[1]) / 1024


class Growth:
    """Measures how far a process's peak RSS has risen above its RSS when this object was created."""

    def __init__(self, pid: int):
        self._pid = pid
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # reset the peak
        self._before = mib(pid)

    @property
    def mib(self) -> float:
        return mib(self._pid, "VmHWM") - self._before


def limited(limit_mib: int, module: str = "food.daemon") -> list[str]:
    """Return Python's arguments for running the module with a limit on its data segment."""
    limit = f"resource.setrlimit(resource.RLIMIT_DATA, ({limit_mib * MIB},) * 2)"
    return ["-c", f"import resource, runpy; {limit}; runpy.run_module({module!r}, run_name='__main__')"]
