"""Linux process control for the supervisor of `foodctl lock` and `elect`."""

from __future__ import annotations

import ctypes
import os
from collections import defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress

PR_SET_PDEATHSIG, PR_SET_NAME, PR_SET_CHILD_SUBREAPER = 1, 15, 36
# Columns of /proc/PID/stat, counted from behind the program's name
PARENT, IGNORED_SIGNALS, ARGUMENTS = 1, 30, slice(45, 47)

LIBC = ctypes.CDLL(None, use_errno=True)


def rename_process(name: bytes) -> None:
    """Replace this process's name and command line, so that `pkill -9 -f foodctl` spares it."""
    prctl(PR_SET_NAME, name)
    start, end = map(int, _stat("self")[ARGUMENTS])
    if start:
        ctypes.memmove(start, name[: end - start - 1].ljust(end - start, b"\0"), end - start)


def close_descriptors(but: Collection[int]) -> None:
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if descriptor not in but:
            with suppress(OSError):  # the listing's own descriptor
                os.close(descriptor)


def descendants(spared: Collection[int] = ()) -> list[int]:
    """Return the PIDs of this process's descendants, parents first, without `spared` and their descendants."""
    if os.readlink("/proc/self") != str(os.getpid()):  # /proc shows another PID namespace, whose numbers differ
        return []
    children = defaultdict[int, list[int]](list)
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, IndexError):  # it has just exited
            children[int(_stat(name)[PARENT])].append(int(name))
    found = [os.getpid()]
    for pid in found:  # the list grows during iteration
        found += [child for child in children.pop(pid, ()) if child not in spared]
    return found[1:]


def process_group(pid: int) -> int:
    """Return the ID of a process's group, or -1 if the process is gone."""
    try:
        return os.getpgid(pid)
    except OSError:
        return -1


def ignores_all(pid: int, numbers: Iterable[int]) -> bool:
    """Return whether a process ignores each of these signals, none of which is a real-time signal."""
    try:
        ignored = int(_stat(str(pid))[IGNORED_SIGNALS])
    except (OSError, IndexError):  # it has just exited
        return False
    return all(ignored >> (number - 1) & 1 for number in numbers)


def _stat(process: str) -> list[bytes]:
    with open(f"/proc/{process}/stat", "rb", buffering=0) as file:
        return file.read().rpartition(b")")[2].split()


def send_signal(number: int, pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def prctl(option: int, argument: int | bytes) -> None:
    if LIBC.prctl(option, argument if isinstance(argument, bytes) else ctypes.c_ulong(argument)):
        raise OSError(ctypes.get_errno(), f"prctl({option}): {os.strerror(ctypes.get_errno())}")
