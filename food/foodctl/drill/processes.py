"""Find this node's cluster processes in /proc, and stop or continue them.

A container on this machine may run a Corosync or a food of its own. So a process counts only if it is in this PID and
network namespace. sbd is left alone, because it is part of the fence device.
"""

from __future__ import annotations

import glob
import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from food.client.endpoints import RUN_DIR
from food.foodctl.drill.procedure import Group

# By the name that the kernel keeps, which has at most 15 characters. A supervisor comes before its children.
COROSYNC = ("corosync", "corosync-qdevic")
PACEMAKER = (
    "pacemakerd",
    *(f"pacemaker-{name}"[:15] for name in ("controld", "fenced", "execd", "schedulerd", "attrd", "based")),
)
NAMESPACES = ("pid", "net")


class Process(NamedTuple):
    pid: int
    parent: int
    name: str
    state: str
    started: int  # in clock ticks since the boot. With the PID, it identifies the process

    def reread(self) -> Process | None:
        """Return the present state of this process, or None if it has exited."""
        now = _read_process(self.pid)
        return now if now and now.started == self.started and now.state not in "ZX" else None


def _read_process(pid: int) -> Process | None:
    try:
        head, _, tail = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(") ")
    except OSError:
        return None
    fields = tail.split()
    return Process(pid, int(fields[1]), head.partition(" (")[2], fields[0], int(fields[19])) if fields else None


def _namespaces(pid: int | str) -> list[str]:
    with suppress(OSError):
        return [os.readlink(f"/proc/{pid}/ns/{name}") for name in NAMESPACES]
    return []


def _own_processes() -> list[Process]:
    own = _namespaces("self")
    pids = (int(name) for name in os.listdir("/proc") if name.isdecimal())
    return [process for pid in pids if _namespaces(pid) == own and (process := _read_process(pid))]


def _open_files(pid: int) -> Iterator[str]:
    for link in glob.glob(f"/proc/{pid}/fd/*"):
        with suppress(OSError):
            yield os.readlink(link)


def find_processes() -> dict[Group, list[Process]]:
    """Return the processes to freeze, each parent before its children. Those of food belong to all of its clones."""
    processes = _own_processes()

    def named(names: Iterable[str]) -> list[Process]:
        return [process for name in names for process in processes if process.name == name]

    guardians = set(_guardian_pids())
    food = [process for process in processes if process.pid in guardians]
    for parent in food:  # the list grows by the daemon, the gateway, the crash reporter and Pacemaker's tools
        food.extend(process for process in processes if process.parent == parent.pid)
    return {Group.COROSYNC: named(COROSYNC), Group.PACEMAKER: named(PACEMAKER), Group.FOOD: food}


def _guardian_pids() -> Iterator[int]:
    """Yield the PID in each guardian's lock file, if that process has the file open. A stale one may be reused."""
    for path in glob.glob(f"{RUN_DIR}/*/guardian.lock"):
        with suppress(OSError, ValueError, IndexError):
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            with open(descriptor, "rb") as file:
                pid = int(file.read(32).split()[0])
            if os.path.realpath(path) in _open_files(pid):
                yield pid


def send_signal(processes: Iterable[Process], number: signal.Signals) -> None:
    assert number in (signal.SIGSTOP, signal.SIGCONT)
    for process in processes:
        if process.reread():
            with suppress(ProcessLookupError):
                os.kill(process.pid, number)


def is_running(process: Process) -> bool:
    """Return whether the process exists, and is neither stopped nor about to stop."""
    if _is_pending(process, signal.SIGSTOP):
        return False
    now = process.reread()
    return now is not None and now.state not in "Tt"


def is_frozen() -> bool:
    """Return whether this node's Pacemaker is stopped by a signal."""
    return any(process.state == "T" for process in find_processes()[Group.PACEMAKER])


def is_terminating(process: Process) -> bool:
    return _is_pending(process, signal.SIGTERM)


def _is_pending(process: Process, number: signal.Signals) -> bool:
    try:
        lines = Path(f"/proc/{process.pid}/status").read_text(errors="replace").splitlines()
    except OSError:
        return False
    return any(int(line.split()[1], 16) >> (number - 1) & 1 for line in lines if line.startswith("ShdPnd:"))


def has_armed_watchdog() -> bool:
    """Return whether a watchdog device is armed. Not every kernel shows that in /sys, but opening one arms it."""
    for path in glob.glob("/sys/class/watchdog/*/state"):
        with suppress(OSError):
            if Path(path).read_text().strip() == "active":
                return True
    if not glob.glob("/dev/watchdog*"):
        return False
    return any(name.startswith("/dev/watchdog") for process in _own_processes() for name in _open_files(process.pid))
