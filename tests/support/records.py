"""A stage's records, through which pytest processes share its files, and a later run resumes it."""

from __future__ import annotations

import faulthandler
import json
import shutil
import sys
from itertools import chain, pairwise
from pathlib import Path
from typing import Any

EXIT_TIMEOUT_S = 60


class StageRecords:
    """A pytest plugin that skips the tests which have passed, and the files which another process has taken.

    Failures are written to `failed` immediately, because pytest shows them only at the end, up to an hour later.
    """

    def __init__(self, directory: Path) -> None:
        self.passed, self.failed, self._taken = directory / "passed", directory / "failed", directory / "taken"
        self._outcomes = directory / "outcomes"  # a line of JSON for each failure and each skipped test
        self._selected = directory / "selected"  # the number of the stage's tests
        self._not_passed: set[str] = set()

    def start_run(self) -> None:
        """Forget the last run's failures and skips, and make all files available again."""
        self.failed.unlink(missing_ok=True)
        self._outcomes.unlink(missing_ok=True)
        self._selected.unlink(missing_ok=True)
        shutil.rmtree(self._taken, ignore_errors=True)
        self._taken.mkdir(parents=True)

    def passed_tests(self) -> set[str]:
        return set(self.passed.read_text().splitlines()) if self.passed.exists() else set()

    def selected_count(self) -> int | None:
        """Return how many tests the stage has, or None if no process has finished its collection in this run."""
        return int(self._selected.read_text()) if self._selected.exists() else None

    def tests_with(self, outcome: str) -> dict[str, str]:
        """Return the tests that have "failed" or were "skipped" in this run, each with the reason for a skip."""
        lines = self._outcomes.read_text().splitlines() if self._outcomes.exists() else []
        return {test: reason for found, test, reason in map(json.loads, lines) if found == outcome}

    def take(self, file: str) -> bool:
        """Reserve a test file for this process. Return False if another one was first."""
        try:
            self._marker(file).touch(exist_ok=False)
        except FileExistsError:
            return False
        return True

    def unfinished_files(self) -> list[str]:
        """Return the files that a process has taken, but has not run to their end."""
        return sorted(marker.name for marker in self._taken.glob("*") if not marker.read_text())

    def _marker(self, file: str) -> Path:
        return self._taken / file.replace("/", ".")

    def pytest_runtestloop(self, session: Any) -> bool | None:
        if session.testsfailed:  # pytest's own loop reports the errors of the collection
            return None
        self._selected.write_text(str(len(session.items)))
        passed, files = self.passed_tests(), {}
        for item in session.items:
            if item.nodeid not in passed:
                files.setdefault(item.nodeid.partition("::")[0], []).append(item)
        own = (item for file, items in files.items() if self.take(file) for item in items)
        for item, following in pairwise(chain(own, [None])):  # pytest keeps the fixtures that the next test needs
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            if item is files[file := item.nodeid.partition("::")[0]][-1]:
                self._marker(file).write_text("finished")
        return True

    def pytest_unconfigure(self) -> None:
        """Fail with the threads' stacks if a thread that a test has left behind keeps Python from exiting."""
        faulthandler.dump_traceback_later(EXIT_TIMEOUT_S, exit=True, file=sys.__stderr__)

    def pytest_collectreport(self, report: Any) -> None:
        self._record_unless_passed(report)

    def pytest_runtest_logreport(self, report: Any) -> None:
        self._record_unless_passed(report)
        if report.when == "teardown" and report.nodeid not in self._not_passed:
            with self.passed.open("a") as file:
                print(report.nodeid, file=file)

    def _record_unless_passed(self, report: Any) -> None:
        if report.passed:
            return
        self._not_passed.add(report.nodeid)
        reason = ""
        if hasattr(report, "wasxfail"):
            reason = f"expected to fail: {report.wasxfail}"
        elif report.skipped:
            reason = report.longrepr[2].removeprefix("Skipped: ")
        with self._outcomes.open("a") as file:
            print(json.dumps([report.outcome, report.nodeid, reason]), file=file)
        if report.failed:
            with self.failed.open("a") as file:
                print(f"== {report.nodeid}", report.longreprtext, *map("\n".join, report.sections), sep="\n", file=file)
