"""Helpers for tests with two members, with or without a third node that does not vote."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from cluster.operations import FOOD_LOG, Cluster, Load

from food.conditions.catalog import Code

BLOCKED_WRITES_S = 4.0  # long enough for many peer checks
LEADS = "role: candidate -> primary"  # in food's log
# With /run/fence-answer, the agent exits with that status and fences nothing. It blocks while /run/fence-hold exists.
FENCE_AGENT = """#!/bin/sh
[ $# = 0 ] || exec /run/fence_real "$@"
given=$(cat)
case $given in *action=reboot*) ;; *) echo "$given" | /run/fence_real; exit ;; esac
echo called >>{calls}; sleep {takes_s}
if [ -e /run/fence-answer ]; then status=$(cat /run/fence-answer); else echo "$given" | /run/fence_real; status=$?; fi
touch /run/fence-called
while [ -e /run/fence-hold ]; do sleep 0.02; done
exit $status
"""
FENCE_CALLS = "/var/log/fence-calls"  # survives a power loss


def times_logged(cluster: Cluster, node: str, text: str) -> int:
    """Return how often `text` occurs in food's log on this node. The node may be off."""
    return cluster.lab.path(node, FOOD_LOG).read_text().count(text)


def other(cluster: Cluster, node: str) -> str:
    return next(name for name in cluster.hosts if name != node)


def victim_and_survivor(cluster: Cluster, role: str) -> tuple[str, str]:
    """Return the node with this role, and its peer."""
    victim = cluster.primary() if role == "primary" else cluster.backups()[0]
    return victim, other(cluster, victim)


def boot_alone(cluster: Cluster, node: str) -> None:
    """Boot one of two nodes that are off, and give it quorum as the guide says."""
    cluster.lab.start(node)
    cluster.wait(lambda: "WITHOUT quorum" in cluster.sh(node, "crm_mon -1 || true"), "a DC without quorum")
    cluster.operator("pcs", "quorum", "unblock", "--force", node=node)


def wait_served(cluster: Cluster, load: Load) -> None:
    since = time.monotonic()
    cluster.wait(lambda: load.acknowledged(since), "an acknowledged write")


def assert_writes_wait(cluster: Cluster, load: Load, why: str | Code = "", **values: object) -> None:
    """Assert that no write is acknowledged and, if `why` is given, that a node's state shows it."""
    since = time.monotonic()
    time.sleep(BLOCKED_WRITES_S)
    if why:
        cluster.wait(lambda: any(cluster.shows(node, why, **values) for node in cluster.on()), f"{why} in a state")
    assert not load.acknowledged(since), "a node acknowledged a write alone, although its peer may also continue alone"


def wrap_fence_agent(cluster: Cluster, *nodes: str, takes_s: int = 0) -> None:
    """Give the nodes FENCE_AGENT, which is slow or reports falsely on request, until they lose power."""
    install = "cat >/run/fence_wrapper; chmod 755 /run/fence_wrapper; cp /usr/sbin/fence_lab /run/fence_real"
    for node in nodes:
        cluster.sh(node, install, input=FENCE_AGENT.format(calls=FENCE_CALLS, takes_s=takes_s))
        cluster.sh(node, "mount --bind /run/fence_wrapper /usr/sbin/fence_lab")


@contextlib.contextmanager
def fencing_held(cluster: Cluster, node: str) -> Iterator[None]:
    """Keep the node's fence agent from reporting during the body, and then wait until its peer is fenced."""
    wrap_fence_agent(cluster, node)
    cluster.sh(node, "touch /run/fence-hold")
    try:
        yield
    finally:
        cluster.sh(node, "rm /run/fence-hold; umount --lazy /usr/sbin/fence_lab")
    cluster.lab.wait_fenced(other(cluster, node))


@contextlib.contextmanager
def fencing_fails(cluster: Cluster, node: str) -> Iterator[None]:
    """Let each call of the node's fence agent fail during the body."""
    wrap_fence_agent(cluster, node)
    cluster.sh(node, "echo 1 >/run/fence-answer")
    yield
    cluster.sh(node, "rm /run/fence-answer; umount --lazy /usr/sbin/fence_lab")
