"""Shared pytest setup: depth selection, fixtures, a CPU time limit, and machine load in failure reports."""

from __future__ import annotations

import gc
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from support.branches import Recorder
from support.long import LONG, RELEASE, SEED
from support.paths import ROOT
from support.processor_time import ProcessorTime, limited
from support.records import StageRecords

if TYPE_CHECKING:
    from support.daemons import Cluster

PROCESSOR_TIME = pytest.StashKey[ProcessorTime]()
REPORT_LOAD_AFTER_S = 1.0  # a test that fails faster than this did not fail because the machine was busy
QUICK_FOLDERS = ("unit/core", "unit/guardian")


@pytest.fixture(autouse=True)
def restored_key_file_variable() -> Iterator[None]:
    """Restore FOOD_KEY_FILE after each test, because a cluster and `monkeypatch` may undo it in the wrong order."""
    before = os.environ.get("FOOD_KEY_FILE")
    yield
    os.environ.pop("FOOD_KEY_FILE", None)
    if before is not None:
        os.environ["FOOD_KEY_FILE"] = before


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Yield three daemons on the test module's PORT, with n1 promoted."""
    from support.daemons import Cluster

    with Cluster(3, request.module.PORT) as started:
        started.promote("n1")
        yield started


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "CPU time limit for a test and for each process that it starts; independent of the machine's load"
    parser.addoption("--processor-time", type=int, metavar="SECONDS", help=text)
    text = "skip the tests that DIR lists as passed and the files that another process has taken; record the results"
    parser.addoption("--records", type=Path, metavar="DIR", help=text)
    parser.addoption("--long-tests", action="store_true", help="also run the long tests, with the plain run's sizes")


def pytest_configure(config: pytest.Config) -> None:
    if directory := os.environ.get("FOOD_BRANCHES"):
        config.pluginmanager.register(Recorder(Path(directory)))
    if directory := config.getoption("--records"):
        config.pluginmanager.register(StageRecords(directory))


def pytest_report_header() -> str:
    return f"FOOD_SEED={SEED}"


@pytest.hookimpl(hookwrapper=True)
def pytest_collection() -> Iterator[None]:
    """Collect without garbage collection, which slows down the rewriting of assertions.

    The modules and test items stay until the end, so later garbage collections need not scan them.
    """
    gc.disable()
    yield
    gc.collect()
    gc.freeze()
    gc.enable()


@pytest.hookimpl(tryfirst=True)  # before -m looks at the markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    kept, deselected = [], []
    kept_cases = Counter[tuple[Path, str]]()
    has_long_tests = LONG or config.getoption("--long-tests")
    for item in items:
        folder = "/".join(os.path.relpath(item.path.parent, ROOT / "tests").split("/")[:2])
        marks = {mark.name for mark in item.iter_markers()}
        if folder in QUICK_FOLDERS:
            item.add_marker("quick")
        test, plain_cases = (item.path, item.name.partition("[")[0]), item.get_closest_marker("plain_cases")
        is_long = "long" in marks or (plain_cases is not None and kept_cases[test] >= plain_cases.args[0])
        is_deselected = (is_long and not has_long_tests) or ("release" in marks and not RELEASE)
        if folder == "machines":  # they need the whole machine, so they run only on request
            item.add_marker("machines")
            is_deselected |= config.getoption("markexpr") != "machines"
        (deselected if is_deselected else kept).append(item)
        kept_cases[test] += not is_deselected
    items[:] = kept
    config.hook.pytest_deselected(items=deselected)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    marker = item.get_closest_marker("processor_time")
    seconds = marker.args[0] if marker else item.config.getoption("--processor-time")
    if seconds is None:
        yield
    else:
        with limited(seconds):
            yield


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    item.stash[PROCESSOR_TIME] = ProcessorTime()
    yield


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    outcome: Any = yield
    report = outcome.get_result()
    if report.failed and item.stash[PROCESSOR_TIME].passed_s > REPORT_LOAD_AFTER_S:
        report.sections.append(("machine load", str(item.stash[PROCESSOR_TIME])))
