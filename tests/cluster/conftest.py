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
from cluster import readme
from cluster.deployment import prepare_etcd_port
from cluster.operations import RESOURCE, Cluster, new_cluster
from cluster.takeovers import wait_takeover_ready
from lab import Lab, LabError, witness
from lab.initial_files import DEFAULT_TOKEN_MS

MEASUREMENTS: list[str] = []
MARKERS = {"cluster": "three_nodes", "two_nodes": "two_nodes", "default_pair": "default_pair"}  # by shared cluster
SLOWEST_FILE = Path(__file__).with_name("test_upgrade.py")  # it runs first, or the other lanes would wait for it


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
    with new_cluster("three-nodes", 3, directory) as found:
        found.create()
        yield found


@pytest.fixture(scope="session")
def two_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide a plain pair with two links, created by the README's pcs command."""
    with new_cluster("two-nodes", 2, tmp_path_factory.mktemp("two-nodes"), links=2) as found:
        found.operator(*readme.CREATE_WITH_PCS.split())
        found.settle()
        yield found


@pytest.fixture(scope="session")
def default_pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide the default setup, created by the README's `foodctl setup`, with an etcd port for the client host."""
    with new_cluster("default-pair", 2, tmp_path_factory.mktemp("default-pair"), token_ms=DEFAULT_TOKEN_MS) as found:
        witness.start(found.lab)
        witness.add_cluster(found.lab, "default-pair")
        print(found.operator("foodctl", "setup", "--yes", *prepare_etcd_port(found)))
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


@pytest.fixture
def settled_pair(two_nodes: Cluster) -> Iterator[Cluster]:
    """Provide the two nodes, each able to continue without the other. Repair the cluster after the test."""
    if two_nodes.on() != two_nodes.hosts:
        two_nodes.repair()
    two_nodes.settle()
    two_nodes.wait_failover_ready()
    yield two_nodes
    two_nodes.repair()


@pytest.fixture
def ready_pair(default_pair: Cluster) -> Cluster:
    """Provide the default setup with both nodes in sync, no failure in crm_mon, and ready for a takeover."""
    default_pair.repair()
    wait_takeover_ready(default_pair)
    return default_pair


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    outcome: Any = yield
    report, values = outcome.get_result(), getattr(item, "funcargs", {}).values()
    cluster = next((value for value in values if isinstance(value, Cluster)), None)
    if report.failed and cluster:
        with contextlib.suppress(LabError):  # after a failed teardown the lab may be gone
            report.sections.append(("cluster state at the failure", "\n".join(cluster.lab.diagnostics())))


@pytest.hookimpl(tryfirst=True)  # before -m looks at the markers
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: item.path != SLOWEST_FILE)
    for item in items:
        if item.get_closest_marker("cluster"):
            for fixture, marker in MARKERS.items():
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
