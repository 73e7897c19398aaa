"""The drill's journal, which outlives the power, and its lock, which does not.

The journal's first line has a fixed length of one sector, and is overwritten in place with the drill's progress. So it
is never torn, and needs no free space. The second line has the `Setting`. A third one says that the worker has ended.

Stored format: the journal of the last drill, `/etc/food/drill`, and `/run/food-drill.lock`.
"""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from food.client.errors import Refused
from food.foodctl.drill.verdict import Journal, Setting
from food.pacemaker.facts.drill_result import JOURNAL_FILE, Verdict
from food.shared.files.durable import replace_file

LOCK_FILE = "/run/food-drill.lock"  # contains the start time of the last drill since the machine booted
LOCK_POLL_S = 0.1
PROGRESS_BYTES = 512
JOURNAL_BYTES_MAX = 65_536
HEARTBEAT_S = 0.1
# If the worker is killed, its heartbeats end just as if the power had gone. This script records the difference. It
# sleeps first, because a container's processes all die when it is turned off, but not quite at the same moment.
WITNESS = """trap '' HUP INT TERM
read -r _; sleep 0.2; [ -e "$JOURNAL" ] && echo ended >>"$JOURNAL" && sync "$JOURNAL"
"""


@contextmanager
def locked(wait_s: float = 0.0) -> Iterator[int]:
    """Hold the drill's lock during the block, and yield its descriptor. Raise Refused if it is not free in time."""
    deadline = time.monotonic() + wait_s
    descriptor = os.open(LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        while not _try_lock(descriptor):
            if time.monotonic() >= deadline:
                raise Refused("another foodctl drill is running on this node: wait for it")
            time.sleep(LOCK_POLL_S)
        yield descriptor
    finally:
        os.close(descriptor)  # a worker that has inherited it keeps the lock


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def has_rebooted(lock: int, setting: Setting) -> bool:
    return os.pread(lock, PROGRESS_BYTES, 0).strip() != b"%d" % setting.started


def read_journal() -> Journal | None:
    """Return the journal of this node's last drill, or None if there is none, or if it is damaged."""
    try:
        with open(JOURNAL_FILE, "rb") as file:
            first, second, *rest = file.read(JOURNAL_BYTES_MAX).splitlines()
        progress, given = json.loads(first), json.loads(second)
        setting = Setting(*(given[name] for name in Setting._fields))
        verdict = Verdict(progress["verdict"]) if progress["verdict"] else None
        return Journal(setting, progress["alive_s"], verdict, has_ended=bool(rest))
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return None


def _progress_line(alive_s: float | None, verdict: Verdict | None) -> bytes:
    return json.dumps({"alive_s": alive_s, "verdict": verdict}).encode().ljust(PROGRESS_BYTES - 1) + b"\n"


class JournalWriter:
    """The journal of a drill that is about to begin. Creating it replaces the previous one, and may raise OSError."""

    def __init__(self, setting: Setting, lock: int) -> None:
        """Write the journal, and start a shell that appends "ended" to it if this process ends while the power is on.

        `lock` is the descriptor of the drill's lock file.
        """
        # A reboot deletes the lock file, so `has_rebooted` can tell by this start time whether there was one.
        os.pwrite(lock, b"%d\n" % setting.started, 0)
        os.makedirs(os.path.dirname(JOURNAL_FILE), exist_ok=True)
        text = _progress_line(None, None) + json.dumps(setting._asdict()).encode() + b"\n"
        replace_file(JOURNAL_FILE, text, 0o600, f"{JOURNAL_FILE}.new")
        self._descriptor = os.open(JOURNAL_FILE, os.O_WRONLY)
        self._mutex = threading.Lock()
        self._frozen_at: float | None = None  # the monotonic time from which the heartbeats count
        self._verdict: Verdict | None = None
        # The shell, which is unrelated to a two-node cluster's witness, waits for this process's end to close its pipe.
        # Pass the path in the environment, so that `pkill -f drill` does not match the shell.
        self._witness = subprocess.Popen(
            ["/bin/sh", "-c", WITNESS],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={"PATH": os.defpath, "JOURNAL": JOURNAL_FILE},
            start_new_session=True,
        )

    def start_heartbeat(self, frozen_at: float) -> None:
        """Keep recording the time since `frozen_at`, in a thread, so that a slow peer or terminal cannot delay it."""
        self._frozen_at = frozen_at
        threading.Thread(target=self._beat, daemon=True).start()

    def record(self, verdict: Verdict) -> None:
        self._verdict = verdict
        self._write()

    def _beat(self) -> None:
        while True:
            self._write()
            time.sleep(HEARTBEAT_S)

    def _write(self) -> None:
        """Write the progress to disk. An error does not stop the drill, which must go on watching the peers."""
        with self._mutex:
            alive_s = None if self._frozen_at is None else round(time.monotonic() - self._frozen_at, 2)
            try:
                os.pwrite(self._descriptor, _progress_line(alive_s, self._verdict), 0)
                os.fdatasync(self._descriptor)
            except OSError:
                with suppress(OSError):
                    os.unlink(JOURNAL_FILE)  # its last heartbeat would pass for the moment when the power went
