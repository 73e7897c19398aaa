"""Two nodes with the short consensus timeout lose each other, and each tries to fence the other with a slow device.

FOOD_RACES=N sets the number of races.
"""

import os
import time

import pytest
from cluster import recipes
from cluster.operations import RESOURCE, Cluster, assert_clean
from cluster.pairs import other, wait_served
from lab import Lab
from support.long import size
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]

RACES = int(os.environ.get("FOOD_RACES") or size(2, 2, 4))
# The survivor is the next DC. In this order, each node is the primary both as the DC and while it must elect itself.
PRIMARIES = ("n1", "n2", "n2", "n1")
CALLS = "/var/log/fence-calls"  # survives the power loss
SLOW_DEVICE = f"""#!/bin/sh
[ $# = 0 ] || exec /run/fence_real "$@"
given=$(cat)
case $given in *action=reboot*) echo called >>{CALLS}; sleep 2 ;; esac
echo "$given" | /run/fence_real
"""
INSTALL_DEVICE = """cat >/run/fence_slow; chmod 755 /run/fence_slow
cp /usr/sbin/fence_lab /run/fence_real; mount --bind /run/fence_slow /usr/sbin/fence_lab"""


def race(cluster, load, primary):
    lab, backup = cluster.lab, other(cluster, primary)
    recipes.move_role(lab, RESOURCE, primary)
    cluster.settle()
    cluster.wait(lambda: not lab.run(primary, ["foodctl", "check"], check=False).returncode, "Failover: ready")
    assert cluster.primary() == primary
    for node in lab.nodes:
        lab.run(node, ["truncate", "--size=0", CALLS])
    began = time.monotonic()
    lab.cut(primary)
    cluster.wait(lambda: cluster.on() != cluster.hosts, "the fencing")
    print(f"{primary} was the primary; only {cluster.on()} is on after {time.monotonic() - began:.1f} s")
    assert cluster.on() == [primary]
    # The lab's agent dies with its node, but a real device would carry out a request that it has accepted.
    assert not lab.path(backup, CALLS).read_text(), "both nodes reached their fence device"
    assert lab.path(primary, CALLS).read_text() == "called\n"
    wait_served(cluster, load)
    lab.heal()
    lab.start(backup)
    lab.wait_online()
    lab.run(backup, ["sh", "-ec", INSTALL_DEVICE], input=SLOW_DEVICE)
    cluster.settle()


@pytest.mark.timeout(300 + 120 * RACES)
def test_only_the_primary_survives_each_race(tmp_path):
    with Lab(f"race-{os.getpid()}", 2, token_ms=recipes.DEFAULT_TOKEN_MS, install=True) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path
        for node in lab.nodes:
            lab.run(node, ["sh", "-ec", INSTALL_DEVICE], input=SLOW_DEVICE)
        cluster.create()
        recipes.apply_recommended(lab)
        recipes.change_consensus(recipes.shell_runner(lab), lab.nodes)
        with cluster.load() as load:
            for number in range(RACES):
                race(cluster, load, PRIMARIES[number % len(PRIMARIES)])
        assert_clean(load)
        cluster.assert_converged()
        # The file has survived the reboots, and a reload alone undoes the setting.
        for node in lab.nodes:
            lab.run(node, ["sh", "-c", recipes.consensus_command("verify")])
        recipes.change_consensus(recipes.shell_runner(lab), lab.nodes, "unset")
