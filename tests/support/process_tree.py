"""Read a process tree and its CPU times from /proc."""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict
from pathlib import Path

TICKS_S = os.sysconf("SC_CLK_TCK")
# Columns of /proc/PID/stat, counted from behind the program's name
PARENT, TIMES = 1, slice(11, 15)


def descendants(top: int) -> dict[int, float]:
    """Return the CPU seconds of `top` and each descendant by PID, including their reaped children."""
    children: dict[int, list[int]] = defaultdict(list)
    used_s = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError, IndexError):  # it has just exited
            columns = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            children[int(columns[PARENT])].append(pid)
            used_s[pid] = sum(map(int, columns[TIMES])) / TICKS_S
    found = [top] if top in used_s else []
    for pid in found:
        found.extend(children[pid])
    return {pid: used_s[pid] for pid in found}
