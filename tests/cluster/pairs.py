"""What the tests of two members share, whether the cluster has two nodes or a third one that does not vote."""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections.abc import Iterator

from cluster import on_node
from cluster.operations import FOOD_LOG, Cluster, Load
from lab import packages

WAITS_S = 4.0  # many looks at Pacemaker fit into it
LEADS = "role: candidate -> primary"  # in food's log


def times_logged(cluster: Cluster, node: str, words: str) -> int:
    """How often food's log on this node has these words. The node may be off."""
    return cluster.lab.path(node, FOOD_LOG).read_text().count(words)


def other(cluster: Cluster, node: str) -> str:
    return next(name for name in cluster.hosts if name != node)


def victim_and_survivor(cluster: Cluster, role: str) -> tuple[str, str]:
    """The node with this role, and the other one."""
    victim = cluster.primary() if role == "primary" else cluster.backups()[0]
    return victim, other(cluster, victim)


def wait_served(cluster: Cluster, load: Load) -> None:
    since = time.monotonic()
    cluster.wait(lambda: load.acknowledged(since), "an acknowledged write")


def assert_writes_wait(cluster: Cluster, load: Load, why: str = "") -> None:
    """Nothing is acknowledged, and the primary's state says why."""
    since = time.monotonic()
    time.sleep(WAITS_S)
    if why:
        cluster.wait(lambda: why in " ".join(cluster.states().values()), f"{why!r} in a node's state")
    assert not load.acknowledged(since), "acknowledged by one node although the other one may go on, too"


@contextlib.contextmanager
def right_after(cluster: Cluster, node: str, *words: str) -> Iterator[None]:
    """A command of on_node.py connects before the body, and sends its requests right after it."""
    argv = [packages.PYTHON, on_node.__file__, *words]
    with cluster.lab.popen(node, argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as command:
        assert command.stdout and command.stdout.readline() == "ready\n"
        yield
        command.communicate("\n")
    assert command.returncode == 0
