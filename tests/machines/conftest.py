"""The tests of one module share the cluster that its SETUP creates, until one of them fails."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from lab import LabError
from machines.scenarios import Machines

MEASUREMENTS: list[str] = []


class SharedCluster(contextlib.ExitStack):
    cluster: Machines | None = None


@pytest.fixture(scope="module")
def shared() -> Iterator[SharedCluster]:
    with SharedCluster() as found:
        yield found


@pytest.fixture
def cluster(
    request: pytest.FixtureRequest, shared: SharedCluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Machines]:
    shared.cluster = shared.cluster or shared.enter_context(request.module.SETUP(tmp_path_factory.mktemp("machines")))
    failed = request.session.testsfailed
    yield shared.cluster
    if request.session.testsfailed > failed:
        shared.cluster = None
        shared.close()
    elif shared.cluster.failures():
        shared.cluster.operator("crm_resource", "--cleanup")
        shared.cluster.settle()


@pytest.fixture
def figure(request: pytest.FixtureRequest) -> Callable[[str, float, str], None]:
    """Provide a function that reports a time. Times are not asserted, because they depend on the emulator."""
    return lambda what, value, unit="s": MEASUREMENTS.append(f"{request.node.name}: {what}: {value:.1f} {unit}")


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    outcome: Any = yield
    report, cluster = outcome.get_result(), getattr(item, "funcargs", {}).get("cluster")
    if report.failed and isinstance(cluster, Machines):
        with contextlib.suppress(LabError):
            report.sections.append(("machine state at the failure", "\n".join(cluster.diagnostics())))


def pytest_terminal_summary(terminalreporter: Any) -> None:
    if MEASUREMENTS:
        terminalreporter.section("measurements")
        terminalreporter.write_line("\n".join(MEASUREMENTS))
