"""Runs SQLite's commit in a thread, so that the loop can serve reads while a slow disk syncs (protocol.md, L5).

The thread runs nothing else. From `begin` until `end` has returned, no other thread may use the connection.
"""

from __future__ import annotations

import os
import sqlite3
import threading
import time
from queue import SimpleQueue

STACK_BYTES = 512 * 1024  # a data size limit counts thread stacks


class Committer:
    """The thread, which only a node with a slow disk starts."""

    def __init__(self) -> None:
        self.descriptor = -1  # readable from the end of a commit until `end`
        self.is_committing = False
        self._thread: threading.Thread | None = None
        self._requests: SimpleQueue[sqlite3.Connection | None] = SimpleQueue()  # at most one; None ends the thread
        self._outcome: float | BaseException = 0.0

    def try_start(self) -> bool:
        """Start the thread unless it runs. Return False if the limit on tasks, memory or descriptors prevents that."""
        if self._thread:
            return True
        thread = threading.Thread(target=self._run, name="commit", daemon=True)
        default_bytes = threading.stack_size(STACK_BYTES)
        try:
            if self.descriptor < 0:
                self.descriptor = os.eventfd(0)
            thread.start()
        except (OSError, RuntimeError):
            return False
        finally:
            threading.stack_size(default_bytes)
        self._thread = thread
        return True

    def begin(self, connection: sqlite3.Connection) -> None:
        """Start to commit the connection's transaction."""
        assert self._thread and not self.is_committing
        self._requests.put(connection)
        self.is_committing = True

    def end(self) -> float:
        """Wait for the commit, and return how many seconds it took. Raises whatever the commit has raised."""
        assert self.is_committing
        os.read(self.descriptor, 8)  # unlike os.eventfd_read, this continues after a signal
        self.is_committing = False
        if isinstance(self._outcome, BaseException):
            raise self._outcome
        return self._outcome

    def _run(self) -> None:
        while connection := self._requests.get():
            try:
                started_s = time.monotonic()  # the loop may be busy when the commit ends, so it cannot time the disk
                connection.execute("COMMIT")
                self._outcome = time.monotonic() - started_s
            except BaseException as error:
                self._outcome = error
            os.eventfd_write(self.descriptor, 1)

    def close(self) -> None:
        """End the thread, after the commit that it may be running."""
        if self._thread:
            self._requests.put(None)
            self._thread.join()
        if self.descriptor >= 0:
            os.close(self.descriptor)
        self._thread = None
        self.descriptor = -1
        self.is_committing = False
