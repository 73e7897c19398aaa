"""What the scrubber remembers across restarts, in a small file beside the database.

The file is not part of the store, so it survives a quarantine, and nothing is lost if it is missing or damaged. Its
times come from the wall clock. They decide only what operators are told.

Stored format: the scrubber's progress and findings, `scrub.json`.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from food.daemon.scrub import damaged_keys
from food.daemon.storage.sync_progress import SyncProgress
from food.shared.files.durable import replace_file

FILE = "scrub.json"
WARNING_S = 24 * 3600
FINDINGS_MAX = 2**32
MEMORY, DISK = "in its memory", "on its disk"


class ScrubRecord:
    """The findings on this node, the time of its last complete check, and how far the running one has come."""

    def __init__(self, directory: Path, log_error: Callable[[str], None]):
        self._path, self._log_error = directory / FILE, log_error
        self.syncs = SyncProgress()  # the store's, once that is open
        self.findings = 0
        self.place = DISK  # of the last finding
        self.position: tuple[str, int | None] | None = None  # the name of a check of the disk, and its cursor
        self._found_s: float | None = None  # on the monotonic clock, like the next one
        self.completed_s: float | None = None
        self._saved = self._fields()
        with contextlib.suppress(OSError, ValueError, RecursionError):
            self._load(json.loads(self._path.read_bytes()))

    def _load(self, saved: object) -> None:
        match saved:
            case {
                "findings": int(findings),
                "in_memory": bool(in_memory),
                "found_at": None | int() as found_at,
                "completed_at": None | int() as completed_at,
                "position": None | [str(), None | int()] as position,
            }:
                self.findings, self.place = min(max(0, findings), FINDINGS_MAX), MEMORY if in_memory else DISK
                self._found_s, self.completed_s = _to_monotonic(found_at), _to_monotonic(completed_at)
                self.position = (position[0], position[1]) if position else None
                self._saved = self._fields()

    @property
    def has_recent_finding(self) -> bool:
        return self._found_s is not None and time.monotonic() - self._found_s < WARNING_S

    @property
    def completed_s_ago(self) -> int | None:
        return None if self.completed_s is None else int(time.monotonic() - self.completed_s)

    def add_finding(self, place: str, text: str, keys: Sequence[bytes] = ()) -> None:
        """Log and count damage in MEMORY or on DISK, and begin the day of warnings."""
        where = self.save_names(f"damaged {place}", keys)
        self._log_error(f"damage found: this node has damaged data {place}: {text}{where}")
        self.findings, self.place, self._found_s = self.findings + 1, place, time.monotonic()
        self.save()

    def save_names(self, what: str, keys: Sequence[bytes]) -> str:
        """Write the names of damaged keys to their file, and return a parenthesis that says where they are."""
        if not keys:
            return ""
        try:
            with self.syncs.syncing(2):  # the file, and then its directory
                damaged_keys.append(self._path.parent, what, keys)
        except OSError as error:
            return f" (the names cannot be saved: {error.strerror})"
        return f" (named in {self._path.with_name(damaged_keys.FILE)})"

    def _fields(self) -> tuple[object, ...]:
        return self.findings, self.completed_s, self.position

    def save(self) -> None:
        """Write the file if anything has changed. A failure is ignored, because the disk may be full or failing."""
        if self._fields() == self._saved:
            return
        saved = {
            "findings": self.findings,
            "in_memory": self.place == MEMORY,
            "found_at": _to_unix(self._found_s),
            "completed_at": _to_unix(self.completed_s),
            "position": self.position,
        }
        with contextlib.suppress(OSError), self.syncs.syncing(2):  # the file, and then its directory
            replace_file(self._path, json.dumps(saved).encode() + b"\n", 0o600, f"{self._path}.new")
            self._saved = self._fields()


def _to_unix(monotonic_s: float | None) -> int | None:
    return None if monotonic_s is None else round(time.time() - (time.monotonic() - monotonic_s))


def _to_monotonic(unix_s: int | None) -> float | None:
    """Convert a saved time. One in the future counts as now, so that a wrong clock cannot prolong a warning."""
    return None if unix_s is None else time.monotonic() - max(0, round(time.time()) - max(0, unix_s))
