"""The boot token: random bytes that identify one boot of a node, for the parameter fenced_leases.

The daemon keeps the token in its run directory while that parameter is set. A local client adds it to the requests that
grant, renew or use a lease. The file's name has the kernel's boot ID, so a token cannot outlast a reboot even in a
directory that does.

Stored format: the boot token, `/run/food/ID/boot-BOOT_ID`.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from functools import cache

TOKEN_BYTES = 16
ABSENT_S = 1.0  # how long a client does without a token before it looks for one again
KERNEL_BOOT_ID = "/proc/sys/kernel/random/boot_id"


@cache
def _file_name() -> str:
    with open(KERNEL_BOOT_ID, encoding="ascii") as file:
        return f"boot-{file.read().strip()}"


def read_boot_token(run_dir: str) -> bytes:
    """Return the token in a run directory, or b"" if `run_dir` is "" or has no readable token."""
    if not run_dir:
        return b""
    try:
        with open(f"{run_dir}/{_file_name()}", "rb", buffering=0) as file:
            token = file.read(TOKEN_BYTES + 1)
    except OSError:
        return b""
    return token if len(token) == TOKEN_BYTES else b""


class BootTokenReader:
    """A client's source of the token. While there is none, it rarely looks, so that requests cost no system call."""

    def __init__(self, run_dir: str):
        self._run_dir = run_dir
        self._absent_until_s = 0.0

    def read(self) -> bytes:
        if (now_s := time.monotonic()) < self._absent_until_s:
            return b""
        if not (token := read_boot_token(self._run_dir)):
            self._absent_until_s = now_s + ABSENT_S
        return token


def ensure_boot_token(run_dir: str) -> bytes:
    """Return this boot's token, after creating it if there is none. Raise OSError if that fails."""
    if token := read_boot_token(run_dir):
        return token
    token = os.urandom(TOKEN_BYTES)
    with open(f"{run_dir}/{_file_name()}", "wb") as file:  # a reader ignores a file that is still incomplete
        os.fchmod(file.fileno(), 0o644)  # the run directory's permissions decide who may read it
        file.write(token)
    return token


def remove_boot_token(run_dir: str) -> None:
    with suppress(OSError):
        os.unlink(f"{run_dir}/{_file_name()}")
