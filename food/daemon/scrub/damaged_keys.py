"""The file in the data directory that names damaged keys. Logs, statuses and exit reasons only count them.

Stored format: the names of damaged keys, `damaged-keys`, which food never parses.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path

from food.shared.files.durable import replace_file

FILE = "damaged-keys"
LINES_MAX = 10_000  # older ones are dropped


def append(directory: Path, what: str, keys: Sequence[bytes]) -> None:
    """Add a line for each key, with the time, `what` is wrong, and the key as a Python literal. Raises OSError."""
    path, lines = directory / FILE, []
    with contextlib.suppress(FileNotFoundError):
        lines = path.read_bytes().splitlines(keepends=True)
    stamp = time.strftime("%Y-%m-%dT%H:%M:%S")
    lines += [f"{stamp} {what}: {repr(key).removeprefix('b')}\n".encode() for key in keys[:LINES_MAX]]
    replace_file(path, b"".join(lines[-LINES_MAX:]), 0o600, f"{path}.new")
