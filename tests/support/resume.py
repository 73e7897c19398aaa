"""A pytest plugin that resumes a failed or interrupted stage by skipping the tests that passed."""

from __future__ import annotations

from pathlib import Path

import pytest


class Resume:
    """Records in `path` the tests that passed, including setup and teardown, and deselects them next time.

    Failures are written to NAME.failed immediately, because pytest shows them only at the end, up to an hour later.
    """

    def __init__(self, path: Path, writes: bool) -> None:
        self._path, self._writes = path, writes
        self._earlier = set(path.read_text().splitlines()) if path.exists() else set()
        self._not_passed: set[str] = set()

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._earlier])
        items[:] = [item for item in items if item.nodeid not in self._earlier]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._not_passed.add(report.nodeid)
        if self._writes and report.failed:
            with self._path.with_suffix(".failed").open("a") as file:
                print(f"== {report.nodeid}", report.longreprtext, *map("\n".join, report.sections), sep="\n", file=file)
        if self._writes and report.when == "teardown" and report.nodeid not in self._not_passed:
            with self._path.open("a") as file:
                print(report.nodeid, file=file)
