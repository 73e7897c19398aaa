"""How much memory this process may take, and how much it has taken."""

from __future__ import annotations

import contextlib
import mmap
import os
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

PROC, MEMINFO = Path("/proc/self"), Path("/proc/meminfo")
UNLIMITED = 2**63
# Addresses without memory behind them, which RLIMIT_AS counts, too: libraries, and the threads' stacks and arenas.
UNUSED_ADDRESS_BYTES = 160 * 1024 * 1024
# Above memory.high the kernel does not kill, but slows the process down until the watchdog does.
LIMIT_FILES = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes",)}


class MemoryUsage(NamedTuple):
    """This process's memory in bytes, as each kind of limit counts it."""

    resident: int
    data: int
    addresses: int


class Limits(NamedTuple):
    """Bytes, or UNLIMITED."""

    resident: int  # the machine's memory, or a cgroup's limit
    data: int  # RLIMIT_DATA
    addresses: int  # RLIMIT_AS

    @property
    def memory(self) -> int:
        """The least of them: what `MemoryBudget` shares out."""
        return max(0, min(self.resident, self.data, self.addresses - UNUSED_ADDRESS_BYTES))

    def headroom(self, used: MemoryUsage) -> int:
        """By how much the process can grow before it meets one of them."""
        return min(self.resident - used.resident, self.data - used.data, self.addresses - used.addresses)


def current_usage() -> MemoryUsage:
    addresses, resident, _, _, _, data, *_ = (int(n) * mmap.PAGESIZE for n in (PROC / "statm").read_text().split())
    return MemoryUsage(resident, data, addresses)


def limits() -> Limits:
    """In a container of LXC, the limit may show only in MEMINFO."""
    resident = min([os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE, _meminfo("MemTotal"), *_cgroup_limits()])
    return Limits(resident, _rlimit(resource.RLIMIT_DATA), _rlimit(resource.RLIMIT_AS))


def available() -> int:
    """What the machine could still give to any process."""
    return _meminfo("MemAvailable")


def _meminfo(name: str) -> int:
    """UNLIMITED if it is not known. Some versions of lxcfs show 0."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        return int(MEMINFO.read_text().partition(f"{name}:")[2].split()[0]) * 1024 or UNLIMITED
    return UNLIMITED


def _rlimit(kind: int) -> int:
    soft, _ = resource.getrlimit(kind)
    return UNLIMITED if soft == resource.RLIM_INFINITY else soft


def _cgroup_limits() -> Iterator[int]:
    """Those of this process's cgroup and of all that enclose it, as far as they can be seen from here."""
    with contextlib.suppress(OSError, ValueError):  # a kernel without cgroups
        for kind, mount_point, inside in _cgroups():
            for directory in (inside, *inside.parents):
                for name in LIMIT_FILES[kind]:
                    with contextlib.suppress(OSError, ValueError):  # no memory controller there, or "max"
                        yield int((mount_point / directory / name).read_text())


def _cgroups() -> Iterator[tuple[str, Path, PurePosixPath]]:
    """For each mounted hierarchy that may limit memory: its kind, where it is, and this process's cgroup below that."""
    own = {}
    for line in (PROC / "cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in (PROC / "mountinfo").read_text(errors="replace").splitlines():
        mount, _, file_system = line.partition(" - ")
        (root, mount_point), (kind, *_, options) = mount.split()[3:5], file_system.split()
        if kind in own and (kind == "cgroup2" or "memory" in options.split(",")) and own[kind].is_relative_to(root):
            yield kind, Path(mount_point), own[kind].relative_to(root)  # a container has only its own part mounted
