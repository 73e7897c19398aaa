"""The changes that `foodctl reinit` makes in this node's data directory. Every method raises OSError on failure.

Stored format: the mark of an interrupted `foodctl reinit`, `reinit-unfinished`.
Stored format: the ID of a new store that is becoming a member, `reinit-joining`.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from food.client.errors import Refused
from food.shared.files import quarantine
from food.shared.files.durable import replace_file

LOCK_FILES = ("guardian.lock", "daemon.lock")  # in the run directory: see food/guardian/locks.py
HISTORY_FILES = "changes-*"  # a new store would delete them
JOINING_FILE = "reinit-joining"  # has the ID of a new store while it takes the old one's place in the member list
RUN_FILE = "reinit-unfinished"  # lists the stores that were already set aside when an unfinished run began its move


class DataDirectory:
    def __init__(self, path: Path, run_dir: Path) -> None:
        self.path = path
        self._run_dir = run_dir

    @property
    def has_store(self) -> bool:
        """Whether the directory has a database. Raises Refused while a repair of that database is unfinished."""
        if (self.path / quarantine.REWRITTEN_FILE).exists():  # the next start would use it in place of the moved one
            raise Refused(f"a repair of the store in {self.path} is unfinished: let food start here, which finishes it")
        return (self.path / quarantine.FILES[0]).exists()

    @property
    def has_store_set_aside(self) -> bool:
        return quarantine.latest_quarantined(self.path) is not None

    @property
    def stores_set_aside(self) -> list[Path]:
        """The subdirectories with a database that may hold data, oldest first."""
        return [path for path in quarantine.all_quarantined(self.path) if (path / quarantine.FILES[0]).exists()]

    @property
    def free_bytes(self) -> int:
        return shutil.disk_usage(self.path).free

    def set_store_aside(self, why: str) -> Path:
        """Move the store into a new subdirectory, and return that. Raise BlockingIOError if food runs here."""
        with self._keeping_food_stopped(), self._as_owner():
            earlier = "\n".join(self._names_set_aside).encode()
            replace_file(self.path / RUN_FILE, earlier, 0o600, str(self.path / f"{RUN_FILE}.new"))
            location = quarantine.move_aside(self.path, why, time.strftime(quarantine.STAMP_FORMAT))
            for path in [*self.path.glob(HISTORY_FILES)]:
                path.rename(location / path.name)
        return location

    @property
    def has_unfinished_run(self) -> bool:
        """Whether a run has moved the store, but has not reported its success."""
        with self._as_owner(), suppress(FileNotFoundError):
            earlier = (self.path / RUN_FILE).read_text().splitlines()
            return any(name not in earlier for name in self._names_set_aside)
        return False

    def end_run(self) -> None:
        with self._as_owner():
            (self.path / RUN_FILE).unlink(missing_ok=True)

    @property
    def _names_set_aside(self) -> list[str]:
        return [path.name for path in self.stores_set_aside]

    def finish_interrupted_move(self) -> None:
        """Do what the daemon's next start would do after an interrupted move, unless food has started meanwhile."""
        with suppress(BlockingIOError), self._keeping_food_stopped(), self._as_owner():
            quarantine.finish_interrupted(self.path)

    def is_joining(self, store: str) -> bool:
        with self._as_owner(), suppress(FileNotFoundError):
            return (self.path / JOINING_FILE).read_bytes() == store.encode()
        return False

    def begin_joining(self, store: str) -> None:
        """Record that this store is to become a member.

        The old store leaves the member list first. After that, nothing else shows that this node was a member.
        """
        with self._as_owner():
            replace_file(self.path / JOINING_FILE, store.encode(), 0o600, str(self.path / f"{JOINING_FILE}.new"))

    def end_joining(self) -> None:
        with self._as_owner():
            (self.path / JOINING_FILE).unlink(missing_ok=True)

    @contextmanager
    def _keeping_food_stopped(self) -> Iterator[None]:
        """Hold food's locks, so that it cannot start even if the ban ends. Raise BlockingIOError if it runs.

        The locks are shared, because the agent takes the holder of an exclusive one for a running food.
        """
        self._run_dir.parent.mkdir(0o755, parents=True, exist_ok=True)
        self._run_dir.mkdir(0o750, exist_ok=True)  # it is missing if food has not run since the boot
        with ExitStack() as locks:
            for name in LOCK_FILES:
                lock = os.open(self._run_dir / name, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o644)
                locks.callback(os.close, lock)
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            yield

    @contextmanager
    def _as_owner(self) -> Iterator[None]:
        """Act as the directory's owner: the daemon must be able to finish a move, and root must follow no link here."""
        owner = self.path.stat()
        if owner.st_uid == os.getuid():
            yield
            return
        try:
            os.setegid(owner.st_gid)
            os.seteuid(owner.st_uid)
            yield
        finally:
            os.seteuid(os.getuid())
            os.setegid(os.getgid())
