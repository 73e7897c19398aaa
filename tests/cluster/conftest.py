"""Provides the shared clusters, healthy before and after each test, and collects the measurements that tests report.

FOOD_LAB=NAME uses a running lab of three nodes (deploy/lab --name NAME up --install), for people who work on a test.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster.operations import RESOURCE, Cluster
from lab import Lab, LabError
from support.long import RELEASE, SEED, size

MEASUREMENTS: list[str] = []
SAMPLE_ONE_IN = 3  # --long runs one in this many of a test's long cases


@pytest.fixture(scope="session")
def figures() -> Callable[..., None]:
    return lambda what, value, unit="ms": MEASUREMENTS.append(f"{what}: {value:g} {unit}")


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide three nodes with fencing and a food clone, created as the handbook says."""
    directory = tmp_path_factory.mktemp("loads")
    running = os.environ.get("FOOD_LAB")
    if running:
        attached = Cluster(Lab.attach(running))
        attached.directory = directory
        if attached.lab.run("n1", ["pcs", "resource", "status", RESOURCE], check=False).returncode:
            attached.create()
        yield attached
        return
    with Lab("cluster-tests", 3, install=True) as lab:
        found = Cluster(lab)
        found.directory = directory
        found.create()
        yield found


@pytest.fixture(scope="session")
def two_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide two nodes with fencing, food and two links between them.

    A guardian that does not run for a token's time considers its node paused, so a busy machine needs a longer token
    than the one with which --release measures Patroni's failover times.
    """
    with Lab("two-nodes-tests", 2, token_ms=size(1000, 1000, 500), install=True, links=2) as lab:
        found = Cluster(lab)
        found.directory = tmp_path_factory.mktemp("two-nodes")
        found.create()
        yield found


@pytest.fixture
def readable_path() -> Iterator[Path]:
    """Provide a temporary directory that every user can read. Only root can read pytest's."""
    with tempfile.TemporaryDirectory(prefix="food-", dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture
def settled(cluster: Cluster) -> Iterator[Cluster]:
    """Provide the cluster with one primary, all others in sync and Pacemaker idle. Repair it after the test."""
    if not all(map(cluster.lab.on, cluster.lab.nodes)):  # one failed test must not make all later ones fail
        cluster.repair()
    cluster.settle()
    yield cluster
    cluster.repair()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    outcome: Any = yield
    report, values = outcome.get_result(), getattr(item, "funcargs", {}).values()
    cluster = next((value for value in values if isinstance(value, Cluster)), None)
    if report.failed and cluster:
        with contextlib.suppress(LabError):  # after a failed teardown the lab may be gone
            report.sections.append(("cluster state at the failure", "\n".join(cluster.diagnostics())))


def cases_skipped_by_seed(items: list[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the long cases that this seed skips.

    The cases of one test repeat a kind of fault, and each takes half a minute, so the seed selects a share of them.
    """
    cases: dict[str, list[pytest.Item]] = {}
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if {"cluster", "long"} <= marks and "release" not in marks:
            cases.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for same in cases.values():
        step = min(SAMPLE_ONE_IN, len(same))
        yield from (item for number, item in enumerate(same) if (number + SEED) % step)


@pytest.hookimpl(tryfirst=True)  # before -m looks at the markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not RELEASE and config.getoption("--passed"):  # a stage of tests/run; a test selected by name runs all its cases
        later = set(cases_skipped_by_seed(items))
        items[:] = [item for item in items if item not in later]
        config.hook.pytest_deselected(items=list(later))
    for item in items:
        if item.get_closest_marker("cluster"):
            for fixture, marker in (("cluster", "three_nodes"), ("two_nodes", "two_nodes")):
                if fixture in item.fixturenames:
                    item.add_marker(marker)
            if os.geteuid() != 0:
                item.add_marker(pytest.mark.skip(reason="needs root"))


def pytest_terminal_summary(terminalreporter: Any) -> None:
    skipped = [r for r in terminalreporter.stats.get("skipped", []) if "tests/cluster/" in r.nodeid]
    if skipped and os.geteuid() != 0:
        text = f"!! {len(skipped)} real-cluster tests DID NOT RUN: they need root"
        terminalreporter.write_line(text, red=True, bold=True)
    if MEASUREMENTS:
        terminalreporter.section("measurements")
        terminalreporter.write_line("\n".join(MEASUREMENTS))
