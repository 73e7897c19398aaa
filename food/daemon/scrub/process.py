"""The scrubber process, which reads a running daemon's files on its behalf (disk_scrubber.py).

It answers each line on its standard input with one line, both in JSON, and exits when its input ends. A request is the
name of a check in food/daemon/storage/checks.py, followed by that check's arguments. A reply has `cpu_s`, the processor
time used so far, and one of `cursor`, `damage` or `error`. A daemon may start the process after an upgrade has replaced
these files, so keep accepting the requests of the previous release.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from food.daemon.storage.checks import CHECKS
from food.daemon.storage.errors import StoreBroken, StoreCorrupt, classify, describe, is_read_error
from food.shared.error_text import describe_bug, install_exception_hooks
from food.shared.host.core_dumps import forbid_core_dumps

NICE = 10


def main() -> int:
    forbid_core_dumps()
    install_exception_hooks()
    directory = Path(sys.argv[1])
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, max(NICE, os.getpriority(os.PRIO_PROCESS, 0)))
    started_s = time.process_time()  # the daemon must not delay the first pass to make up for Python's start
    with contextlib.suppress(BrokenPipeError):
        for line in sys.stdin:
            reply = run_check(directory, *json.loads(line)) | {"cpu_s": time.process_time() - started_s}
            os.write(sys.stdout.fileno(), json.dumps(reply).encode() + b"\n")
    return 0


def run_check(directory: Path, name: str, *arguments: Any) -> dict[str, Any]:
    """Run one step of a check. An `error` in the result, unlike `damage`, says nothing about the data."""
    check, path = CHECKS[name], directory / "food.db"
    try:
        return {"cursor": check(directory, *arguments)}
    except Exception as error:  # damaged data can raise almost any exception, and `classify` knows which
        if is_read_error(error):
            return {"damage": describe(path, error)}
        classified = classify(path, error)
        if isinstance(classified, StoreCorrupt):
            return {"damage": str(classified)}
        return {"error": str(classified) if isinstance(classified, StoreBroken) else describe_bug(error)}
