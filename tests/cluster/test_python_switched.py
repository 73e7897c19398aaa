"""python3 becomes a Python without food's libraries while both daemons are healthy."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Iterator

import pytest
from cluster.operations import CLONE, RESOURCE, Cluster, assert_clean, pattern_of
from cluster.pairs import victim_and_survivor, wait_served
from lab import packages
from support.marks import only_long

from food.conditions.catalog import Code

pytestmark = [pytest.mark.cluster, only_long]

REAL_PYTHON = os.path.realpath(packages.PYTHON)
# A copy with its own prefix does not see the distribution's modules, just like a Python of another version.
SWITCH = f"""set -e
mkdir -p /usr/local/other/bin /usr/local/other/lib
cp --remove-destination {REAL_PYTHON} /usr/local/other/bin/python3
ln -sf /usr/lib/{os.path.basename(REAL_PYTHON)} /usr/local/other/lib/
ln -sf /usr/local/other/bin/python3 {packages.PYTHON}"""


@pytest.fixture
def pair(settled_pair: Cluster) -> Iterator[Cluster]:
    """Provide two healthy nodes. Python is switched back after the test."""
    yield settled_pair
    switch_back(settled_pair, *settled_pair.on())
    settled_pair.operator("crm_resource", "--clear", "--resource", CLONE)
    if settled_pair.failures():  # a failed start keeps the cluster from settling
        settled_pair.operator("crm_resource", "--cleanup", "--resource", RESOURCE)


def switch(cluster: Cluster) -> None:
    daemons = [cluster.daemon(node) for node in cluster.hosts]
    for node in cluster.hosts:
        cluster.lab.run(node, ["sh", "-c", SWITCH])
    for node in cluster.hosts:
        cluster.wait_state(node, Code.AGENT_BROKEN)
    cluster.wait(lambda: cluster.score(cluster.backups()[0]) is None and cluster.idle(), "a backup without a score")
    assert [cluster.daemon(node) for node in cluster.hosts] == daemons and not cluster.failures()


def switch_back(cluster: Cluster, *nodes: str) -> None:
    for node in nodes:
        cluster.lab.run(node, ["ln", "-sf", os.path.basename(REAL_PYTHON), packages.PYTHON])


def with_real_python(cluster: Cluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run foodctl with the interpreter that still has its libraries."""
    return cluster.lab.run(cluster.on()[0], [REAL_PYTHON, "/usr/local/bin/foodctl", *arguments], check=False)


def assert_only_backup_survives(cluster: Cluster, primary: str, backup: str) -> None:
    """The primary is stopped without fencing and cannot start. The backup is left alone until Python is repaired."""
    pid = cluster.daemon(backup)
    cluster.wait(
        lambda: any("switch back" in one.reason and "_start_" in one.operation for one in cluster.failures()),
        "a failed start",
    )
    cluster.wait(cluster.idle, "Pacemaker's last transition")
    assert cluster.on() == [*cluster.lab.nodes] and not cluster.runs(primary)
    assert {failure.node for failure in cluster.failures()} == {primary}
    switch_back(cluster, primary, backup)
    assert cluster.wait_primary_not(primary) == backup and cluster.daemon(backup) == pid


def test_the_daemons_keep_serving_and_a_move_is_refused_or_fails_safely(pair: Cluster) -> None:
    primary, backup = victim_and_survivor(pair, "primary")
    with pair.load(writers=2, readers=1) as load:
        switch(pair)
        wait_served(pair, load)

        def is_blocked() -> bool:
            blockers = json.loads(with_real_python(pair, "status", "--output", "json").stdout)["failover"]["obstacles"]
            return [(one["lost"], one["code"]) for one in blockers] == [(primary, "blocked_agent_broken")]

        pair.wait(is_blocked, "a blocker for the failover to the backup")
        check, switchover = with_real_python(pair, "check"), with_real_python(pair, "switchover")
        assert check.returncode == 1 and "failover_ready=0" in check.stdout
        assert re.search(pattern_of(Code.AGENT_BROKEN), check.stdout)
        assert switchover.returncode and "demote would fail" in switchover.stderr
        assert pair.primary() == primary

        pair.operator("crm_resource", "--ban", "--promoted", "--resource", CLONE, "--node", primary)
        assert_only_backup_survives(pair, primary, backup)
        wait_served(pair, load)
    assert_clean(load)


def test_a_hung_primary_is_still_noticed_and_stopped(pair: Cluster) -> None:
    primary, backup = victim_and_survivor(pair, "primary")
    with pair.load(writers=2, readers=1) as load:
        switch(pair)
        pair.kill(primary, signal="STOP")
        assert_only_backup_survives(pair, primary, backup)
        wait_served(pair, load)
    assert_clean(load)


@pytest.mark.parametrize("role", ["primary", "backup"])
def test_the_survivor_of_a_node_loss_keeps_running(pair: Cluster, role: str) -> None:
    """A primary continues alone. A backup is promoted once Python is repaired, without a cleanup."""
    victim, survivor = victim_and_survivor(pair, role)
    pid = pair.daemon(survivor)
    with pair.load(writers=2, readers=1) as load:
        switch(pair)
        switch_back(pair, victim)  # so that it can start after the test
        pair.lab.kill(victim)
        pair.lab.wait_fenced(victim)
        pair.wait(pair.idle, "the transition after the fencing")
        assert pair.shows(survivor, Code.AGENT_BROKEN)
        if role == "primary":
            switch_back(pair, survivor)
        pair.wait_alone(survivor)
        wait_served(pair, load)
        assert pair.daemon(survivor) == pid and not pair.failures()
    assert_clean(load)
