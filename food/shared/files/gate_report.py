"""The file with which the fence gate shows its long wait to foodctl, also while no daemon runs that could report it.

The gate's process holds a lock on the file, so a report ends with that process.

Stored format: the report of a waiting fence gate, `/run/food/.ID.gate-wait`.
"""

from __future__ import annotations

import fcntl
import json
import os
from contextlib import suppress
from typing import NamedTuple

from food.conditions.catalog import Code, Condition

REPORT_BYTES_MAX = 4_096


class GateReport(NamedTuple):
    here: str
    node: str  # the fencing's target
    seconds: int  # the limit of the wait
    pid: int

    @property
    def condition(self) -> Condition:
        return Code.FENCING_DELAYED(**self._asdict())


def _path(run_directory: str, resource: str) -> str:
    return f"{run_directory}/.{resource}.gate-wait"  # not in the resource's directory, which a stop removes


def publish_report(run_directory: str, resource: str, report: GateReport) -> None:
    """Show the report until this process exits. Errors are ignored, because they must not end the wait."""
    with suppress(OSError):
        os.umask(0o022)  # Pacemaker's is stricter, and the daemon's user must be able to enter the directory
        os.makedirs(run_directory, exist_ok=True)
        descriptor = os.open(_path(run_directory, resource), os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.ftruncate(descriptor, 0)
        os.write(descriptor, json.dumps(report).encode())


def read_report(run_directory: str, resource: str) -> GateReport | None:
    """Return the report of a gate that is waiting now, or None."""
    with suppress(OSError, ValueError, TypeError), open(_path(run_directory, resource), "rb") as file:
        try:
            os.lockf(file.fileno(), os.F_TEST, 0)
        except (BlockingIOError, PermissionError):
            return GateReport(*json.loads(file.read(REPORT_BYTES_MAX)))
    return None
