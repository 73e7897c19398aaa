"""Remembers that this node had a store of a founded cluster, in a place that does not vanish with the store.

Empty stores on all nodes look like a first start. A node that knows better takes part in no founding until an operator
asks for one (food/core/promotion_score.py). The note is a file of its own, because the remedy for a store that was left
behind is to remove the note of store_location.py, and because an older food replaces that one.
"""

import contextlib
import os

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import ChildTask
from food.guardian.startup.last_good import WRITTEN, read, write
from food.guardian.startup.store_location import STORE_FILES

WRITE_AGAIN_S = 10.0


class BootstrapRecord:
    def __init__(self, place_note: str, run_dir: str) -> None:
        """`place_note` is the path of store_location.py's note, which a trial beside the real food does not have."""
        self._place_note = place_note
        # In the run directory the note lasts until the next boot: for a trial, and if /etc cannot be written.
        self._spare = os.path.join(run_dir, "founded")
        self._path = f"{os.path.splitext(place_note)[0]}.founded" if place_note else self._spare
        self._writer = ChildTask()
        self._written, self._write_at = False, 0.0
        self.had_store = False  # whether this node had such a store; never taken back
        self.condition: Condition | None = None  # for food-state

    def load(self, data_dir: str) -> None:
        """At the start, before the place of the store is noted and a store is made. May wait for the disk."""
        notes = [path for path in (self._path, self._spare) if os.path.lexists(path)]
        founded = {path: read(path).get("founded") is not False for path in notes}  # a damaged note counts
        self._written = founded.get(self._path, False)
        # An older food noted only the place. If its store is there, the daemon finds out what that holds.
        lost = not notes and os.path.lexists(self._place_note) and not _has_store(data_dir)
        self.had_store = lost or any(founded.values())
        if not self._written and (self.had_store or (self._place_note and not notes)):
            self._take(self._write())

    def persist_if_due(self, now: float) -> None:
        """Writes the note once it is due. Does not wait for the disk; call it again later."""
        if self.had_store and not self._written and not self._writer.is_running and now >= self._write_at:
            with contextlib.suppress(OSError):  # the next call tries again
                self._writer.start(self._write)

    def on_child_exit(self, pid: int, now: float) -> bool:
        """A child process ended. Returns whether it was the one that wrote the note."""
        answer = self._writer.on_child_exit(pid)
        if answer is not None:
            self._write_at = now + WRITE_AGAIN_S
            self._take(answer or "killed")
        return answer is not None

    def _write(self) -> str:
        """Returns WRITTEN, or what went wrong."""
        with contextlib.suppress(OSError):  # `write` says what is wrong
            os.makedirs(os.path.dirname(self._path), exist_ok=True)
        answer = write(self._path, {"founded": self.had_store})
        if answer != WRITTEN:
            write(self._spare, {"founded": self.had_store})
        return answer

    def _take(self, answer: str) -> None:
        if self.had_store:
            self._written = answer == WRITTEN
            self.condition = None if self._written else Code.BOOTSTRAP_RECORD_UNWRITABLE(file=self._path, error=answer)


def _has_store(data_dir: str) -> bool:
    try:
        return os.stat(os.path.join(data_dir, STORE_FILES[0])).st_size > 0
    except OSError:
        return False
