"""Helpers for tests with two members, with or without a third node that does not vote."""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections.abc import Iterator

from cluster import on_node
from cluster.operations import FOOD_LOG, Cluster, Load
from lab import packages

BLOCKED_WRITES_S = 4.0  # long enough for many peer checks
LEADS = "role: candidate -> primary"  # in food's log


def times_logged(cluster: Cluster, node: str, text: str) -> int:
    """Return how often `text` occurs in food's log on this node. The node may be off."""
    return cluster.lab.path(node, FOOD_LOG).read_text().count(text)


def other(cluster: Cluster, node: str) -> str:
    return next(name for name in cluster.hosts if name != node)


def victim_and_survivor(cluster: Cluster, role: str) -> tuple[str, str]:
    """Return the node with this role, and its peer."""
    victim = cluster.primary() if role == "primary" else cluster.backups()[0]
    return victim, other(cluster, victim)


def wait_served(cluster: Cluster, load: Load) -> None:
    since = time.monotonic()
    cluster.wait(lambda: load.acknowledged(since), "an acknowledged write")


def assert_writes_wait(cluster: Cluster, load: Load, why: str = "") -> None:
    """Assert that no write is acknowledged and, if `why` is given, that a node's state contains it."""
    since = time.monotonic()
    time.sleep(BLOCKED_WRITES_S)
    if why:
        cluster.wait(lambda: why in " ".join(cluster.states().values()), f"{why!r} in a node's state")
    assert not load.acknowledged(since), "a node acknowledged a write alone, although its peer may also continue alone"


@contextlib.contextmanager
def right_after(cluster: Cluster, node: str, *arguments: str) -> Iterator[None]:
    """Start an on_node.py command that connects before the body, and sends its requests right after it."""
    argv = [packages.PYTHON, on_node.__file__, *arguments]
    with cluster.lab.popen(node, argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as command:
        assert command.stdout and command.stdout.readline() == "ready\n"
        yield
        command.communicate("\n")
    assert command.returncode == 0
