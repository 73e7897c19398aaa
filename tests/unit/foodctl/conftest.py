"""Fixtures that run foodctl in the test's process, against a fake cluster.

As in tests/conftest.py, fixtures import food when they are used.
"""

import signal

import pytest
from support.foodctl import Foodctl


@pytest.fixture
def cluster(request, monkeypatch):
    """Yield a fake cluster with the test module's number of NODES, or with one."""
    from support.manual_timeouts import fake_cluster_with_long_timeouts, ignore_machine_speed

    from food.core.state.commands import LOG_VERSION

    ignore_machine_speed(monkeypatch)
    with fake_cluster_with_long_timeouts(getattr(request.module, "NODES", 1)) as cluster:
        cluster.state.log_version = LOG_VERSION
        yield cluster


@pytest.fixture
def foodctl(cluster):
    return Foodctl(cluster.endpoints)


@pytest.fixture
def ctrl_c_works():
    """Handle SIGINT as a program in the foreground does. A shell makes its background jobs ignore it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)
