"""A fake cluster of three nodes, and a blocking client of it.

As in tests/conftest.py, fixtures import food when they are used.
"""

import pytest


@pytest.fixture
def cluster(monkeypatch):
    from support.manual_timeouts import fake_cluster_with_long_timeouts, ignore_machine_speed

    from food.core.state.commands import LOG_VERSION

    ignore_machine_speed(monkeypatch)
    with fake_cluster_with_long_timeouts() as cluster:
        cluster.state.log_version = LOG_VERSION
        yield cluster


@pytest.fixture
def client(cluster):
    from food import Client

    with Client(cluster.endpoints) as client:
        yield client


@pytest.fixture
def resends_soon(cluster, monkeypatch):
    """Make clients soon repeat a request that gets no reply. test_retry.py checks the real delay."""
    monkeypatch.setattr("food.client.retry.RESEND_AFTER_S", 0.05)
