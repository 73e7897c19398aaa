"""Moves the memory of a large state into transparent huge pages.

With a million scattered keys, every step of a write touches a different page, and huge pages reduce TLB misses. A
background thread calls madvise, which releases the GIL, so the event loop keeps running. Kernels before 6.1 only
collapse pages slowly, through khugepaged. Nothing is done if transparent_hugepage is set to `never`.
"""

from __future__ import annotations

import contextlib
import ctypes
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from food.shared.host.memory import current_usage

HUGE_PAGE_BYTES = 2 * 1024 * 1024  # on x86-64, and on ARM with pages of 4 KiB. With larger ones the kernel declines.
MADV_HUGEPAGE, MADV_COLLAPSE = 14, 25  # madvise(2)
_LIBC = ctypes.CDLL(None)  # loaded once: each CDLL object is a reference cycle
CHECK_EVERY_S = 10.0
# Pages are collapsed again only after the process has grown by this factor plus this many bytes.
GROWTH_BYTES, GROWTH_FACTOR = 32 * 1024 * 1024, 1.25
IDLE_FACTOR = 20  # the thread sleeps this many times as long as it works, so that a loaded loop hardly notices it
ENABLED = Path("/sys/kernel/mm/transparent_hugepage/enabled")


def start() -> None:
    """Start a thread that collapses memory into huge pages whenever the process has grown significantly."""
    with contextlib.suppress(RuntimeError):  # the limit on tasks or memory is reached, which costs only speed
        threading.Thread(target=_run, name="hugepages", daemon=True).start()


def _run() -> None:
    collapsed_bytes = 0
    with contextlib.suppress(OSError):  # a kernel without huge pages
        while True:
            time.sleep(CHECK_EVERY_S)
            if current_usage().resident > GROWTH_FACTOR * collapsed_bytes + GROWTH_BYTES:
                collapse()
                collapsed_bytes = current_usage().resident


def collapse() -> None:
    """Collapse this process's memory into huge pages, at a few ms each. Raise OSError if the kernel has none."""
    if "[never]" in ENABLED.read_text():
        return
    madvise = _LIBC.madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    for start, end in _ranges():
        # Errors are ignored: if the kernel refuses, or the memory was freed meanwhile, that costs only speed.
        madvise(start, end - start, MADV_HUGEPAGE)
        for page in range(start, end, HUGE_PAGE_BYTES):
            started_s = time.monotonic()
            madvise(page, HUGE_PAGE_BYTES, MADV_COLLAPSE)
            time.sleep(IDLE_FACTOR * (time.monotonic() - started_s))


def _ranges() -> Iterator[tuple[int, int]]:
    """Yield the address ranges of this process's private anonymous memory, trimmed to whole huge pages."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, mode, _, _, inode, *name = line.split(maxsplit=5)
        if mode != "rw-p" or inode != "0" or name == ["[stack]"]:
            continue
        start, end = (int(address, 16) for address in addresses.split("-"))
        start, end = -(-start // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES, end // HUGE_PAGE_BYTES * HUGE_PAGE_BYTES
        if start < end:
            yield start, end
