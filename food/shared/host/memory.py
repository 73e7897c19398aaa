"""Read this process's memory limits and memory usage."""

from __future__ import annotations

import contextlib
import mmap
import os
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from food.shared.host.mountinfo import read_mounts

PROC, MEMINFO = Path("/proc/self"), Path("/proc/meminfo")
UNLIMITED = 2**63
PROCESSES_MAX = 64  # measured in one process tree
CONNECTIONS_MIN, CONNECTION_BYTES = 1_500, 256 * 1024
# Address space without memory behind it, which RLIMIT_AS also counts: libraries, thread stacks and malloc arenas.
UNUSED_ADDRESS_BYTES = 160 * 1024 * 1024
# Above memory.high the kernel does not kill, but slows the process down until the watchdog does.
LIMIT_FILES = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes",)}


class MemoryUsage(NamedTuple):
    """This process's memory in bytes, as each kind of limit counts it."""

    resident: int
    data: int
    addresses: int


class Limits(NamedTuple):
    """This process's memory limits, each in bytes or UNLIMITED."""

    resident: int  # the machine's memory, or a cgroup's limit
    data: int  # RLIMIT_DATA
    addresses: int  # RLIMIT_AS

    @property
    def memory(self) -> int:
        """The tightest limit in bytes: the memory that the daemon may plan to use."""
        return max(0, min(self.resident, self.data, self.addresses - UNUSED_ADDRESS_BYTES))

    def headroom(self, used: MemoryUsage, others_bytes: int = 0) -> int:
        """Return how many bytes the process can grow before it reaches any limit.

        `others_bytes` is the memory of other processes, which share the machine and the cgroup, but not the rlimits.
        """
        return min(self.resident - others_bytes - used.resident, self.data - used.data, self.addresses - used.addresses)


def connections_max(memory_bytes: int) -> int:
    """Return how many client connections a process with this much memory accepts."""
    return max(CONNECTIONS_MIN, memory_bytes // CONNECTION_BYTES)


_last_usage = MemoryUsage(0, 0, 0)


def current_usage() -> MemoryUsage:
    """Return this process's memory usage. While that cannot be read, as without a free descriptor, repeat the last."""
    global _last_usage
    with contextlib.suppress(OSError):
        addresses, resident, _, _, _, data, *_ = (int(n) * mmap.PAGESIZE for n in _read_words(f"{PROC}/statm"))
        _last_usage = MemoryUsage(resident, data, addresses)
    return _last_usage


def used_by_process_tree(root: int) -> int:
    """Return the anonymous resident memory in bytes of process `root` and its descendants, except for this process.

    Pages that a forked process still shares with its parent count twice, because only root may read the exact figure.
    Processes that have exited or are hidden are skipped.
    """
    total, pids = 0, [root]
    for _ in range(PROCESSES_MAX):
        if not pids:
            break
        if (pid := pids.pop()) == os.getpid():
            continue
        with contextlib.suppress(OSError):
            _, resident, shared, *_ = map(int, _read_words(f"/proc/{pid}/statm"))
            total += (resident - shared) * mmap.PAGESIZE
            pids += map(int, _read_words(f"/proc/{pid}/task/{pid}/children"))
    return total


def _read_words(path: str) -> list[bytes]:
    with open(path, "rb", buffering=0) as file:  # an idle daemon does this every second, and Path would double its cost
        return file.read().split()


def limits() -> Limits:
    """Return this process's memory limits. In an LXC container, the limit may appear only in /proc/meminfo."""
    resident = min([os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE, _meminfo("MemTotal"), *_cgroup_limits()])
    return Limits(resident, _rlimit(resource.RLIMIT_DATA), _rlimit(resource.RLIMIT_AS))


def available() -> int:
    """Return the machine's available memory in bytes (MemAvailable), or UNLIMITED if it is unknown."""
    return _meminfo("MemAvailable")


def _meminfo(name: str) -> int:
    """Return a field of /proc/meminfo in bytes, or UNLIMITED if it is missing or 0, as with some lxcfs versions."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        return int(MEMINFO.read_text().partition(f"{name}:")[2].split()[0]) * 1024 or UNLIMITED
    return UNLIMITED


def _rlimit(kind: int) -> int:
    soft, _ = resource.getrlimit(kind)
    return UNLIMITED if soft == resource.RLIM_INFINITY else soft


def _cgroup_limits() -> Iterator[int]:
    """Yield the memory limits of this process's cgroup and of its visible ancestors."""
    with contextlib.suppress(OSError, ValueError):  # a kernel without cgroups
        for kind, mount_point, inside in _cgroups():
            for directory in (inside, *inside.parents):
                for name in LIMIT_FILES[kind]:
                    with contextlib.suppress(OSError, ValueError):  # no memory controller there, or "max"
                        yield int((mount_point / directory / name).read_text())


def _cgroups() -> Iterator[tuple[str, Path, PurePosixPath]]:
    """Yield (file system type, mount point, this process's relative cgroup path) for each memory hierarchy."""
    own = {}
    for line in (PROC / "cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for mount in read_mounts(PROC / "mountinfo"):
        has_memory = mount.type == "cgroup2" or "memory" in mount.options.split(",")
        if mount.type in own and has_memory and own[mount.type].is_relative_to(mount.root):
            inside = own[mount.type].relative_to(mount.root)  # a container has only its own part mounted
            yield mount.type, Path(mount.point), inside
